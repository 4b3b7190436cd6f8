"""Inbound links: one ROUTER socket on all adapters, which drives the `Acceptor` state machine."""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
import zmq

from .. import codec
from ..messages import Kind
from ..transport import loopback, zap
from ..transport.keys import Keys
from ..transport.listener import MAX_QUEUED, Incoming, Listener
from ..transport.sockets import TCP_OPTIONS, new_context
from ..transport.traffic import Traffic
from ..transport.trust import RateLimit
from . import framing
from .acceptor import Acceptor
from .endpoints import count_malformed
from .session import ACK_DELAY, Closed, Deliver, Down, Effect, Transmit

PATIENCE = 3.0
"""Seconds that a connection has to complete its handshake and open a session."""

GREETING = 512
"""Connections without a session. Beyond this, the oldest is closed."""

_REFUSALS = {"huge": "broken", "out_of_turn": "handshake", "truncated": "", "stuck": ""}
"""The `refused_*` counter for a listener's reason, where the names differ."""


class Limits(NamedTuple):
    """The limits of one port."""

    body: int = codec.MAX_BODY_BYTES
    waiting: int = MAX_QUEUED  # bytes queued for one connection
    sessions: int = 0  # 0: the acceptor's default
    connections: int = 0  # 0: unlimited
    rate: float = 0.0  # messages per second and connection; 0: unlimited
    burst: float = 0.0
    queue: int = 1000  # messages that libzmq reads ahead per connection


LIMITS = Limits()


class AccessPolicy(NamedTuple):
    """Who may use a port. `judge(key, address)` returns the reason to refuse a handshake, `refused(reason, address,
    key)` reports each refusal, and `refuses(key, address)` checks every message for a revoked key."""

    keys: Keys
    judge: Callable[[str, str], str]
    refused: Callable[[str, str, str], None]
    refuses: Callable[[str, str], bool] | None = None


