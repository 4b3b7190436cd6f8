"""The accepting side of link sessions, as a state machine. Pure: no I/O.

A session is identified by 64 random bits that the dialer chose, and belongs to the key that opened it. It survives a
broken connection until it times out. Messages from an earlier connection are dropped, because the dialer resends them.
Ended sessions are forgotten: a dialer sends data only after ACCEPT, so reopening an id cannot repeat a message.
"""

import math
from collections import Counter
from collections.abc import Callable
from typing import Any

from covey.bus.counters import Counters
from covey.bus.messages import Kind
from covey.errors import Malformed, Unreachable

from .endpoints import count_malformed
from .session import (
    ACCEPT,
    END,
    END_FULL,
    END_IDLE,
    END_MISMATCH,
    END_REASONS,
    END_REJECTED,
    END_SHUTDOWN,
    END_TIMEOUT,
    END_UNKNOWN_SESSION,
    HEARTBEAT_SECONDS,
    IN_SESSION_TYPES,
    NUMBERED_TYPES,
    OPEN,
    PACING_OFFER,
    PEER_TIMEOUT_SECONDS,
    PING,
    RESUME,
    Closed,
    Down,
    Effect,
    Session,
    Transmit,
    Up,
    encode_frame,
    parse_frame,
)

MAX_SESSIONS = 20_000
"""Concurrent sessions: twice the largest cluster. Each takes about a kilobyte."""

CHECK_SLACK_SECONDS = 0.25
"""Seconds by which a heartbeat may be late, so that sessions share one timer and the dialer's heartbeat comes first."""

_CHECK_SECONDS = HEARTBEAT_SECONDS + CHECK_SLACK_SECONDS

QUIET_SECONDS = 0.5
"""Seconds without a message after which the connection is checked for a large transfer."""


class InboundSession:
    """An inbound session and its current connection, if any."""

    __slots__ = ("attempt", "connection", "key", "public_key", "session", "token")

    def __init__(self, session: Session, key: bytes, public_key: str, token: int) -> None:
        self.session = session
        self.key = key
        self.public_key = public_key
        self.token = token
        self.connection: bytes | None = None
        self.attempt = 0


