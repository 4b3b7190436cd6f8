"""Inbound links: one ROUTER socket on all adapters, which drives the `Acceptor` state machine."""

import asyncio
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
import zmq
from covey.bus import codec
from covey.bus.counters import SessionStatus
from covey.bus.messages import Envelope, Kind
from covey.bus.transport import loopback, zap
from covey.bus.transport.keys import Keys
from covey.bus.transport.listener import MAX_QUEUED_BYTES, Incoming, Listener
from covey.bus.transport.sockets import TCP_OPTIONS, new_context
from covey.bus.transport.traffic import Traffic
from covey.bus.transport.trust import RateLimit

from . import framing
from .acceptor import Acceptor
from .endpoints import count_malformed
from .link_meter import Connected
from .pacing import TcpPath
from .session import ACK_DELAY_SECONDS, FRAME_SIZE, Closed, Deliver, Down, Effect, Transmit

OPEN_TIMEOUT_SECONDS = 6.0
"""Seconds that a connection has to complete its handshake and open a session: as long as a dialer waits for that."""

MAX_OPENING_CONNECTIONS = 512
"""Connections without a session. Beyond this, the oldest is closed."""

_REFUSALS = {"huge": "broken", "out_of_turn": "handshake", "truncated": "", "stuck": ""}
"""The `refused_*` counter for a listener's reason, where the names differ."""


class PortLimits(NamedTuple):
    """The limits of one port."""

    body_bytes: int = codec.MAX_BODY_BYTES
    queued_bytes: int = MAX_QUEUED_BYTES  # bytes queued for one connection
    sessions: int = 0  # 0: the acceptor's default
    connections: int = 0  # 0: unlimited
    rate: float = 0.0  # messages per second and connection; 0: unlimited
    burst: float = 0.0
    read_ahead: int = 1000  # messages that libzmq reads ahead per connection
    may_pace: bool = True  # False refuses pieces, which could add up to more than `body_bytes`


LIMITS = PortLimits()


class AccessPolicy(NamedTuple):
    """Who may use a port.

    `check_handshake(key, address)` returns the reason to refuse a handshake, `on_refusal(reason, address, key)` reports
    each refusal, and `is_revoked(key, address)` checks every message.
    """

    keys: Keys
    check_handshake: Callable[[str, str], str]
    on_refusal: Callable[[str, str, str], None]
    is_revoked: Callable[[str, str], bool] | None = None


