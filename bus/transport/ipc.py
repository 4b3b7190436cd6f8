"""A client's sockets to the local broker: a DEALER for requests and state, and a SUB for event updates.

The broker numbers the messages of both sockets in one sequence, and they are handled in that order. So a retained value
precedes the updates to it, and an event that was published before a reply is seen before that reply.
"""

import asyncio
import functools
import logging
import os
import sys
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import zmq
from covey.bus import codec
from covey.bus.messages import SYNC, Envelope, Kind
from covey.bus.threads import thread_policy
from covey.errors import NoDaemon

from .dealer import NEVER_RECONNECT_MS, Dealer, Failure
from .free_descriptors import CONNECTION_DESCRIPTORS, CONTEXT_DESCRIPTORS, require_descriptors
from .sockets import Context, LoopSocket, ipc_endpoint, new_context

log = logging.getLogger(__name__)

FEED_SOCKET = "feed.sock"

RECONNECT_SECONDS = 0.05
"""Seconds between connection attempts."""

MAX_UNCONFIRMED_BYTES = 32 * 1024 * 1024
"""Bytes that the broker has not confirmed, above which sending raises Overloaded."""

MAX_UNCONFIRMED_EVENT_BYTES = MAX_UNCONFIRMED_BYTES // 2
"""The same, above which an event waits. That leaves room for the largest event, and then still for calls."""

SYNC_BYTES = 1024 * 1024
"""Bytes after which the broker is asked to confirm."""

MAX_UNCONFIRMED_SHARED_BYTES = MAX_UNCONFIRMED_EVENT_BYTES // 2
"""Bytes in shared memory above which an event waits. A broker that was delayed routes them all at once, so they must
fit into a subscriber's window."""

SYNC_SHARED_BYTES = MAX_UNCONFIRMED_SHARED_BYTES // 2
"""Like `SYNC_BYTES`, for shared memory."""

KERNEL_BUFFER_BYTES = 64 * 1024
"""Bytes that the kernel holds for a broker that is not reading."""

CLOSE_TIMEOUT_SECONDS, SHORT_CLOSE_TIMEOUT_SECONDS = 10.0, 1.0
"""Seconds that `close` waits for the broker: in general, and if everything fits into `KERNEL_BUFFER_BYTES`."""

SYNC_ENVELOPE = codec.encode_envelope(Envelope(Kind.CONTROL, topic=SYNC))


@functools.cache
def _context(pid: int) -> Context:
    """Return the context for all clients of a process; raises NoDaemon. A forked child cannot use its parent's."""
    require_descriptors(CONTEXT_DESCRIPTORS + CONNECTION_DESCRIPTORS)
    return new_context()