class Acceptor:
    """All inbound sessions, at most `max_sessions`. Callers name each by its id as 8 bytes.

    `make_token` gives each session a number that its messages must carry, against replays in open mode. Invariants:
    1. each session is on at most one connection; 2. an attached session has a connection.
    """

    def __init__(
        self,
        counters: Counter[str] | None = None,
        max_sessions: int = 0,
        make_token: Callable[[], int] = lambda: 0,
        may_pace: bool = True,
    ) -> None:
        self.sessions: dict[int, InboundSession] = {}
        self.counters: Counter[str] = Counter() if counters is None else counters
        self._max_sessions = max_sessions or MAX_SESSIONS
        self._connections: dict[bytes, InboundSession] = {}
        self._ack_deadlines: dict[int, float] = {}  # By session, for those that owe an acknowledgement, earliest first.
        self._next_check_at = math.inf
        self._make_token = make_token
        self._may_pace = may_pace

    @property
    def deadline(self) -> float | None:
        """When `handle_deadline` must be called next, if at all."""
        deadline = self._next_check_at
        if self._ack_deadlines:
            deadline = min(deadline, next(iter(self._ack_deadlines.values())))
        return None if deadline == math.inf else deadline

    def send(self, now: float, key: bytes, kind: Kind, frames: list[Any], service: str = "") -> list[Effect]:
        """Send to a session's peer; raises Overloaded, or Unreachable if the session has ended."""
        inbound = self.sessions.get(int.from_bytes(key, "big"))
        if inbound is None:
            raise Unreachable("the other node's broker disconnected", "it reconnects on its next request")
        effects = inbound.session.send(now, kind, frames, service)
        self._next_check_at = min(self._next_check_at, now + _CHECK_SECONDS)
        self._follow_ack_deadline(inbound.session)
        return effects

    def record_sent(self, now: float, session: Session, frames: list[Any], service: str) -> None:
        """Note that a message has left as the result of its session's `pack_next`."""
        session.record_sent(now, frames, service)
        self._next_check_at = min(self._next_check_at, now + _CHECK_SECONDS)
        self._follow_ack_deadline(session)

    def authenticated_on(self, connection: bytes, public_key: str) -> InboundSession | None:
        """Return the session that uses a connection, if it belongs to this key."""
        inbound = self._connections.get(connection)
        return inbound if inbound is not None and inbound.public_key == public_key else None

    def record_taken(self, now: float, session: Session, ack: int, frames: list[Any]) -> list[Effect]:
        """Finish `Session.take_packed` after the delivery, which may have ended the session."""
        effects = session.record_taken(now, ack, frames)
        if session.number not in self.sessions:
            return []
        self._follow_ack_deadline(session)
        return effects

    def _follow_ack_deadline(self, session: Session) -> None:
        if session.ack_deadline is None:
            self._ack_deadlines.pop(session.number, None)
        elif session.number not in self._ack_deadlines:
            self._ack_deadlines[session.number] = session.ack_deadline

    def handle_frames(self, now: float, connection: bytes, frames: list[Any], public_key: str = "") -> list[Effect]:
        """Handle a message: the session frame, then envelope and body if it has them."""
        try:
            type, number, sequence, ack, extra = parse_frame(frames[0], len(frames))
        except Malformed:
            count_malformed(self.counters, "session")
            return []
        inbound = self._connections.get(connection)
        if inbound is not None and inbound.public_key != public_key:
            self.counters["sessions_wrong_key"] += 1
            return []
        if inbound is not None and inbound.session.number == number and type in IN_SESSION_TYPES:
            session = inbound.session
            if type in NUMBERED_TYPES and extra != inbound.token:
                count_malformed(self.counters, "replayed")
                return []
            effects = session.handle_frame(now, type, sequence, ack, extra, frames[1:])
            if type == PING:  # The session may have been slow until now.
                self._next_check_at = min(self._next_check_at, now + _CHECK_SECONDS)
            self._follow_ack_deadline(session)
            return effects
        if type in (OPEN, RESUME):
            return self._handle_open(now, connection, type, number, sequence, ack, extra, public_key)
        if inbound is not None and inbound.session.number == number and type == END:
            return self._handle_end(inbound, extra)
        # A known session has moved to another connection. An END is never answered, since the answer is an END too.
        if number in self.sessions or type == END:
            self.counters["sessions_late"] += 1
            return []
        self.counters["sessions_unknown"] += 1
        return [self._make_refusal(connection, number, END_UNKNOWN_SESSION)]

    def session_on(self, connection: bytes) -> Session | None:
        """Return the session that uses a connection, if any."""
        inbound = self._connections.get(connection)
        return inbound.session if inbound else None

    def handle_disconnect(self, now: float, connection: bytes) -> None:
        """Record that a connection has closed. Its session waits for the next one."""
        inbound = self._connections.pop(connection, None)
        if inbound is not None:
            self._detach(now, inbound)

    def quiet_connections(self, now: float) -> list[bytes]:
        """Return the connections without a message for `QUIET_SECONDS` seconds."""
        since = now - QUIET_SECONDS
        return [
            connection for connection, inbound in self._connections.items() if inbound.session.last_heard_at < since
        ]

    def record_progress(self, now: float, connection: bytes) -> None:
        """Count the progress of a large transfer as a heartbeat."""
        self._connections[connection].session.last_heard_at = now

    def handle_deadline(self, now: float) -> list[Effect]:
        """Send due acknowledgements and heartbeats, and end sessions that timed out."""
        effects: list[Effect] = []
        for number, deadline in list(self._ack_deadlines.items()):
            if deadline > now:
                break
            del self._ack_deadlines[number]
            session = self.sessions[number].session
            effects += session.handle_deadline(now)
            if session.ack_deadline is not None:
                self._ack_deadlines[number] = session.ack_deadline
        if now < self._next_check_at:
            return effects
        # A check this late means that this process was not running, so the silence is not the peers' fault.
        was_stalled = now - self._next_check_at > PEER_TIMEOUT_SECONDS / 5
        for inbound in list(self.sessions.values()):
            session = inbound.session
            if was_stalled:
                session.extend_after_stall(now)
            if session.has_timed_out(now):
                if inbound.connection is not None:
                    effects.append(session.make_end_frame(now, END_TIMEOUT))
                effects.append(self._fail_session(inbound, f"no traffic for {session.silence_seconds(now):.0f} s"))
            else:
                effects += session.handle_deadline(now)
        self._next_check_at = CHECK_SLACK_SECONDS + min(
            (other.session.deadline for other in self.sessions.values()), default=math.inf
        )
        return effects

    def end(self, now: float, key: bytes, reason: str, code: int = END_REJECTED) -> list[Effect]:
        """End one session, because its node was removed or is no longer trusted."""
        inbound = self.sessions.get(int.from_bytes(key, "big"))
        if inbound is None:
            return []
        end_frame = [inbound.session.make_end_frame(now, code)] if inbound.connection is not None else []
        return [*end_frame, self._fail_session(inbound, reason)]

    def stop(self, now: float) -> list[Effect]:
        """End all sessions for shutdown."""
        attached = [inbound.session for inbound in self.sessions.values() if inbound.connection is not None]
        self.sessions.clear()
        self._connections.clear()
        self._ack_deadlines.clear()
        self._next_check_at = math.inf
        return [session.make_end_frame(now, END_SHUTDOWN) for session in attached]

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        by_connection = {other.connection: other for other in self.sessions.values() if other.connection is not None}
        assert by_connection == self._connections, "1"
        for number, inbound in self.sessions.items():
            assert inbound.session.attached == (inbound.connection is not None), "2"
            assert inbound.session.number == number
            inbound.session.check_invariants()
        assert not self._ack_deadlines.keys() - self.sessions.keys()

    # --- opening and ending sessions ----------------------------------------------------------------------------

    def _handle_open(
        self, now: float, connection: bytes, type: int, number: int, attempt: int, ack: int, extra: int, public_key: str
    ) -> list[Effect]:
        """Accept or refuse an OPEN or a RESUME of the session `number`, and bind the session to this connection.

        `attempt` orders the dialer's connection attempts, so that a late one is ignored. In an OPEN, `extra` is the
        number of the dialer's previous session, which the new one replaces.
        """
        inbound = self.sessions.get(number)
        if inbound is not None and inbound.public_key != public_key:
            self.counters["sessions_wrong_key"] += 1
            return [self._make_refusal(connection, number, END_UNKNOWN_SESSION)]
        if inbound is not None and attempt <= inbound.attempt:
            self.counters["sessions_late"] += 1
            return []
        effects: list[Effect] = []
        previous = self.sessions.get(extra)
        if type == OPEN and extra != number and previous is not None and previous.public_key == public_key:
            effects.append(self._fail_session(previous, "the peer opened a new session"))
        if inbound is None:
            if type == RESUME:
                return [self._make_refusal(connection, number, END_UNKNOWN_SESSION)]
            if len(self.sessions) >= self._max_sessions:
                self.counters["sessions_full"] += 1
                return [*effects, self._make_refusal(connection, number, END_FULL)]
            key = number.to_bytes(8, "big")
            inbound = self.sessions[number] = InboundSession(
                Session(number, key, now, Counters()), key, public_key, self._make_token()
            )
            effects.append(Up(key))
        elif type == RESUME:
            inbound.session.counters.resumed += 1
        self._next_check_at = min(self._next_check_at, now + _CHECK_SECONDS)
        session = inbound.session
        # An OPEN starts from nothing, so it fits only a session in which nothing was received or acknowledged.
        is_consistent = session.attach(now, ack) and (type == RESUME or session.is_unused)
        self._bind(now, inbound, connection, attempt)
        if not is_consistent:
            end_frame = session.make_end_frame(now, END_MISMATCH)
            return [*effects, end_frame, self._fail_session(inbound, END_REASONS[END_MISMATCH])]
        session.is_paced = self._may_pace and attempt >= PACING_OFFER
        if session.is_paced:
            attempt -= PACING_OFFER
        return [
            *effects,
            session.make_opening_frame(now, ACCEPT, attempt, inbound.token),
            *session.resend_unacknowledged(now),
        ]

    def _bind(self, now: float, inbound: InboundSession, connection: bytes, attempt: int) -> None:
        other = self._connections.pop(connection, None)
        # A peer that opens a second session on a connection has abandoned the first.
        if other is not None and other is not inbound:
            self._detach(now, other)
        if inbound.connection is not None:
            self._connections.pop(inbound.connection, None)
        self._connections[connection] = inbound
        inbound.connection, inbound.attempt, inbound.session.route = connection, attempt, (connection,)

    def _detach(self, now: float, inbound: InboundSession) -> None:
        inbound.connection = None
        inbound.session.detach(now)
        self._next_check_at = min(self._next_check_at, now + PEER_TIMEOUT_SECONDS + CHECK_SLACK_SECONDS)
        self._ack_deadlines.pop(inbound.session.number, None)

    def _handle_end(self, inbound: InboundSession, code: int) -> list[Effect]:
        if code != END_IDLE:
            return [self._fail_session(inbound, END_REASONS.get(code, "it closed the connection"))]
        lost = inbound.session.unacknowledged
        self.counters["messages_lost"] += lost
        self._remove_session(inbound)
        return [Closed(inbound.key, lost)]

    def _fail_session(self, inbound: InboundSession, reason: str) -> Down:
        lost = inbound.session.unacknowledged
        self.counters["sessions_down"] += 1
        self.counters["messages_lost"] += lost
        self._remove_session(inbound)
        return Down(inbound.key, reason, reached=True, lost=lost)

    def _remove_session(self, inbound: InboundSession) -> None:
        session = inbound.session
        del self.sessions[session.number]
        if session.counters.malformed:
            count_malformed(self.counters, "session", session.counters.malformed)
        if session.counters.duplicates:
            self.counters["messages_repeated"] += session.counters.duplicates
        if inbound.connection is not None:
            del self._connections[inbound.connection]
        self._ack_deadlines.pop(session.number, None)

    @staticmethod
    def _make_refusal(connection: bytes, number: int, code: int) -> Transmit:
        return Transmit([connection, encode_frame(END, number, extra=code)])
