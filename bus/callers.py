"""The side that is dialled: one port on all adapters, and the sessions of the brokers that dialled it.

Who is heard, what is sent again and when it is over is decided by `acceptor.py` and `session.py`; here are the
sockets. A connection that breaks ends no session: who dialled comes back on another one.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from ..errors import CoveyError
from . import codec, loopback
from .acceptor import Acceptor
from .channel import SLICE, Dispatcher
from .curve import Called, CurveServer, Talk
from .ends import count_malformed
from .links import tune
from .listener import Listener
from .messages import Kind
from .security import Keys
from .session import ACK_DELAY, Closed, Deliver, Down, Effect, Transmit, joined, parted
from .stream import Stream
from .traffic import Traffic
from .trust import RateLimit
from .window import BYTES
from .zmtp import AT_ONCE

PATIENCE = 3.0
"""Seconds in which both ends must have shaken hands, and the other one have begun to talk."""

GREETING = 512
"""Connections at a time on which that is still to come; of more the oldest ends."""


_WHY_NOT = {
    errno.EADDRINUSE: "is another daemon using it? `node: port:` in the node's YAML names another one",
    errno.EADDRNOTAVAIL: "this machine has no such address: see `node: adapters:` in the node's YAML",
}


class Limits(NamedTuple):
    """What a port takes: bytes of a body, and bytes that may wait for one connection; sessions and connections at a
    time (0: the usual, and any number); of each connection messages a second and at once (0: as many as come), and
    frames that are taken apart in one go."""

    body: int = codec.MAX_BODY
    waiting: int = 3 * BYTES
    sessions: int = 0
    connections: int = 0
    rate: float = 0.0
    burst: float = 0.0
    at_once: int = AT_ONCE


LIMITS = Limits()


class Door(NamedTuple):
    """Who is let in: `judge(key, address)` says why a proved key is not, `refused(reason, address, key)` hears of
    each.

    `refuses(key, address)` is asked of every message, since a handshake is judged once and a key may be revoked
    meanwhile."""

    keys: Keys
    judge: Callable[[str, str], str]
    refused: Callable[[str, str, str], None]
    refuses: Callable[[str, str], bool] | None = None


class Connection:
    """What belongs to one connection. `name` is what the sessions know it by."""

    def __init__(self, name: bytes, host: str, limits: Limits) -> None:
        self.name = name
        self.host = host
        self.rate = RateLimit(limits.rate, limits.burst, 1) if limits.rate else None
        self.talk: Talk
        self.stream: Stream

    @property
    def user(self) -> str:
        """The key that the other end has proved, "" when none is asked for."""
        return self.talk.user if isinstance(self.talk, CurveServer) else ""


class Callers:
    """All brokers that dialled us. A key stands for one session: it outlives connections, and is never used again.

    `on_frames(key, [header, body], user)` gets each message once and in order; `user` is the proved key of the other
    side (None without a `door`). `on_down(key, reason)` is called when a session is over, `on_closed(key)` when
    the other side closed it in good order because it does not need it: what it asked or wanted can be forgotten.
    Without a `door` nothing is encrypted, and whoever is this user or root on this machine comes in.
    `counters` counts what was refused and lost.
    """

    def __init__(
        self,
        on_frames: Callable[[bytes, list[bytes], str | None], None],
        on_down: Callable[[bytes, str], None],
        on_closed: Callable[[bytes], None] = lambda key: None,
        counters: Counter[str] | None = None,
        on_drained: Callable[[], None] = lambda: None,
        door: Door | None = None,
        limits: Limits = LIMITS,
        traffic: Traffic | None = None,
    ) -> None:
        self._traffic = traffic or Traffic()
        self._on_frames = on_frames
        self._on_down = on_down
        self._on_closed = on_closed
        self._on_drained = on_drained
        self._door = door
        self._limits = limits
        self._acceptor = Acceptor(counters, limits.sessions, *(() if door else (partial(secrets.randbits, 64),)))
        self._listeners: list[Listener] = []
        self._connections: dict[bytes, Connection] = {}  # the oldest first
        self._greeting: dict[bytes, Connection] = {}  # those on which no session was opened yet
        self._dispatcher = Dispatcher(SLICE)  # all of them take turns
        self._names = itertools.count(1)
        self._timer: asyncio.TimerHandle | None = None
        self._armed = 0.0
        self._loop = asyncio.get_running_loop()
        self._arming = False

    def listen(self, endpoints: Sequence[str]) -> list[str]:
        """Listen at each `host:port`; return them, with the port that was found for port 0.

        Raises CoveyError when one cannot be had.
        """
        found: list[str] = []
        try:
            for each in endpoints:
                listener, place = _listening(each, self._came)
                self._listeners.append(listener)
                found.append(place)
        except CoveyError:
            self._stop_listening()
            raise
        return found

    def send(self, key: bytes, kind: Kind, frames: list[Any], service: str = "") -> None:
        """Send header and body to that broker. Raises Overloaded, and Unreachable when its session is over."""
        self._do(self._acceptor.send(self._loop.time(), key, kind, frames, service))

    def end(self, key: bytes, reason: str) -> None:
        """End a session at once; `on_down` is called when there is one."""
        self._do(self._acceptor.end(self._loop.time(), key, reason))

    def users(self) -> dict[bytes, str]:
        """Return the proved key of each caller; "" without a door."""
        return {each.key: each.user for each in self._acceptor.sessions.values()}

    def user(self, key: bytes) -> str | None:
        """Return the proved key of a caller; None without a door, or when its session is over."""
        accepted = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        return accepted.user or None if accepted else None

    def host(self, key: bytes) -> str:
        """Return the address from which a caller's connection comes, "" when it has none now."""
        accepted = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        connection = self._connections.get(accepted.connection or b"") if accepted else None
        return connection.host if connection else ""

    def heard_at(self, key: bytes) -> float | None:
        """Return when a caller was heard last, by the loop's clock; None when it has no connection now."""
        accepted = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        return accepted.session.heard_at if accepted and accepted.connection is not None else None

    def state(self) -> dict[bytes, dict[str, Any]]:
        """Return for each session where it stands and what it counted (times in seconds)."""
        return {
            each.key: {
                "up": each.connection is not None,
                "waiting": each.session.waiting,
                **msgspec.structs.asdict(each.session.counters),
            }
            for each in self._acceptor.sessions.values()
        }

    @property
    def open(self) -> int:
        """Connections that stand, those that have not shaken hands among them."""
        return len(self._connections)

    def close(self) -> None:
        """Say goodbye to all and close; nobody is told."""
        self._stop_listening()
        self._do(self._acceptor.stop(self._loop.time()))
        if self._timer:
            self._timer.cancel()
            self._timer = None
        connections, self._connections = self._connections, {}
        self._greeting.clear()
        for connection in connections.values():
            connection.stream.part()

    # --- connections ------------------------------------------------------------------------------------------

    def _stop_listening(self) -> None:
        for each in self._listeners:
            each.close()
        self._listeners.clear()

    def _came(self, connected: socket.socket) -> None:
        """Somebody connected."""
        try:
            host = connected.getpeername()[0]
        except OSError:  # it is gone already
            connected.close()
            return
        if self._door is None and (reason := loopback.why_not(connected)):
            self._acceptor.counters[f"refused_{reason}"] += 1
            connected.close()
            return
        tune(connected)
        made = Connection(next(self._names).to_bytes(8, "big"), host, self._limits)
        if self._door:
            judge = partial(self._judged, self._door, host)
            made.talk = CurveServer(self._limits.body, self._door.keys, judge)
        else:
            made.talk = Called(self._limits.body)
        made.talk.at_once = self._limits.at_once
        made.stream = Stream(
            connected,
            made.talk,
            partial(self._heard, made),
            partial(count_malformed, self._acceptor.counters),
            self._on_drained,
            partial(self._gone, made),
            self._dispatcher,
            self._limits.waiting,
        )
        self._connections[made.name] = self._greeting[made.name] = made
        self._loop.call_later(PATIENCE, self._late, made.name)  # the name alone: thousands may come and go in that time
        if len(self._greeting) > GREETING:
            self._cut(next(iter(self._greeting.values())), "handshake")
        elif self._limits.connections and len(self._connections) > self._limits.connections:
            others = (each for each in (*self._greeting.values(), *self._connections.values()) if each is not made)
            self._cut(next(others), "join_full")

    def _judged(self, door: Door, host: str, key: str) -> str:
        return door.judge(key, host)

    def _late(self, name: bytes) -> None:
        if name in self._greeting:
            self._cut(self._greeting[name], "handshake")

    def _cut(self, connection: Connection, reason: str) -> None:
        """End a connection, and say why."""
        connection.talk.reason = reason
        connection.stream.cut()
        self._gone(connection)

    def _gone(self, connection: Connection) -> None:
        """A connection ended. Its session waits for the next one; whoever never got in is counted."""
        if self._connections.pop(connection.name, None) is None:
            return
        self._greeting.pop(connection.name, None)
        talk = connection.talk
        if talk.reason or not talk.ready:
            reason = talk.reason or "hung_up"
            if self._door:
                self._door.refused(reason, connection.host, connection.user)
            else:
                self._acceptor.counters[f"refused_{reason}"] += 1
        self._acceptor.unroutable(self._loop.time(), connection.name)
        self._arm_soon()

    # --- sessions ---------------------------------------------------------------------------------------------

    def _heard(self, connection: Connection, frames: list[bytes]) -> None:
        now, host = self._loop.time(), connection.host
        if connection.rate and not connection.rate.allow(now, ""):
            self._cut(connection, "join_rate")
            return
        if self._door and self._door.refuses and self._door.refuses(connection.user, host):
            connection.stream.cut()
            self._gone(connection)
            return
        if not self._traffic.lets_in(host):
            return
        frames = parted(frames)
        if len(frames) == 1:
            self._traffic.received(host, "", len(frames[0]))
        self._do(self._acceptor.heard(now, connection.name, frames, connection.user))
        if connection.name in self._greeting and self._acceptor.knows(connection.name):
            del self._greeting[connection.name]

    def _do(self, effects: Sequence[Effect]) -> None:
        try:
            for effect in effects:
                if isinstance(effect, Transmit):
                    self._transmit(effect)
                elif isinstance(effect, Deliver):
                    assert isinstance(effect.key, bytes)
                    user = self.user(effect.key) if self._door else None
                    self._on_frames(effect.key, effect.frames, user)
                elif isinstance(effect, Down):
                    assert isinstance(effect.key, bytes)
                    self._on_down(effect.key, effect.reason)
                elif isinstance(effect, Closed):
                    assert isinstance(effect.key, bytes)
                    self._on_closed(effect.key)
        finally:
            self._arm_soon()

    def _transmit(self, effect: Transmit) -> None:
        name, *frames = effect.frames
        connection = self._connections.get(name)
        if connection is None or not self._traffic.lets_out(connection.host):
            return
        connection.stream.say(*connection.talk.pack(joined(frames)))
        self._traffic.sent(connection.host, effect.service, sum(map(len, frames)))

    def _arm_soon(self) -> None:
        """The same as of a link (`links.py`)."""
        if not self._arming and (self._timer is None or self._armed > self._loop.time() + ACK_DELAY):
            self._arming = True
            self._loop.call_soon(self._arm)

    def _arm(self) -> None:
        self._arming = False
        deadline = self._acceptor.deadline
        if deadline is not None and (self._timer is None or deadline < self._armed):
            if self._timer:
                self._timer.cancel()
            self._armed = deadline
            self._timer = self._loop.call_at(deadline, self._due)

    def _due(self) -> None:
        self._timer = None
        now = max(self._loop.time(), self._armed)
        for name in self._acceptor.quiet(now):
            if self._connections[name].stream.moves():
                self._acceptor.moves(now, name)
        self._do(self._acceptor.due(now))


def _listening(place: str, on_connected: Callable[[socket.socket], None]) -> tuple[Listener, str]:
    """Listen at `host:port`; return this with the port that it is. Raises CoveyError with what may be the reason."""
    host, _, port = place.rpartition(":")
    bare = host.strip("[]")
    made = socket.socket(socket.AF_INET6 if ":" in bare else socket.AF_INET, socket.SOCK_STREAM)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.bind((bare, int(port)))
        return Listener(made, on_connected), f"{host}:{made.getsockname()[1]}"
    except OSError as problem:
        made.close()
        why = problem.strerror or problem
        raise CoveyError(f"cannot listen on {place}: {why}", _WHY_NOT.get(problem.errno or 0, "")) from None
