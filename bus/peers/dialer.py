"""The connecting side of a link session, as a state machine. Pure: no I/O.

The first connection tries each address once, in order of preference. A broken connection is retried with exponential
backoff and jitter until the session times out, or until every address refuses it. A session that was given up is never
resumed, so a message that was reported lost cannot arrive later.

After `ADDRESS_TIMEOUT_SECONDS` without a response the session moves to the next address, even if messages still arrive:
a path can fail in one direction. Preferred addresses are probed with a second connection every
`PROBE_INTERVAL_SECONDS`, so traffic never waits for an address that may be dead.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from ..backoff import backoff
from ..messages import Kind
from .endpoints import LinkKey
from .session import (
    ACCEPT,
    CUT,
    END,
    IDLE,
    OPEN,
    PEER_TIMEOUT_SECONDS,
    REASONS,
    RESUME,
    SAID,
    SILENT_END,
    Closed,
    Counters,
    Deliver,
    Down,
    Effect,
    Session,
    Up,
)

DIAL_LIMIT = 2.0
"""Seconds allowed from connecting until the peer accepts the session."""

PAUSE = 0.1
"""The first backoff in seconds. Jitter can double it."""

LONGEST_PAUSE = 5.0
"""The longest backoff in seconds. Jitter can halve it."""

LONGEST_ASKED = 1.0
"""The longest backoff while messages are waiting."""

FORGOTTEN = 30.0
"""Seconds without a failure after which the backoff is reset."""

FALTER = 2.5
"""Seconds without a response after which the session moves to the next address."""

ANSWER = 1.0
"""Seconds of `FALTER` that remain when liveness stops vouching for the peer."""

PROBE_INTERVAL_SECONDS = 10.0
"""Seconds between probes of a preferred address. This limits how often a flapping address moves a link."""

IDLE_LIMIT = 60.0
"""Seconds without a message after which a link is closed."""

VISIT_LIMIT = 10.0
"""The same for a link to a bare address: it leads to a join port, which allows few connections."""


class RandomSource(Protocol):
    """A source of random numbers, such as `random.Random`."""

    def random(self) -> float:
        """Return a number from 0 to 1."""

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of `k` random bits."""


class Connect(msgspec.Struct, frozen=True):
    """Open a connection to this address; answer with `connected` or `failed`."""

    address: str


class HangUp(msgspec.Struct, frozen=True):
    """Close the connection and report nothing more about it. Queued messages may still leave."""


class Try(msgspec.Struct, frozen=True):
    """Open a second connection, to this address; answer with `tried`."""

    address: str


class Adopt(msgspec.Struct, frozen=True):
    """The second connection takes the place of the first, which is closed."""


class Drop(msgspec.Struct, frozen=True):
    """Close the second connection and report nothing more about it."""


Act = Effect | Connect | HangUp | Try | Adopt | Drop


class State(enum.Enum):
    """The state of a dialer."""

    AT_REST = "at rest"  # no connection, and none is wanted
    PAUSING = "pausing"  # dials again later
    DIALLING = "dialling"  # the connection is being made
    OPENING = "opening"  # it stands; the peer has not answered yet
    UP = "up"


_NEXT: dict[State, frozenset[State]] = {
    State.AT_REST: frozenset({State.DIALLING, State.PAUSING}),
    State.PAUSING: frozenset({State.DIALLING, State.PAUSING, State.AT_REST}),
    State.DIALLING: frozenset({State.OPENING, State.DIALLING, State.PAUSING, State.AT_REST}),
    State.OPENING: frozenset({State.UP, State.DIALLING, State.PAUSING, State.AT_REST}),
    State.UP: frozenset({State.OPENING, State.DIALLING, State.PAUSING, State.AT_REST}),
}


