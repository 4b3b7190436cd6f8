"""One connection of a broker, with a party of its node or with another node: a socket, read and written on the loop.

A message leaves in the call that sends it, and a wake-up reads what has come: no thread stands between two loops.
What the other end has no room for waits here and leaves when there is some. `zmtp.py` and `curve.py` have the form of
it all.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import struct
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from . import codec, zmtp
from .channel import Channel, Dispatcher
from .zmtp import LARGE, Later, Splitter

log = logging.getLogger(__name__)

FULL = 32 * 1024 * 1024
"""Bytes that wait for the other end, from which on no more should be said."""

PUSHED = 256 * 1024
"""Bytes that wait until the kernel says that there is room; with more it is tried again at once."""

LINGER = 0.2
"""Seconds in which what was said before the end may still leave."""

PATIENCE = 10.0
"""Seconds that whoever closes a connection waits for that. A broker that takes nothing for so long hangs."""


_PASSED = struct.Struct("120x2Q")
"""Of the kernel's `tcp_info`: the bytes that the other end has acknowledged, and those that came."""

RECENTLY = 3.0
"""Seconds that a look at them may be old to tell whether anything moves."""

_streams: weakref.WeakSet[Stream] = weakref.WeakSet()


class Stream:
    """Send and hear messages on the running loop; `on_message` gets each as `form` gives it.

    `on_malformed` hears the kind of each that is none, `on_drained` when all that had come was handled, `on_end` once
    when the other end is gone or makes no sense. `most` is how many bytes may wait before the other end counts as gone,
    too.
    """

    def __init__(
        self,
        connected: socket.socket,
        form: Splitter,
        on_message: Callable[..., None],
        on_malformed: Callable[[str], None],
        on_drained: Callable[[], None],
        on_end: Callable[[], None],
        dispatcher: Dispatcher | None = None,
        most: float = float("inf"),
    ) -> None:
        connected.setblocking(False)
        self._socket = connected
        self._send = connected.send
        self._on_malformed = on_malformed
        self._on_drained = on_drained
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._in = Channel(dispatcher or Dispatcher(), on_message, self._drained)
        self._form = form
        self._unsent: deque[memoryview | Later] = deque()
        self._waiting = self._unmade = 0  # bytes in it, and those that are made later
        self._pushed = 0  # how many waited after the last try within a turn
        self._parting = False
        self._left: asyncio.Future[None] | None = None  # done at the end, when somebody waits for it
        self._ended = False
        self._again = False  # a look at the rest of what was read is due
        self._most = most
        self._passed, self._looked_at = 0, float("-inf")
        _streams.add(self)
        self._loop.add_reader(connected.fileno(), self._read)
        self._say_back()

    @property
    def draining(self) -> bool:
        """Whether messages are being handled: `on_drained` comes after that."""
        return self._in.draining

    @property
    def full(self) -> bool:
        """Whether so much waits for the other end that no more should be said."""
        return self._waiting + self._unmade > FULL

    def admit(self, most: int, largest: int = codec.MAX_BODY) -> None:
        """Let so much wait for the other end, and bodies be so large, from now on."""
        self._most, self._form.largest = most, largest

    def put(self, header: bytes, body: bytes | memoryview) -> None:
        """Send a message. A large body is not copied, and must not change."""
        size = len(body)
        first = zmtp.before_body(header, size)
        if size < LARGE:
            self.say(first + body)
        else:
            self.say(first)
            self.say(body)

    def part(self, linger: float = 0.0) -> None:
        """Hear no more, and end when what was said has left, or after these seconds, `LINGER` if none are given."""
        self._in.close()
        if self._ended or not self._unsent:
            self.cut()
        elif not self._parting:
            self._parting = True
            self._loop.remove_reader(self._socket.fileno())
            self._loop.call_later(linger or LINGER, self.cut)

    async def close(self) -> None:
        """Hear no more, and return when all that was said has left. What has not after `PATIENCE` is lost, and that is
        logged."""
        self.part(PATIENCE)
        if not self._ended:
            self._left = self._loop.create_future()
            await self._left
            if self._waiting:
                log.warning("%d bytes are lost: the broker took none of them for %g s", self._waiting, PATIENCE)

    def moves(self) -> bool:
        """Whether a large message is on its way over this TCP connection, either way: as much as a piece of one has
        passed since this was asked last, a moment ago."""
        now, before = self._loop.time(), self._passed
        recently, self._looked_at = now - self._looked_at < RECENTLY, now
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _PASSED.size)
            self._passed = sum(_PASSED.unpack(info))
        except (OSError, struct.error):  # it ended, or the kernel does not say it
            return False
        return recently and self._passed - before >= LARGE

    def cut(self) -> None:
        """End the connection at once; `on_end` is not called."""
        if self._ended:
            return
        self._ended = True
        self._in.close()
        self._form.forget()
        self._loop.remove_reader(self._socket.fileno())
        if self._unsent:
            self._loop.remove_writer(self._socket.fileno())
            self._unsent.clear()
        with suppress(OSError):  # a process that was forked meanwhile may have this socket, too
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        if self._left and not self._left.done():
            self._left.set_result(None)

    # --- inside -----------------------------------------------------------------------------------------------

    def _read(self) -> None:
        if self._in or self._ended or self._again:
            return  # what came before is handled first; the kernel will say again that there is more
        form = self._form
        try:
            count = 0 if form.more else self._socket.recv_into(form.room)
            came = form.filled(count) if count or form.more else None
        except BlockingIOError:
            return
        except (OSError, MemoryError, zmtp.Broken) as problem:
            if isinstance(problem, zmtp.Broken) and problem.kind:
                self._on_malformed(problem.kind)
            elif isinstance(problem, OSError) and form.begun:  # whoever ends with something unread ends like that
                self._on_malformed("truncated")
            self._say_back()  # perhaps why
            self._end()
            return
        if came is None:
            if form.begun:
                self._on_malformed("truncated")
            self._end()
            return
        if form.answer:
            self._say_back()
        if came:
            self._in.take(came if all(came) else self._sound(came))
        if form.more:
            self._go_on()

    def _say_back(self) -> None:
        answer, self._form.answer = self._form.answer, b""
        if answer:
            self.say(answer)

    def _sound(self, came: Sequence[tuple[Any, ...] | None]) -> list[tuple[Any, ...]]:
        found = [message for message in came if message]
        for _ in range(len(came) - len(found)):
            self._on_malformed("frames")
        return found

    def _drained(self) -> None:
        self._on_drained()
        if self._form.more:
            self._go_on()

    def _go_on(self) -> None:
        """Have the rest of what was read taken apart in the next turn of the loop."""
        if not self._again:
            self._again = True
            self._loop.call_soon(self._read_rest)

    def _read_rest(self) -> None:
        self._again = False
        self._read()

    def forget(self) -> None:
        """This process was forked: the connection is the other one's."""
        self._ended = True
        self._in.close()
        self._socket.close()

    def _end(self) -> None:
        if not self._ended:
            self.cut()
            self._on_end()

    def say(self, data: bytes | memoryview, later: Later | None = None) -> None:
        """Send bytes, or have them wait for room; `later` follows them."""
        if self._ended:
            return
        if self._waiting + self._unmade > self._most:  # without this message, which may be larger by itself
            self._loop.call_soon(self._end)
        sent = 0
        if self._waiting > self._pushed + PUSHED:
            self._write()  # whoever sends much in one turn of the loop gives it no chance
            self._pushed = self._waiting
        if not self._unsent:
            try:
                sent = self._send(data, socket.MSG_NOSIGNAL)
            except BlockingIOError:
                pass
            except OSError:
                return  # the end of the connection is read after what came before it
            if sent == len(data) and later is None:
                return
            self._loop.add_writer(self._socket.fileno(), self._write)
        if sent < len(data):
            self._unsent.append(memoryview(data)[sent:])
            self._waiting += len(data) - sent
        if later:
            self._unsent.append(later)
            self._unmade += later.size
            self._write()

    def _write(self) -> None:
        unsent, turn = self._unsent, PUSHED
        try:
            while unsent and turn > 0:
                first = unsent[0]
                if isinstance(first, Later):
                    self._make(first)
                    continue
                sent = self._send(first[:PUSHED], socket.MSG_NOSIGNAL)
                self._waiting -= sent
                turn -= sent
                if sent < len(first):
                    unsent[0] = first[sent:]
                else:
                    unsent.popleft()
        except BlockingIOError:
            return
        except OSError:  # it ended, as will be read
            unsent.clear()
            self._waiting = self._unmade = 0
        if unsent:
            return  # others have their turn; the kernel will say again that there is room
        self._loop.remove_writer(self._socket.fileno())
        self._pushed = 0
        if self._parting:
            self.cut()

    def _make(self, later: Later) -> None:
        """Have the next piece of it made, which then is the first to leave."""
        piece = next(later.pieces, None)
        if piece is None:
            self._unsent.popleft()
            self._unmade -= later.size
        else:
            self._unsent.appendleft(memoryview(piece))
            self._waiting += len(piece)


def _forked() -> None:
    for each in list(_streams):
        each.forget()


os.register_at_fork(after_in_child=_forked)
