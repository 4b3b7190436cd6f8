"""The accepting side of link sessions, as a state machine. Pure: no I/O.

A session is identified by 64 random bits that the dialer chose, and belongs to the key that opened it. It survives a
broken connection until it times out. Messages from an earlier connection are dropped, because the dialer resends them.
Ended sessions are forgotten: a dialer sends data only after ACCEPT, so reopening an id cannot repeat a message.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from typing import Any

from ...errors import Malformed, Unreachable
from ..messages import Kind
from .endpoints import count_malformed
from .session import (
    ACCEPT,
    CUT,
    DATA,
    END,
    FULL,
    HEARTBEAT,
    IDLE,
    LEAVING,
    MISMATCH,
    OPEN,
    PEER_TIMEOUT_SECONDS,
    PING,
    REASONS,
    RESUME,
    SAID,
    SILENT_END,
    UNKNOWN,
    Closed,
    Counters,
    Down,
    Effect,
    Session,
    Transmit,
    Up,
    frame,
    parse,
)

MOST = 20_000
"""Concurrent sessions: twice the largest cluster. Each takes about a kilobyte."""

LOOK = 0.25
"""Seconds by which a heartbeat may be late, so that sessions share one timer and the dialer's heartbeat comes first."""


QUIET = 0.5
"""Seconds without a message after which the connection is checked for a large transfer."""


class Accepted:
    """An inbound session and its current connection, if any."""

    __slots__ = ("attempt", "connection", "key", "session", "token", "user")

    def __init__(self, session: Session, key: bytes, user: str, token: int) -> None:
        self.session = session
        self.key = key
        self.user = user
        self.token = token
        self.connection: bytes | None = None
        self.attempt = 0