class Dialer:
    """Maintains one session with the broker at `addresses`. `hello` returns each session's first message.

    Invariants: 1. a connection exists only in DIALLING, OPENING and UP; 2. nothing is queued in AT_REST; 3. the session
    is attached only in UP; 4. a second connection exists only in UP.
    """

    def __init__(
        self, key: LinkKey, addresses: tuple[str, ...], chance: RandomSource, hello: Callable[[], list[Any]]
    ) -> None:
        self.key = key
        self.addresses = addresses
        self.counters = Counters()
        self.state = State.AT_REST
        self.session: Session | None = None
        self.used = 0.0
        self.idle_limit = VISIT_LIMIT if isinstance(key, str) else IDLE_LIMIT
        self._chance = chance
        self._hello = hello
        self._kept = False
        self._accepted = False  # this session was accepted once, so the peer may have heard from it
        self._former = 0
        self._attempt = 0
        self._first = 0  # the address that worked last
        self._tried = 0
        self._until = 0.0  # when the state's time is over
        self._not_before = 0.0
        self._pauses = 0
        self._refused = 0  # addresses of this round that did
        self._reasons: list[str] = []
        self._excused = 0.0  # when this side had stood still, or had been calm
        self._trial = -1  # the better address that a second connection goes to
        self._trial_until = 0.0
        self._better_at = 0.0
        self._stood_at = 0.0  # when the connection came to stand
        self._vain = 0  # connections in a row on which nothing was answered

    @property
    def address(self) -> str:
        """The address in use, or "" if the peer has none."""
        return self.addresses[(self._first + self._tried) % len(self.addresses)] if self.addresses else ""

    @property
    def up(self) -> bool:
        """The peer answers."""
        return self.state is State.UP

    @property
    def hushed(self) -> bool:
        """Whether the session uses slow heartbeats while nothing is queued."""
        return self.session is not None and self.session.hushed

    @property
    def kept(self) -> bool:
        """Whether the connection is kept open even when idle."""
        return self._kept

    @property
    def deadline(self) -> float | None:
        """When `due` must be called next, if at all."""
        if self.state is State.AT_REST:
            return None
        if self.state is State.UP:
            assert self.session is not None
            at = self.session.deadline
            if len(self.addresses) > 1:
                at = min(at, self._falters_at(self.session))
            if self._trial >= 0:
                return min(at, self._trial_until)
            return min(at, self._better_at) if self._first else at
        if self.session and self._accepted:
            return min(self._until, self.session.deadline)
        return self._until

    # --- what the broker wants ----------------------------------------------------------------------------------

    def send(self, now: float, kind: Kind, frames: list[Any], service: str = "") -> list[Act]:
        """Send a message, dialling first when needed; raises Overloaded."""
        self.used = now
        session = self.session
        if session is not None:
            sent: list[Any] = session.send(now, kind, frames, service)
            if self.state is State.PAUSING and not self._accepted:
                self._until = min(self._until, self._not_before)
            return sent
        session = self._begin(now)
        session.send(now, kind, frames, service)
        return self._go(now)

    def keep(self, now: float, wanted: bool) -> list[Act]:
        """Set whether to keep the link open, and reconnect it, while no message is waiting."""
        self._kept = wanted
        self.used = now
        if wanted and self.state is State.AT_REST:
            return self._go(now)
        if not wanted and self.state is State.PAUSING and self.session is None:
            self._to(State.AT_REST)
        return []

    def there(self, now: float) -> list[Act]:
        """Skip the backoff, because the peer has connected to this node."""
        self._pauses, self._not_before = 0, now
        if self.state is not State.PAUSING:
            return []
        self._until = now
        return self.due(now)

    def hush(self, now: float, wanted: bool) -> list[Act]:
        """Set whether liveness vouches for the peer; see `Session.calm`."""
        if self.session is None or self.state is not State.UP or wanted == self.session.hushed:
            return []
        if not wanted:
            self._excused = max(self._excused, now - FALTER + ANSWER)
        return [*self.session.hush(now, wanted)]

    def move(self, now: float, addresses: tuple[str, ...]) -> list[Act]:
        """Change the addresses or their order. An open session follows without loss."""
        if addresses == self.addresses:
            return []
        effects: list[Act] = self._drop()
        if not addresses:
            effects += self.stop(now, reason="no network may carry this")
        current, self.addresses = self.address, addresses
        if current in addresses:
            self._first, self._tried = addresses.index(current), 0
            return effects + (self._try(now, 0) if self.state is State.UP and self._first else [])
        self._first = self._tried = 0
        if self.state is State.UP and self.session:
            self.session.detach(now)
        elif self.state not in (State.DIALLING, State.OPENING):
            return effects
        return [*effects, HangUp(), *self._dial(now)]

    def rest_if_idle(self, now: float, busy: bool) -> list[Act]:
        """Close an idle link gracefully. `busy` means that a reply is outstanding."""
        if self.state is not State.UP or busy or self._kept or now - self.used < self.idle_limit:
            return []
        assert self.session is not None
        if self.session.waiting:
            return []
        goodbye = self.session.ending(now, IDLE)
        trial = self._drop()
        self._forget()
        return [goodbye, *trial, HangUp(), Closed(self.key)]

    def stop(self, now: float, code: int = CUT, reason: str = "") -> list[Act]:
        """End the session now. With a `reason`, report it as Down."""
        if self.state is State.AT_REST:
            return []
        effects: list[Act] = self._drop()
        if self.state is State.UP and self.session:
            effects.append(self.session.ending(now, code))
        if self.state is not State.PAUSING:
            effects.append(HangUp())
        self._kept = False
        if reason:
            return [*effects, self._down(now, reason)]
        self._forget()
        return effects

    # --- what happened ------------------------------------------------------------------------------------------

    def connected(self, now: float) -> list[Act]:
        """Open or resume the session on the new connection."""
        if self.state is not State.DIALLING:
            return []
        session = self.session or self._begin(now)
        self._to(State.OPENING)
        self._attempt += 1
        if self._accepted:
            return [session.opening(now, RESUME, self._attempt)]
        return [session.opening(now, OPEN, self._attempt, self._former)]

    def failed(self, now: float, reason: str, refused: bool = False) -> list[Act]:
        """Handle a failed connection. `refused` means that the host is up but nothing listens."""
        if self.state in (State.AT_REST, State.PAUSING):
            return []
        self._reasons.append(f"{self.address}: {reason}")
        if self.state is State.UP:
            assert self.session is not None
            self.session.detach(now)
            return [*self._drop(), HangUp(), *self._pause(now)]
        self._refused += refused
        self._tried += 1
        if self._tried < len(self.addresses):
            return [HangUp(), *self._dial(now)]
        if self._accepted and self._refused < len(self.addresses):
            return [HangUp(), *self._pause(now)]
        return [HangUp(), self._down(now, "; ".join(self._reasons[-len(self.addresses) :]))]

    def tried(self, now: float, stands: bool) -> list[Act]:
        """Handle the success or failure of the second connection."""
        if self._trial < 0 or self.session is None:
            return []
        if not stands:
            after = self._trial + 1
            return [*self._drop(), *self._try(now, after)]
        self._first, self._trial = self._trial, -1
        self.session.detach(now)
        self._to(State.OPENING)
        self._until = now + DIAL_LIMIT
        self._attempt += 1
        return [Adopt(), self.session.opening(now, RESUME, self._attempt)]

    def heard(
        self, now: float, type: int, number: int, sequence: int, ack: int, extra: int, frames: list[Any]
    ) -> list[Act]:
        """Handle a session frame. `frames` has the header and body of a DATA message."""
        session = self.session
        if session is None or number != session.number:
            self.counters.malformed += 1
            return []
        if self.state is State.UP and type in SAID:
            effects: list[Any] = session.heard(now, type, sequence, ack, extra, frames)
            if effects and isinstance(effects[0], Deliver):
                self.used = now
            return effects
        if type == END:
            return [*self._drop(), HangUp(), self._down(now, REASONS.get(extra, "it closed the connection"))]
        if type == ACCEPT and self.state is State.OPENING and sequence == self._attempt:
            session.token = extra
            return self._accept(now, session, ack)
        self.counters.malformed += 1
        return []

    def moves(self, now: float) -> None:
        """Count the progress of a large transfer as a response, since it delays the real ones."""
        if self.session and self._accepted:
            self.session.heard_at = now

    def due(self, now: float) -> list[Act]:
        """Handle the deadline."""
        deadline = self.deadline
        if deadline is None or now < deadline:
            return []
        session = self.session
        if session and self._accepted:
            if now - deadline > PEER_TIMEOUT_SECONDS / 5:
                session.excuse(now)
                self._excused = now
            if session.silent(now):
                return self._silence(now, session)
        if self.state is State.UP:
            assert session is not None
            if len(self.addresses) > 1 and now >= self._falters_at(session):
                return self._falter(now, session)
            return [*session.due(now), *self._look_for_better(now)]
        if now < self._until:
            return []
        if self.state is State.PAUSING:
            return self._dial(now)
        return self.failed(now, f"no response in {DIAL_LIMIT:g} s")

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        assert self.session is not None or self.state in (State.AT_REST, State.PAUSING, State.DIALLING), "1"
        assert self.session is None or self.state is not State.AT_REST, "2"
        if self.session:
            assert self.session.attached == (self.state is State.UP), "3"
            self.session.check_invariants()
        assert self._trial < 0 or self.state is State.UP, "4"

    # --- inside -------------------------------------------------------------------------------------------------

    def _to(self, state: State) -> None:
        assert state in _NEXT[self.state], f"{self.key}: from {self.state.value} to {state.value}; {self._reasons}"
        self.state = state

    def _begin(self, now: float) -> Session:
        self.session = Session(self._chance.getrandbits(64) | 1, self.key, now, self.counters)
        self._accepted = False
        self._attempt = 0
        self.session.send(now, Kind.CONTROL, self._hello())
        return self.session

    def _go(self, now: float) -> list[Act]:
        if self.state is State.PAUSING:
            self._until = min(self._until, self._not_before)
            return []
        if self.state is not State.AT_REST:
            return []
        self._tried = 0
        if now >= self._not_before:
            return self._dial(now)
        self._to(State.PAUSING)
        self._until = self._not_before
        return []

    def _dial(self, now: float) -> list[Act]:
        if self.state is State.PAUSING:
            self._tried = 0
            self._refused = 0
        self._to(State.DIALLING)
        self._until = now + DIAL_LIMIT
        return [Connect(self.address)]

    def _pause(self, now: float) -> list[Act]:
        self._to(State.PAUSING)
        if now > self._not_before + FORGOTTEN:
            self._pauses = 0
        self._until = now + backoff(PAUSE, LONGEST_PAUSE / 2, self._pauses) * (1.0 + self._chance.random())
        self._not_before = now + backoff(PAUSE, LONGEST_ASKED / 2, self._pauses) * (1.0 + self._chance.random())
        self._pauses += 1
        return []

    def _accept(self, now: float, session: Session, ack: int) -> list[Act]:
        if not session.attach(now, ack):
            return [session.ending(now, CUT), HangUp(), self._down(now, "session state mismatch")]
        fresh = not self._accepted
        self._accepted = True
        self._former = session.number
        self._to(State.UP)
        self._first = (self._first + self._tried) % len(self.addresses)
        self._tried = self._pauses = 0
        self._refused = 0
        self._stood_at = now
        self._better_at = now + PROBE_INTERVAL_SECONDS
        self._reasons.clear()
        self.used = max(self.used, now if fresh else 0.0)
        if not fresh:
            self.counters.resumed += 1
        return [*session.rest(now), *([Up(self.key)] if fresh else [])]

    # --- better and worse addresses -----------------------------------------------------------------------------

    def _falters_at(self, session: Session) -> float:
        if self._vain >= len(self.addresses) and session.heard_at <= self._stood_at:
            return math.inf  # no address is better: a large message on a slow line needs longer, and would begin anew
        return max(session.silent_since, self._excused) + FALTER

    def _falter(self, now: float, session: Session) -> list[Act]:
        """Move an unresponsive session to the next address."""
        self._reasons.append(f"{self.address}: no response for {FALTER:g} s")
        self._vain = 1 if session.heard_at > self._stood_at else self._vain + 1
        effects = self._drop()
        session.detach(now)
        self._first = (self._first + 1) % len(self.addresses)
        self._refused = 0
        return [*effects, HangUp(), *self._dial(now)]

    def _look_for_better(self, now: float) -> list[Act]:
        if self._trial >= 0:
            return self.tried(now, False) if now >= self._trial_until else []
        return self._try(now, 0) if self._first and now >= self._better_at else []

    def _try(self, now: float, which: int) -> list[Act]:
        """Try an address by a second connection, if it is better than the one in use; else pause."""
        if which >= self._first:
            self._better_at = now + PROBE_INTERVAL_SECONDS
            return []
        self._trial = which
        self._trial_until = now + DIAL_LIMIT
        return [Try(self.addresses[which])]

    def _drop(self) -> list[Act]:
        if self._trial < 0:
            return []
        self._trial = -1
        return [Drop()]

    def _silence(self, now: float, session: Session) -> list[Act]:
        if self.state is State.UP:
            reason = f"{self.address}: no response for {session.unheard(now):.0f} s"
            return [session.ending(now, SILENT_END), *self._drop(), HangUp(), self._down(now, reason)]
        why = self._reasons[0] if self._reasons else "broken"
        reason = f"{why}, and no reconnection for {session.unheard(now):.0f} s"
        hang_up = [HangUp()] if self.state is not State.PAUSING else []
        return [*hang_up, self._down(now, reason)]

    def _down(self, now: float, reason: str) -> Down:
        """End the session, dial again if the connection is to be kept."""
        session, reached, kept = self.session, self._accepted, self._kept
        lost = session.waiting if session else 0
        self.counters.downs += reached
        self.counters.lost += lost
        self.counters.last_reason = reason
        self._forget()
        self._pause_after(now, kept)
        return Down(self.key, reason, reached, lost)

    def _forget(self) -> None:
        self.session = None
        self._accepted = False
        self._tried = 0
        self._refused = 0
        self._reasons = []
        self._to(State.AT_REST)

    def _pause_after(self, now: float, kept: bool) -> None:
        self._pause(now)
        if not kept:
            self._to(State.AT_REST)