class InboundLinks:
    """The inbound sessions of one port. A session's key outlives its connections and is never reused.

    `on_frames(key, [envelope, body], connection)` receives each message once. `on_down(key, reason)` reports
    a failed session, and `on_closed(key)` one that the peer closed as idle. Without a `policy` there is no encryption,
    and only root and this user may connect.
    """

    def __init__(
        self,
        on_frames: Callable[[bytes, list[bytes], Incoming], None],
        on_down: Callable[[bytes, str], None],
        on_closed: Callable[[bytes], None] = lambda key: None,
        counters: Counter[str] | None = None,
        on_drained: Callable[[], object] = lambda: None,
        policy: AccessPolicy | None = None,
        limits: PortLimits = LIMITS,
        traffic: Traffic | None = None,
    ) -> None:
        self._traffic = traffic or Traffic()
        self._on_frames = on_frames
        self._on_down = on_down
        self._on_closed = on_closed
        self._policy = policy
        self._limits = limits
        # CURVE already prevents replays, so sessions need random tokens only in open mode.
        make_token = (lambda: 0) if policy else partial(secrets.randbits, 64)
        self._acceptor = Acceptor(counters, limits.sessions, make_token, limits.may_pace)
        self._connections: dict[bytes, Incoming] = {}  # Oldest first.
        self._opening: dict[bytes, Incoming] = {}  # Connections without a session yet.
        self._bound: dict[str, str] = {}
        self._rate_limit = RateLimit(limits.rate, limits.burst) if limits.rate else None
        self._context = new_context()
        self._zap = zap.ZapHandler(self._context, partial(_authorize, policy)) if policy else None
        self._listener = Listener(
            self._context,
            zmq.ROUTER,
            max_frame=limits.body_bytes + framing.CURVE_OVERHEAD_BYTES,
            max_queued=limits.queued_bytes,
            on_open=self._on_open,
            on_message=self._on_message,
            on_close=self._on_close,
            on_drained=on_drained,
            rcvhwm=limits.read_ahead,
            **TCP_OPTIONS,
            **(zap.server_options(policy.keys) if policy else {}),
        )
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = 0.0
        self._is_timer_near = False  # Whether the timer fires before any acknowledgement that becomes due from now on.
        self._loop = asyncio.get_running_loop()
        self._arm_scheduled = False

    def listen(self, endpoints: Sequence[str]) -> list[str]:
        """Listen on each `host:port` and return them, with the chosen port in place of 0; raises CoveyError.

        Endpoints that were requested before stay as they are.
        """
        for endpoint in endpoints:
            if endpoint not in self._bound:
                self._bound[endpoint] = self._listener.bind_tcp(endpoint)
        return [self._bound[endpoint] for endpoint in endpoints]

    def send(self, key: bytes, kind: Kind, frames: list[Any], service: str = "") -> None:
        """Send an envelope and a body in a session. Raises Overloaded, or Unreachable if the session has ended."""
        self._perform(self._acceptor.send(self._loop.time(), key, kind, frames, service))

    def try_send(self, key: bytes, frames: list[Any], service: str = "") -> bool:
        """Do `send` if the message can leave at once, with the write first, and return whether it could."""
        inbound = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        connection = self._connections.get(inbound.connection or b"") if inbound else None
        if inbound is None or connection is None or self._traffic.is_cut:
            return False
        packed = inbound.session.pack_next(*frames)
        if packed is None:
            return False
        self._listener.send(connection, [packed])
        self._acceptor.record_sent(self._loop.time(), inbound.session, frames, service)
        self._traffic.sent(connection.host, service, FRAME_SIZE + len(frames[0]) + len(frames[1]))
        if not self._is_timer_near:
            self._arm_soon()
        return True

    def has_capacity(self, key: bytes, kind: Kind, size: int) -> bool:
        """Whether a session's window has room for a message."""
        inbound = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        return inbound is not None and inbound.session.has_capacity(kind, size)

    def cancel(self, key: bytes, caller: str, number: int) -> Envelope | None:
        """Give up a call, and return the envelope of its response if that withdraws it."""
        inbound = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        if inbound is None:
            return None
        envelope, effects = inbound.session.cancel(self._loop.time(), caller, number)
        self._perform(effects)
        return envelope

    def follow_subscriptions(self, key: bytes, subscriptions: Container[tuple[int, str]]) -> None:
        """Give the session `key` its peer's subscriptions, so that events stay in order within each subscription.

        The container is not copied, and the caller keeps it up to date.
        """
        if inbound := self._acceptor.sessions.get(int.from_bytes(key, "big")):
            inbound.session.backlog.event_order.subscriptions = subscriptions

    def end(self, key: bytes, reason: str) -> None:
        """End a session now, and call `on_down` if it existed."""
        self._perform(self._acceptor.end(self._loop.time(), key, reason))

    def public_keys(self) -> dict[bytes, str]:
        """Return each session's public key, which is empty in open mode."""
        return {inbound.key: inbound.public_key for inbound in self._acceptor.sessions.values()}

    def last_heard_at(self, key: bytes) -> float | None:
        """Return the loop time of a session's last message, or None if it has no connection."""
        inbound = self._acceptor.sessions.get(int.from_bytes(key, "big"))
        return inbound.session.last_heard_at if inbound and inbound.connection is not None else None

    def connected(self) -> Iterator[tuple[bytes, Connected]]:
        """Yield the sessions that have a connection, each with its key."""
        for inbound in self._acceptor.sessions.values():
            connection = self._connections.get(inbound.connection or b"")
            if connection and connection.descriptor:
                yield inbound.key, Connected(inbound.key, inbound.session, connection.descriptor)

    def state(self) -> dict[bytes, SessionStatus]:
        """Return each session's state and counters. `peer` is empty, since only the owner knows who has connected."""
        return {
            inbound.key: SessionStatus(
                peer="",
                up=inbound.connection is not None,
                waiting=inbound.session.unacknowledged,
                **msgspec.structs.asdict(inbound.session.counters),
            )
            for inbound in self._acceptor.sessions.values()
        }

    @property
    def connection_count(self) -> int:
        """The number of open connections, including those in their handshake."""
        return len(self._connections)

    def close(self) -> None:
        """End all sessions and close the socket, without callbacks."""
        self._perform(self._acceptor.stop(self._loop.time()))
        if self._timer:
            self._timer.cancel()
            self._timer = None
        self._connections.clear()
        self._opening.clear()
        self._listener.close()
        if self._zap:
            self._zap.close()
        self._context.term()  # This frees the port.

    # --- connections ------------------------------------------------------------------------------------------

    def _on_open(self, connection: Incoming, connected: socket.socket) -> None:
        if self._policy is None and (reason := loopback.refusal_reason(connected)):
            self._listener.disconnect(connection, reason)
            return
        name = connection.name
        if len(self._opening) >= MAX_OPENING_CONNECTIONS:
            self._listener.disconnect(next(iter(self._opening.values())), "handshake")
        elif self._limits.connections and len(self._connections) >= self._limits.connections:
            self._listener.disconnect(next(iter((self._opening or self._connections).values())), "join_full")
        self._connections[name] = self._opening[name] = connection
        self._loop.call_later(OPEN_TIMEOUT_SECONDS, self._on_open_timeout, name)

    def _on_open_timeout(self, name: bytes) -> None:
        if name in self._opening:
            self._listener.disconnect(self._opening[name], "handshake")

    def _on_close(self, connection: Incoming) -> None:
        """Count an abnormal end. The connection's session waits for the next one."""
        name, reason = connection.name, connection.reason
        self._connections.pop(name, None)
        self._opening.pop(name, None)
        if reason in ("huge", "truncated"):
            count_malformed(self._acceptor.counters, reason)
        if reason := _REFUSALS.get(reason, reason):
            if self._policy:
                self._policy.on_refusal(reason, connection.host, connection.key)
            else:
                self._acceptor.counters[f"refused_{reason}"] += 1
        self._acceptor.handle_disconnect(self._loop.time(), name)
        self._arm_soon()

    # --- sessions ---------------------------------------------------------------------------------------------

    def _on_message(self, connection: Incoming, frames: list[bytes]) -> None:
        """Pass a message to the session protocol, unless a rate limit, a revoked key or a lab's partition stops it."""
        host, name = connection.host, connection.name
        if name not in self._connections:
            return  # The connection closed before it was admitted.
        if self._rate_limit and not self._rate_limit.allow(self._loop.time(), name.hex()):
            self._listener.disconnect(connection, "join_rate")
            return
        if self._policy and self._policy.is_revoked and self._policy.is_revoked(connection.key, host):
            self._listener.disconnect(connection)
            return
        if self._traffic.is_cut and not self._traffic.allows_inbound(host):
            return
        inbound = self._acceptor.authenticated_on(name, connection.key)
        if inbound and len(frames) == 1 and (taken := inbound.session.take_packed(frames[0], inbound.token)):
            message, ack = taken
            try:
                self._on_frames(inbound.key, message, connection)
            finally:
                self._perform(self._acceptor.record_taken(self._loop.time(), inbound.session, ack, message))
            return
        frames = framing.unpack(frames, self._limits.body_bytes)
        # A lone session frame is counted here. A message is counted by its receiver, which knows its service.
        if len(frames) == 1:
            self._traffic.received(host, "", len(frames[0]))
            if connection.descriptor and (session := self._acceptor.session_on(name)):
                session.pacer.path = TcpPath(*connection.descriptor.window_and_min_rtt())
        self._perform(self._acceptor.handle_frames(self._loop.time(), name, frames, connection.key), connection)
        if name in self._opening and self._acceptor.session_on(name):
            del self._opening[name]
            if not self._rate_limit:  # Only the join port has a rate limit, so this is a cluster node.
                self._listener.trust(connection)

    def _perform(self, effects: Sequence[Effect], sender: Incoming | None = None) -> None:
        try:
            for effect in effects:
                if isinstance(effect, Transmit):
                    self._transmit(effect)
                elif isinstance(effect, Deliver):
                    assert isinstance(effect.key, bytes)
                    assert sender is not None
                    self._on_frames(effect.key, effect.frames, sender)
                elif isinstance(effect, Down):
                    assert isinstance(effect.key, bytes)
                    self._on_down(effect.key, effect.reason)
                elif isinstance(effect, Closed):
                    assert isinstance(effect.key, bytes)
                    self._on_closed(effect.key)
        finally:
            if not self._is_timer_near:
                self._arm_soon()

    def _transmit(self, effect: Transmit) -> None:
        name, *frames = effect.frames
        connection = self._connections.get(name)
        if connection is None or (self._traffic.is_cut and not self._traffic.allows_outbound(connection.host)):
            return
        self._listener.send(connection, framing.pack(frames, self._policy is not None))
        self._traffic.sent(connection.host, effect.service, sum(map(len, frames)))

    def _arm_soon(self) -> None:
        """Set the timer after this loop iteration, since a reply may still carry the acknowledgement."""
        if not self._arm_scheduled:
            self._arm_scheduled = True
            self._loop.call_soon(self._arm)

    def _arm(self) -> None:
        self._arm_scheduled = False
        deadline = self._acceptor.deadline
        if deadline is not None and (self._timer is None or deadline < self._timer_deadline):
            if self._timer:
                self._timer.cancel()
            self._timer_deadline = deadline
            self._timer = self._loop.call_at(deadline, self._on_timer)
        self._is_timer_near = self._timer is not None and self._timer_deadline <= self._loop.time() + ACK_DELAY_SECONDS

    def _on_timer(self) -> None:
        self._timer = None
        self._is_timer_near = False
        now = max(self._loop.time(), self._timer_deadline)
        for name in self._acceptor.quiet_connections(now):
            descriptor = self._connections[name].descriptor
            if descriptor and descriptor.transferring():
                self._acceptor.record_progress(now, name)
        self._perform(self._acceptor.handle_deadline(now))


def _authorize(policy: AccessPolicy, key: str, address: str) -> str:
    reason = policy.check_handshake(key, address)
    if reason:
        policy.on_refusal(reason, address, key)
    return reason