class IpcConnection:
    """Connects to the broker's socket at `path`, and reconnects until it is closed.

    `on_message(envelope, body)` receives each message, and `on_drained` follows each run of them. `on_down` and
    `on_reconnect` alternate after the first connection; messages sent in between are dropped.
    """

    def __init__(
        self,
        path: Path,
        on_message: Callable[[bytes, Any], None],
        on_drained: Callable[[], None],
        on_down: Callable[[], None],
        on_reconnect: Callable[[], None],
    ) -> None:
        self.connected = asyncio.Event()
        """Set once the first connection is established."""
        self.shortage: NoDaemon | None = None
        """The error of the last attempt to connect, if this process had too few descriptors for it."""
        self.draining = False
        """Whether messages are being handled, so that `on_drained` is about to be called."""
        self.on_confirmed: Callable[[int], None] = lambda sent_bytes: None
        """Called when the broker has routed the messages up to an earlier value of `sent_bytes`."""
        self._path = path
        self._on_message = on_message
        self._on_drained = on_drained
        self._on_down = on_down
        self._on_reconnect = on_reconnect
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._resources = ExitStack()
        self._dealer: Dealer | None = None
        self._feed: LoopSocket | None = None
        self._closing = self._deferring = False
        self._finished = asyncio.Event()
        self._progressed = asyncio.Event()  # Set by each confirmation, and when the connection ends.
        self._reset()
        self._connect()

    @property
    def is_behind(self) -> bool:
        """Whether the broker reads more slowly than this client sends. Any thread may ask."""
        return self.sent_bytes - self._confirmed_bytes > 3 * SYNC_BYTES or not self.has_room_for_events

    @property
    def full(self) -> bool:
        """Whether the broker is so far behind that nothing more should be sent."""
        if self.sent_bytes - self._confirmed_bytes <= MAX_UNCONFIRMED_BYTES or not (self._dealer and self.channel):
            return False
        self._deferring = True  # The caller may never yield to the loop, so read the confirmations now.
        self._dealer.socket.drain(at_least=sys.maxsize)
        self._deferring = False
        return self.sent_bytes - self._confirmed_bytes > MAX_UNCONFIRMED_BYTES

    @property
    def has_room_for_events(self) -> bool:
        """Whether an event may be sent without waiting."""
        if self._unconfirmed_shared_bytes >= MAX_UNCONFIRMED_SHARED_BYTES:
            return False
        return self.sent_bytes - self._confirmed_bytes < MAX_UNCONFIRMED_EVENT_BYTES or not self.channel

    async def wait_for_room(self) -> None:
        """Wait until an event may be sent, or the connection has ended."""
        while not self.has_room_for_events:
            self._progressed.clear()
            await self._progressed.wait()

    def has_handled(self, position: int) -> bool:
        """Return whether the broker's messages up to a position have been handled. Any thread may ask."""
        return self._handled > position or (self._handled == position and not self.draining)

    def open_dealer(self) -> zmq.Socket[bytes]:
        """Return another socket that connects to the same broker, and never to its successor; raises zmq.ZMQError."""
        dealer = _context(self._pid).socket(zmq.DEALER)
        dealer.linger = 0
        dealer.reconnect_ivl = NEVER_RECONNECT_MS
        dealer.connect(self._endpoint)
        return dealer

    def put(self, envelope: bytes, body: Any, shared_bytes: int = 0) -> None:
        """Send a message, which may refer to `shared_bytes`. A large body is not copied and must not change."""
        if self._dealer and self._dealer.ready:
            self._dealer.send([envelope, body])
            self.sent_bytes += len(envelope) + len(body)
            if shared_bytes:
                self._count_shared(shared_bytes)
            if self.sent_bytes - self._synced_bytes >= SYNC_BYTES and self.channel:
                self.request_confirmation()

    def request_confirmation(self) -> None:
        """Ask the broker to confirm the messages so far, if it is connected."""
        if self._dealer and self._dealer.ready:
            self._synced_bytes = self.sent_bytes
            self._dealer.send([SYNC_ENVELOPE, self.sent_bytes.to_bytes(8, "big")])

    def read_ahead(self) -> None:
        """Deliver all messages that have arrived, instead of those of one time slice."""
        if self._feed:
            self._feed.drain(at_least=sys.maxsize)
        if self._dealer:
            self._dealer.socket.drain(at_least=sys.maxsize)

    def open_feed(self) -> None:
        """Receive event updates over a SUB socket. Until it has subscribed, the broker sends them over the DEALER."""
        if self._feed is None and self.channel:
            with suppress(OSError, zmq.ZMQError):  # The process may be out of descriptors.
                endpoint = self._resources.enter_context(ipc_endpoint(self._path.with_name(FEED_SOCKET)))
                self._feed = LoopSocket(
                    _context(self._pid),
                    zmq.SUB,
                    self._on_feed_message,
                    self._deliver,
                    rcvhwm=0,
                    reconnect_ivl=NEVER_RECONNECT_MS,
                )
                self._resources.callback(self._feed.close)
                self._feed.raw.subscribe(self.channel)
                self._feed.raw.connect(endpoint)

    async def close(self) -> None:
        """Close once the broker has received everything: libzmq sends in the background, and exiting would stop it."""
        self._closing = True
        buffered = self.sent_bytes - self._confirmed_bytes <= KERNEL_BUFFER_BYTES
        try:
            if self._dealer and self._dealer.ready and self._pid == os.getpid():
                self.request_confirmation()
                async with asyncio.timeout(SHORT_CLOSE_TIMEOUT_SECONDS if buffered else CLOSE_TIMEOUT_SECONDS):
                    await self._finished.wait()
        except TimeoutError:
            if not buffered:
                lost = self.sent_bytes - self._confirmed_bytes
                log.warning(
                    "up to %d bytes are lost: the broker did not read them within %g s", lost, CLOSE_TIMEOUT_SECONDS
                )
        finally:
            if self._pid == os.getpid():  # A forked child must leave its parent's sockets alone.
                self._reset()

    def _reset(self) -> None:
        self._resources.close()
        self.channel = b""
        """This connection's topic on the feed socket, from the broker's welcome."""
        self._dealer = self._feed = None
        self._inbox: dict[int, tuple[bytes, Any]] = {}  # By position in the broker's sequence.
        self._unnumbered = self._handled = 0
        self.sent_bytes = self._synced_bytes = self._confirmed_bytes = 0
        self._unconfirmed_shared_bytes = self._unsynced_shared_bytes = 0
        self._synced_shared: deque[tuple[int, int]] = deque()  # A value of `sent_bytes`, and what it will confirm.
        self._progressed.set()

    def _count_shared(self, size: int) -> None:
        self._unconfirmed_shared_bytes += size
        self._unsynced_shared_bytes += size
        if self._unsynced_shared_bytes >= SYNC_SHARED_BYTES:
            self._synced_shared.append((self.sent_bytes, self._unsynced_shared_bytes))
            self._unsynced_shared_bytes = 0
            self.request_confirmation()

    def _connect(self) -> None:
        if self._closing:
            return
        self._resources.enter_context(thread_policy.get().connected())
        self.shortage = None
        try:
            require_descriptors(CONNECTION_DESCRIPTORS)
            self._endpoint = self._resources.enter_context(ipc_endpoint(self._path))
            self._dealer = Dealer(
                _context(self._pid),
                self._endpoint,
                on_ready=self._on_ready,
                on_message=self._on_dealer_message,
                on_drained=self._deliver,
                on_failure=self._on_failure,
                rcvhwm=0,  # The broker's window bounds the queue.
            )
            self._dealer.socket.wakes_tasks = True
            self._resources.callback(self._dealer.close)
        except NoDaemon as error:
            self.shortage = error
            self._on_failure(Failure.CONNECT)
        except OSError, zmq.ZMQError:
            self._on_failure(Failure.CONNECT)

    def _on_ready(self) -> None:
        if self.connected.is_set():
            self._on_reconnect()
        self.connected.set()

    def _on_failure(self, _: Failure) -> None:
        was_up = self._dealer is not None and self._dealer.ready
        if self._feed:
            self._feed.drain(at_least=sys.maxsize)
        self._reset()
        if self._closing:
            self._finished.set()
            return
        self._loop.call_later(0 if was_up else RECONNECT_SECONDS, self._connect)
        if was_up:
            self._on_down()

    def _on_dealer_message(self, frames: list[Any]) -> None:
        """Record a confirmation, or file a message under its position in the broker's sequence.

        The broker adds the position as a third frame only once the feed has subscribed. Until then every message comes
        over this socket, so counting them gives the same positions.
        """
        if frames[0] == SYNC_ENVELOPE:
            self._confirmed_bytes = int.from_bytes(frames[1], "big")
            while self._synced_shared and self._synced_shared[0][0] <= self._confirmed_bytes:
                self._unconfirmed_shared_bytes -= self._synced_shared.popleft()[1]
            self._progressed.set()
            self.on_confirmed(self._confirmed_bytes)
        elif len(frames) == 3:
            self._inbox[int.from_bytes(frames[2], "big")] = frames[0], frames[1]
        else:
            self._unnumbered += 1
            self._inbox[self._unnumbered] = frames[0], frames[1]
        if self._closing and self._confirmed_bytes == self.sent_bytes:
            self._finished.set()

    def _on_feed_message(self, frames: list[Any], _: zmq.Frame) -> None:
        topic, envelope, body = frames
        self._inbox[int.from_bytes(topic[-8:], "big")] = envelope, body

    def _deliver(self) -> None:
        # `full` is reading confirmations in the middle of a send, where no message handler may run.
        if self._deferring:
            self._loop.call_soon(self._deliver)
            return
        self.draining = True
        try:
            while not self._closing and (message := self._inbox.pop(self._handled + 1, None)):
                self._handled += 1
                try:
                    self._on_message(*message)
                except Exception as error:
                    self._loop.call_exception_handler({"message": "failed to handle a message", "exception": error})
            self._on_drained()
        finally:
            self.draining = False