class InboundLinks:
    """The inbound sessions of one port. A session's key outlives its connections and is never reused.

    `on_frames(key, [header, body], user)` receives each message once and in order; `user` is the peer's public key.
    `on_down(key, reason)` reports a failed session, and `on_closed(key)` one that the peer closed as idle. Without a
    `door` there is no encryption, and only root and this user may connect.
    """

    def __init__(
        self,
        on_frames: Callable[[bytes, list[bytes], str | None], None],
        on_down: Callable[[bytes, str], None],
        on_closed: Callable[[bytes], None] = lambda key: None,
        counters: Counter[str] | None = None,
        on_drained: Callable[[], None] = lambda: None,
        door: AccessPolicy | None = None,
        limits: Limits = LIMITS,
        traffic: Traffic | None = None,
    ) -> None:
        self._traffic = traffic or Traffic()
        self._on_frames = on_frames
        self._on_down = on_down
        self._on_closed = on_closed
        self._door = door
        self._limits = limits
        self._acceptor = Acceptor(counters, limits.sessions, *(() if door else (partial(secrets.randbits, 64),)))
        self._connections: dict[bytes, Incoming] = {}  # oldest first
        self._greeting: dict[bytes, Incoming] = {}  # those without a session yet
        self._bound: dict[str, str] = {}
        self._rate = RateLimit(limits.rate, limits.burst) if limits.rate else None
        self._context = new_context()
        self._zap = zap.ZapHandler(self._context, partial(_authorize, door)) if door else None
        self._listener = Listener(
            self._context,
            zmq.ROUTER,
            max_frame=limits.body + framing.CURVE_OVERHEAD,
            max_queued=limits.waiting,
            on_open=self._opened,
            on_message=self._heard,
            on_close=self._closed,
            on_drained=on_drained,
            rcvhwm=limits.queue,
            **TCP_OPTIONS,
            **(zap.server_options(door.keys) if door else {}),
        )
        self._timer: asyncio.TimerHandle | None = None
        self._armed = 0.0
        self._loop = asyncio.get_running_loop()
        self._arming = False

    def listen(self, endpoints: Sequence[str]) -> list[str]:
        """Listen on each `host:port` and return them, with the chosen port in place of 0; raises CoveyError.

        Endpoints that were requested before stay as they are.
        """
        for each in endpoints:
            if each not in self._bound:
                self._bound[each] = self._listener.bind_tcp(each)
        return [self._bound[each] for each in endpoints]

    def send(self, key: bytes, kind: Kind, frames: list[Any], service: str = "") -> None:
        """Send header and body to that broker. Raises Overloaded, and Unreachable when its session is over."""
        self._do(self._acceptor.send(self._loop.time(), key, kind, frames, service))

    def end(self, key: bytes, reason: str) -> None:
        """End a session at once; `on_down` is called when there is one."""
        self._do(self._acceptor.end(self._loop.time(), key, reason))

    def users(self) -> dict[bytes, str]:
        """Return each session's public key, which is empty in open mode."""
        return {each.key: each.user for each in self._acceptor.sessions.values()}

    def user(self, key: bytes) -> str | None:
        """Return a session's public key, or None in open mode or after its end."""
        accepted = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        return accepted.user or None if accepted else None

    def host(self, key: bytes) -> str:
        """Return the address from which a caller's connection comes, "" when it has none now."""
        accepted = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        connection = self._connections.get(accepted.connection or b"") if accepted else None
        return connection.host if connection else ""

    def heard_at(self, key: bytes) -> float | None:
        """Return the loop time of a session's last message, or None if it has no connection."""
        accepted = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        return accepted.session.heard_at if accepted and accepted.connection is not None else None

    def state(self) -> dict[bytes, dict[str, Any]]:
        """Return each session's state and counters."""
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
        """The number of open connections, including those in their handshake."""
        return len(self._connections)

    def close(self) -> None:
        """End all sessions and close the socket, without callbacks."""
        self._do(self._acceptor.stop(self._loop.time()))
        if self._timer:
            self._timer.cancel()
            self._timer = None
        self._connections.clear()
        self._greeting.clear()
        self._listener.close()
        if self._zap:
            self._zap.close()
        self._context.term()  # frees the port

    # --- connections ------------------------------------------------------------------------------------------

    def _opened(self, connection: Incoming, connected: socket.socket) -> None:
        if self._door is None and (reason := loopback.why_not(connected)):
            self._listener.disconnect(connection, reason)
            return
        name = _name(connection)
        if len(self._greeting) >= GREETING:
            self._listener.disconnect(next(iter(self._greeting.values())), "handshake")
        elif self._limits.connections and len(self._connections) >= self._limits.connections:
            self._listener.disconnect(next(iter((self._greeting or self._connections).values())), "join_full")
        self._connections[name] = self._greeting[name] = connection
        self._loop.call_later(PATIENCE, self._late, name)

    def _late(self, name: bytes) -> None:
        if name in self._greeting:
            self._listener.disconnect(self._greeting[name], "handshake")

    def _closed(self, connection: Incoming) -> None:
        """Count an abnormal end. The connection's session waits for the next one."""
        name, reason = _name(connection), connection.reason
        self._connections.pop(name, None)
        self._greeting.pop(name, None)
        if reason in ("huge", "truncated"):
            count_malformed(self._acceptor.counters, reason)
        if reason := _REFUSALS.get(reason, reason):
            if self._door:
                self._door.refused(reason, connection.host, connection.key)
            else:
                self._acceptor.counters[f"refused_{reason}"] += 1
        self._acceptor.unroutable(self._loop.time(), name)
        self._arm_soon()

    # --- sessions ---------------------------------------------------------------------------------------------

    def _heard(self, connection: Incoming, frames: list[bytes]) -> None:
        now, host, name = self._loop.time(), connection.host, _name(connection)
        if name not in self._connections:
            return  # it closed before it was admitted
        if self._rate and not self._rate.allow(now, name.hex()):
            self._listener.disconnect(connection, "join_rate")
            return
        if self._door and self._door.refuses and self._door.refuses(connection.key, host):
            self._listener.disconnect(connection)
            return
        if not self._traffic.allows_inbound(host):
            return
        frames = framing.unpack(frames, self._limits.body)
        if len(frames) == 1:
            self._traffic.received(host, "", len(frames[0]))
        self._do(self._acceptor.heard(now, name, frames, connection.key))
        if name in self._greeting and self._acceptor.knows(name):
            del self._greeting[name]
            if not self._rate:  # a cluster node, not a visitor of the join port
                self._listener.trust(connection)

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
        if connection is None or not self._traffic.allows_outbound(connection.host):
            return
        self._listener.send(connection, framing.pack(frames, self._door is not None))
        self._traffic.sent(connection.host, effect.service, sum(map(len, frames)))

    def _arm_soon(self) -> None:
        """The same as of a link (`outbound.py`)."""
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
            descriptor = self._connections[name].descriptor
            if descriptor and descriptor.transferring():
                self._acceptor.moves(now, name)
        self._do(self._acceptor.due(now))


def _authorize(door: AccessPolicy, key: str, address: str) -> str:
    reason = door.judge(key, address)
    if reason:
        door.refused(reason, address, key)
    return reason


def _name(connection: Incoming) -> bytes:
    """Return the acceptor's name for a connection."""
    return connection.number.to_bytes(8, "big")