class Acceptor:
    """All inbound sessions, at most `most`, keyed by their id as 8 bytes.

    `tokens` gives each session a number that its messages must carry, which prevents replays in open mode. Invariants:
    1. each session is on at most one connection; 2. an attached session has a connection.
    """

    def __init__(
        self, counters: Counter[str] | None = None, most: int = 0, tokens: Callable[[], int] = lambda: 0
    ) -> None:
        self.sessions: dict[int, Accepted] = {}
        self.counters: Counter[str] = Counter() if counters is None else counters
        self._most = most or MOST
        self._connections: dict[bytes, Accepted] = {}
        self._owing: dict[int, float] = {}  # sessions that owe a confirmation, and until when, the first one first
        self._look_at = math.inf
        self._tokens = tokens

    @property
    def deadline(self) -> float | None:
        """When `due` must be called next, if at all."""
        at = self._look_at
        if self._owing:
            at = min(at, next(iter(self._owing.values())))
        return None if at == math.inf else at

    def send(self, now: float, key: bytes, kind: Kind, frames: list[Any], service: str = "") -> list[Effect]:
        """Send to the broker of this session; raises Overloaded, and Unreachable when the session is over."""
        accepted = self.sessions.get(int.from_bytes(key, "big"))
        if accepted is None:
            raise Unreachable("the other node's broker disconnected", "it reconnects on its next request")
        effects = accepted.session.send(now, kind, frames, service)
        self._look_at = min(self._look_at, now + HEARTBEAT + LOOK)
        if accepted.session.ack_by is None:
            self._owing.pop(accepted.session.number, None)
        return effects

    def heard(self, now: float, connection: bytes, frames: list[Any], user: str = "") -> list[Effect]:
        """Handle a message: the session frame, then header and body if it has them."""
        try:
            type, number, sequence, ack, extra = parse(frames[0], len(frames))
        except Malformed:
            count_malformed(self.counters, "session")
            return []
        accepted = self._connections.get(connection)
        if accepted is not None and accepted.user != user:
            self.counters["sessions_wrong_key"] += 1
            return []
        if accepted is not None and accepted.session.number == number and type in SAID:
            session = accepted.session
            if type == DATA and extra != accepted.token:
                count_malformed(self.counters, "replayed")
                return []
            effects = session.heard(now, type, sequence, ack, extra, frames[1:])
            if type == PING:  # it may have been calm until now
                self._look_at = min(self._look_at, now + HEARTBEAT + LOOK)
            if session.ack_by is None:
                self._owing.pop(number, None)
            elif number not in self._owing:
                self._owing[number] = session.ack_by
            return effects
        if type in (OPEN, RESUME):
            return self._opened(now, connection, type, number, sequence, ack, extra, user)
        if accepted is not None and accepted.session.number == number and type == END:
            return self._ended(accepted, extra)
        if number in self.sessions or type == END:
            self.counters["sessions_late"] += 1
            return []
        self.counters["sessions_unknown"] += 1
        return [self._refuse(connection, number, UNKNOWN)]

    def knows(self, connection: bytes) -> bool:
        """Whether a session is on this connection."""
        return connection in self._connections

    def unroutable(self, now: float, connection: bytes) -> None:
        """Record that a connection has closed. Its session waits for the next one."""
        accepted = self._connections.pop(connection, None)
        if accepted is not None:
            self._detach(now, accepted)

    def quiet(self, now: float) -> list[bytes]:
        """Return the connections without a message for `QUIET` seconds."""
        since = now - QUIET
        return [name for name, accepted in self._connections.items() if accepted.session.heard_at < since]

    def moves(self, now: float, connection: bytes) -> None:
        """Count the progress of a large transfer as a heartbeat."""
        self._connections[connection].session.heard_at = now

    def due(self, now: float) -> list[Effect]:
        """Send due acknowledgements and heartbeats, and end sessions that timed out."""
        effects: list[Effect] = []
        for number, by in list(self._owing.items()):
            if by > now:
                break
            del self._owing[number]
            session = self.sessions[number].session
            effects += session.due(now)
            if session.ack_by is not None:
                self._owing[number] = session.ack_by
        if now < self._look_at:
            return effects
        stood_still = now - self._look_at > PEER_TIMEOUT_SECONDS / 5
        for accepted in list(self.sessions.values()):
            session = accepted.session
            if stood_still:
                session.excuse(now)
            if session.silent(now):
                if accepted.connection is not None:
                    effects.append(session.ending(now, SILENT_END))
                effects.append(self._down(accepted, f"no traffic for {session.unheard(now):.0f} s"))
            else:
                effects += session.due(now)
        self._look_at = LOOK + min((each.session.deadline for each in self.sessions.values()), default=math.inf)
        return effects

    def end(self, now: float, key: bytes, reason: str, code: int = CUT) -> list[Effect]:
        """End one session: its node is gone, or not trusted any more."""
        accepted = self.sessions.get(int.from_bytes(key, "big"))
        if accepted is None:
            return []
        goodbye = [accepted.session.ending(now, code)] if accepted.connection is not None else []
        return [*goodbye, self._down(accepted, reason)]

    def stop(self, now: float) -> list[Effect]:
        """End all sessions for shutdown."""
        attached = [each.session for each in self.sessions.values() if each.connection is not None]
        self.sessions.clear()
        self._connections.clear()
        self._owing.clear()
        self._look_at = math.inf
        return [session.ending(now, LEAVING) for session in attached]

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        bound = {each.connection: each for each in self.sessions.values() if each.connection is not None}
        assert bound == self._connections, "1"
        for number, accepted in self.sessions.items():
            assert accepted.session.attached == (accepted.connection is not None), "2"
            assert accepted.session.number == number
            accepted.session.check_invariants()
        assert not self._owing.keys() - self.sessions.keys()

    # --- inside -------------------------------------------------------------------------------------------------

    def _opened(
        self, now: float, connection: bytes, type: int, number: int, attempt: int, ack: int, extra: int, user: str
    ) -> list[Effect]:
        accepted = self.sessions.get(number)
        if accepted is not None and accepted.user != user:
            self.counters["sessions_wrong_key"] += 1
            return [self._refuse(connection, number, UNKNOWN)]
        if accepted is not None and attempt <= accepted.attempt:
            self.counters["sessions_late"] += 1
            return []
        effects: list[Effect] = []
        former = self.sessions.get(extra)
        if type == OPEN and extra != number and former is not None and former.user == user:
            effects.append(self._down(former, "the peer opened a new session"))
        if accepted is None:
            if type == RESUME:
                return [self._refuse(connection, number, UNKNOWN)]
            if len(self.sessions) >= self._most:
                self.counters["sessions_full"] += 1
                return [*effects, self._refuse(connection, number, FULL)]
            key = number.to_bytes(8, "big")
            accepted = self.sessions[number] = Accepted(
                Session(number, key, now, Counters()), key, user, self._tokens()
            )
            effects.append(Up(key))
        elif type == RESUME:
            accepted.session.counters.resumed += 1
        self._look_at = min(self._look_at, now + HEARTBEAT + LOOK)
        session = accepted.session
        fits = session.attach(now, ack) and (type == RESUME or session.untouched)
        self._bind(now, accepted, connection, attempt)
        if not fits:
            goodbye = session.ending(now, MISMATCH)
            return [*effects, goodbye, self._down(accepted, REASONS[MISMATCH])]
        return [*effects, session.opening(now, ACCEPT, attempt, accepted.token), *session.rest(now)]

    def _bind(self, now: float, accepted: Accepted, connection: bytes, attempt: int) -> None:
        other = self._connections.pop(connection, None)
        if other is not None and other is not accepted:  # who opens a second session on a connection gave up the first
            self._detach(now, other)
        if accepted.connection is not None:
            self._connections.pop(accepted.connection, None)
        self._connections[connection] = accepted
        accepted.connection, accepted.attempt, accepted.session.route = connection, attempt, (connection,)

    def _detach(self, now: float, accepted: Accepted) -> None:
        accepted.connection = None
        accepted.session.detach(now)
        self._look_at = min(self._look_at, now + PEER_TIMEOUT_SECONDS + LOOK)
        self._owing.pop(accepted.session.number, None)

    def _ended(self, accepted: Accepted, code: int) -> list[Effect]:
        if code != IDLE:
            return [self._down(accepted, REASONS.get(code, "it closed the connection"))]
        lost = accepted.session.waiting
        self.counters["messages_lost"] += lost
        self._drop(accepted)
        return [Closed(accepted.key, lost)]

    def _down(self, accepted: Accepted, reason: str) -> Down:
        lost = accepted.session.waiting
        self.counters["sessions_down"] += 1
        self.counters["messages_lost"] += lost
        self._drop(accepted)
        return Down(accepted.key, reason, reached=True, lost=lost)

    def _drop(self, accepted: Accepted) -> None:
        session = accepted.session
        del self.sessions[session.number]
        if session.counters.malformed:
            count_malformed(self.counters, "session", session.counters.malformed)
        if session.counters.duplicates:
            self.counters["messages_repeated"] += session.counters.duplicates
        if accepted.connection is not None:
            del self._connections[accepted.connection]
        self._owing.pop(session.number, None)

    @staticmethod
    def _refuse(connection: bytes, number: int, code: int) -> Transmit:
        return Transmit([connection, frame(END, number, extra=code)])
