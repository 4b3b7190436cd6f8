"""The connecting side of a link session, as a state machine. Pure: no I/O.

The first connection tries each address once, in order of preference. A broken connection is retried with exponential
backoff and jitter until the session times out, or until every address refuses it. A session that was given up is never
resumed, so a message that was reported lost cannot arrive later.

After `ADDRESS_TIMEOUT_SECONDS` without a response the session moves to the next address, even if messages still arrive:
a path can fail in one direction. Preferred addresses are probed with a second connection every
`PROBE_INTERVAL_SECONDS`, so traffic never waits for an address that may be dead.

A peer is *busy* if it does not respond although the path to it is known to work. Another connection would not help, and
its handshake would add to the peer's load, so the dialer stays on the current one. The session's timeout still applies.
"""

import enum
import math
from collections.abc import Callable
from typing import Any, Protocol

import msgspec
from covey.bus.backoff import backoff
from covey.bus.counters import Counters
from covey.bus.messages import Kind

from .endpoints import LinkKey
from .session import (
    ACCEPT,
    END,
    END_IDLE,
    END_REASONS,
    END_REJECTED,
    END_TIMEOUT,
    IN_SESSION_TYPES,
    NUMBERED_TYPES,
    OPEN,
    PACING_OFFER,
    PEER_TIMEOUT_SECONDS,
    RESUME,
    Closed,
    Down,
    Effect,
    Session,
    Up,
)

CONNECT_TIMEOUT_SECONDS = 2.0
"""Seconds allowed from connecting until the peer accepts the session."""

BUSY_PEER_TIMEOUT_SECONDS = 6.0
"""Seconds from the first attempt of a round for which a busy peer may take to accept the session."""

FIRST_BACKOFF_SECONDS = 0.1
"""The first backoff in seconds. Jitter can double it."""

MAX_BACKOFF_SECONDS = 5.0
"""The longest backoff in seconds. Jitter can halve it."""

MAX_BUSY_BACKOFF_SECONDS = 1.0
"""The longest backoff while messages are waiting."""

BACKOFF_RESET_SECONDS = 30.0
"""Seconds without a failure after which the backoff is reset."""

ADDRESS_TIMEOUT_SECONDS = 2.5
"""Seconds without a response after which the session moves to the next address."""

ADDRESS_TIMEOUT_AFTER_SUSPICION_SECONDS = 1.0
"""Seconds of `ADDRESS_TIMEOUT_SECONDS` that remain when liveness stops vouching for the peer."""

PROBE_INTERVAL_SECONDS = 10.0
"""Seconds between probes of a preferred address. This limits how often a flapping address moves a link."""

IDLE_TIMEOUT_SECONDS = 60.0
"""Seconds without a message after which a link is closed."""

JOIN_IDLE_TIMEOUT_SECONDS = 10.0
"""The idle timeout of a link to a bare address. It leads to a join port, which allows few connections."""


class RandomSource(Protocol):
    """A source of random numbers, such as `random.Random`."""

    def random(self) -> float:
        """Return a number from 0 to 1."""

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of `k` random bits."""


class Connect(msgspec.Struct, frozen=True):
    """Open a connection to this address, and report the result to `handle_connected` or `handle_failure`."""

    address: str


class Disconnect(msgspec.Struct, frozen=True):
    """Close the connection and report nothing more about it. Queued messages may still leave."""


class OpenProbe(msgspec.Struct, frozen=True):
    """Open a second connection, to a preferred address, and report the result to `handle_probe_result`."""

    address: str


class AdoptProbe(msgspec.Struct, frozen=True):
    """Close the current connection, and use the probe's connection in its place."""


class CloseProbe(msgspec.Struct, frozen=True):
    """Close the probe's connection and report nothing more about it."""


DialerEffect = Effect | Connect | Disconnect | OpenProbe | AdoptProbe | CloseProbe


class State(enum.Enum):
    """The state of a dialer. The values appear in `bus.status`."""

    IDLE = "at rest"  # There is no connection, and none is needed.
    BACKING_OFF = "pausing"  # It will connect again after a delay.
    CONNECTING = "dialling"  # The connection is being established.
    OPENING = "opening"  # It is connected, and waiting for the peer to accept the session.
    UP = "up"


UP = State.UP  # Looking up an enum member costs as much as a function call.

_TRANSITIONS: dict[State, frozenset[State]] = {
    State.IDLE: frozenset({State.CONNECTING, State.BACKING_OFF}),
    State.BACKING_OFF: frozenset({State.CONNECTING, State.BACKING_OFF, State.IDLE}),
    State.CONNECTING: frozenset({State.OPENING, State.CONNECTING, State.BACKING_OFF, State.IDLE}),
    State.OPENING: frozenset({State.UP, State.CONNECTING, State.BACKING_OFF, State.IDLE}),
    State.UP: frozenset({State.OPENING, State.CONNECTING, State.BACKING_OFF, State.IDLE}),
}


class Dialer:
    """Maintains one session with the broker at `addresses`. `hello` returns each session's first message.

    Invariants: 1. a connection exists only in CONNECTING, OPENING and UP; 2. nothing is queued in IDLE; 3. the session
    is attached only in UP; 4. a probe exists only in UP.
    """

    def __init__(
        self, key: LinkKey, addresses: tuple[str, ...], random: RandomSource, hello: Callable[[], list[Any]]
    ) -> None:
        self.key = key
        self.addresses = addresses
        self.counters = Counters()
        self.state = State.IDLE
        self.session: Session | None = None
        self.last_used_at = 0.0
        self.idle_timeout = JOIN_IDLE_TIMEOUT_SECONDS if isinstance(key, str) else IDLE_TIMEOUT_SECONDS
        self._random = random
        self._hello = hello
        self._keep_open = False
        self._was_accepted = False  # If so, the peer may have received messages of this session.
        self._previous_session = 0
        self._attempt = 0
        self._current_index = 0  # The address that worked last.
        self._failed_addresses = 0  # Addresses that have failed in this round.
        self._state_deadline = 0.0  # The end of the backoff or of the connection attempt.
        self._round_started_at = 0.0  # When the first address of this round was dialled.
        self._earliest_retry = 0.0  # The end of the shorter backoff that applies while messages are waiting.
        self._backoff_count = 0
        self._refused_addresses = 0  # Addresses that have refused the connection in this round.
        self._reasons: list[str] = []
        self._address_timeout_base = 0.0  # The address timeout restarts after a stall or a slow period.
        self._probe_index = -1  # The preferred address that is being probed, or -1.
        self._probe_deadline = 0.0
        self._next_probe_at = 0.0
        self._established_at = 0.0
        self._silent_connections = 0  # Consecutive connections without any response.

    @property
    def address(self) -> str:
        """The address in use, or "" if the peer has none."""
        return (
            self.addresses[(self._current_index + self._failed_addresses) % len(self.addresses)]
            if self.addresses
            else ""
        )

    @property
    def up(self) -> bool:
        """Whether the session is open and connected."""
        return self.state is UP

    @property
    def wants_slow(self) -> bool:
        """Whether the session uses slow heartbeats while nothing is queued."""
        return self.session is not None and self.session.wants_slow

    @property
    def keeps_open(self) -> bool:
        """Whether the connection is kept open even when idle."""
        return self._keep_open

    @property
    def deadline(self) -> float | None:
        """When `handle_deadline` must be called next, if at all."""
        if self.state is State.IDLE:
            return None
        if self.state is State.UP:
            assert self.session is not None
            deadline = self.session.deadline
            if len(self.addresses) > 1:
                deadline = min(deadline, self._address_deadline(self.session))
            if self._probe_index >= 0:
                return min(deadline, self._probe_deadline)
            # Index 0 is the most preferred address, so a link that uses it has nothing to probe.
            return min(deadline, self._next_probe_at) if self._current_index else deadline
        if self.session and self._was_accepted:
            return min(self._state_deadline, self.session.deadline)
        return self._state_deadline

    # --- commands -----------------------------------------------------------------------------------------------

    def send(self, now: float, kind: Kind, frames: list[Any], service: str = "") -> list[DialerEffect]:
        """Send a message, dialling first when needed; raises Overloaded."""
        self.last_used_at = now
        session = self.session
        if session is not None:
            effects: list[Any] = session.send(now, kind, frames, service)
            if not self._was_accepted and self.state is State.BACKING_OFF:
                self._state_deadline = min(self._state_deadline, self._earliest_retry)
            return effects
        session = self._create_session(now)
        session.send(now, kind, frames, service)
        return self._connect_when_allowed(now)

    def set_keep_open(self, now: float, keep_open: bool) -> list[DialerEffect]:
        """Set whether to keep the link open, and reconnect it, while no message is waiting."""
        self._keep_open = keep_open
        self.last_used_at = now
        if keep_open and self.state is State.IDLE:
            return self._connect_when_allowed(now)
        if not keep_open and self.state is State.BACKING_OFF and self.session is None:
            self._transition(State.IDLE)
        return []

    def skip_backoff(self, now: float) -> list[DialerEffect]:
        """Skip the backoff, because the peer has connected to this node."""
        self._backoff_count, self._earliest_retry = 0, now
        if self.state is not State.BACKING_OFF:
            return []
        self._state_deadline = now
        return self.handle_deadline(now)

    def set_slow(self, now: float, slow: bool) -> list[DialerEffect]:
        """Set whether liveness vouches for the peer; see `Session.is_slow`."""
        if self.session is None or self.state is not State.UP or slow == self.session.wants_slow:
            return []
        if not slow:
            self._address_timeout_base = max(
                self._address_timeout_base, now - ADDRESS_TIMEOUT_SECONDS + ADDRESS_TIMEOUT_AFTER_SUSPICION_SECONDS
            )
        return [*self.session.set_slow(now, slow)]

    def set_addresses(self, now: float, addresses: tuple[str, ...]) -> list[DialerEffect]:
        """Change the addresses or their order. An open session follows without loss."""
        if addresses == self.addresses:
            return []
        effects: list[DialerEffect] = self._cancel_probe()
        if not addresses:
            effects += self.stop(now, reason="no network may carry this")
        current, self.addresses = self.address, addresses
        if current in addresses:
            self._current_index, self._failed_addresses = addresses.index(current), 0
            return effects + (self._start_probe(now, 0) if self.state is State.UP and self._current_index else [])
        self._current_index = self._failed_addresses = 0
        if self.state is State.UP and self.session:
            self.session.detach(now)
        elif self.state not in (State.CONNECTING, State.OPENING):
            return effects
        return [*effects, Disconnect(), *self._connect(now)]

    def close_if_idle(self, now: float, busy: bool) -> list[DialerEffect]:
        """Close an idle link gracefully. `busy` means that a reply is outstanding."""
        if self.state is not State.UP or busy or self._keep_open or now - self.last_used_at < self.idle_timeout:
            return []
        assert self.session is not None
        if self.session.unacknowledged:
            return []
        end_frame = self.session.make_end_frame(now, END_IDLE)
        close_probe = self._cancel_probe()
        self._clear_session()
        return [end_frame, *close_probe, Disconnect(), Closed(self.key)]

    def stop(self, now: float, code: int = END_REJECTED, reason: str = "") -> list[DialerEffect]:
        """End the session now. With a `reason`, report it as Down."""
        if self.state is State.IDLE:
            return []
        effects: list[DialerEffect] = self._cancel_probe()
        if self.state is State.UP and self.session:
            effects.append(self.session.make_end_frame(now, code))
        if self.state is not State.BACKING_OFF:
            effects.append(Disconnect())
        self._keep_open = False
        if reason:
            return [*effects, self._fail_session(now, reason)]
        self._clear_session()
        return effects

    # --- events -------------------------------------------------------------------------------------------------

    def handle_connected(self, now: float) -> list[DialerEffect]:
        """Open or resume the session on the new connection."""
        if self.state is not State.CONNECTING:
            return []
        session = self.session or self._create_session(now)
        self._transition(State.OPENING)
        self._attempt += 1
        if self._was_accepted:
            return [session.make_opening_frame(now, RESUME, self._attempt | PACING_OFFER)]
        return [session.make_opening_frame(now, OPEN, self._attempt | PACING_OFFER, self._previous_session)]

    def handle_failure(self, now: float, reason: str, refused: bool = False) -> list[DialerEffect]:
        """Handle a failed connection. `refused` means that the host is up but nothing listens."""
        if self.state in (State.IDLE, State.BACKING_OFF):
            return []
        self._reasons.append(f"{self.address}: {reason}")
        if self.state is State.UP:
            assert self.session is not None
            self.session.detach(now)
            return [*self._cancel_probe(), Disconnect(), *self._back_off(now)]
        self._refused_addresses += refused
        self._failed_addresses += 1
        if self._failed_addresses < len(self.addresses):
            return [Disconnect(), *self._connect(now)]
        # An accepted session is worth resuming, unless every address refuses: then the peer's process is gone.
        if self._was_accepted and self._refused_addresses < len(self.addresses):
            return [Disconnect(), *self._back_off(now)]
        return [Disconnect(), self._fail_session(now, "; ".join(self._reasons[-len(self.addresses) :]))]

    def handle_probe_result(self, now: float, succeeded: bool) -> list[DialerEffect]:
        """Handle the success or failure of a probe."""
        if self._probe_index < 0 or self.session is None:
            return []
        if not succeeded:
            next_index = self._probe_index + 1
            return [*self._cancel_probe(), *self._start_probe(now, next_index)]
        self._current_index, self._probe_index = self._probe_index, -1
        self.session.detach(now)
        self._transition(State.OPENING)
        self._state_deadline = now + CONNECT_TIMEOUT_SECONDS
        self._attempt += 1
        return [AdoptProbe(), self.session.make_opening_frame(now, RESUME, self._attempt | PACING_OFFER)]

    def handle_frame(
        self, now: float, type: int, number: int, sequence: int, ack: int, extra: int, frames: list[Any]
    ) -> list[DialerEffect]:
        """Handle a session frame. `frames` has those that follow a numbered one."""
        session = self.session
        if session is None or number != session.number:
            self.counters.malformed += 1
            return []
        if self.state is UP and type in IN_SESSION_TYPES:
            effects: list[Any] = session.handle_frame(now, type, sequence, ack, extra, frames)
            if type in NUMBERED_TYPES:
                self.last_used_at = now
            return effects
        if type == END:
            return [
                *self._cancel_probe(),
                Disconnect(),
                self._fail_session(now, END_REASONS.get(extra, "it closed the connection")),
            ]
        # An ACCEPT repeats the number of the attempt that it answers, which rules out one for an earlier attempt.
        if type == ACCEPT and self.state is State.OPENING and sequence & ~PACING_OFFER == self._attempt:
            session.is_paced = sequence == self._attempt
            session.token = extra
            return self._handle_accept(now, session, ack)
        self.counters.malformed += 1
        return []

    def record_progress(self, now: float) -> None:
        """Count the progress of a large transfer as a response, since it delays the real ones."""
        if self.session and self._was_accepted:
            self.session.last_heard_at = now

    def handle_deadline(self, now: float, path_works: Callable[[], bool] = lambda: False) -> list[DialerEffect]:
        """Handle the deadline. `path_works` returns whether the current connection is known to reach the peer."""
        deadline = self.deadline
        if deadline is None or now < deadline:
            return []
        session = self.session
        if session and self._was_accepted:
            # A call this late means that this process was not running, so the silence is not the peer's fault.
            if now - deadline > PEER_TIMEOUT_SECONDS / 5:
                session.extend_after_stall(now)
                self._address_timeout_base = now
            if session.has_timed_out(now):
                return self._handle_timeout(now, session)
        if self.state is State.UP:
            assert session is not None
            if len(self.addresses) > 1 and now >= self._address_deadline(session):
                if not path_works():
                    return self._switch_address(now, session)
                self._address_timeout_base = now
            return [*session.handle_deadline(now), *self._advance_probe(now)]
        if now < self._state_deadline:
            return []
        if self.state is State.BACKING_OFF:
            return self._connect(now)
        busy_deadline = self._round_started_at + BUSY_PEER_TIMEOUT_SECONDS
        if now < busy_deadline and path_works():
            self._state_deadline = busy_deadline
            return []
        waited = BUSY_PEER_TIMEOUT_SECONDS if self._state_deadline == busy_deadline else CONNECT_TIMEOUT_SECONDS
        return self.handle_failure(now, f"no response in {waited:g} s")

    def check_invariants(self) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        assert self.session is not None or self.state in (State.IDLE, State.BACKING_OFF, State.CONNECTING), "1"
        assert self.session is None or self.state is not State.IDLE, "2"
        if self.session:
            assert self.session.attached == (self.state is State.UP), "3"
            self.session.check_invariants()
        assert self._probe_index < 0 or self.state is State.UP, "4"

    # --- state changes ------------------------------------------------------------------------------------------

    def _transition(self, state: State) -> None:
        assert state in _TRANSITIONS[self.state], (
            f"{self.key}: from {self.state.value} to {state.value}; {self._reasons}"
        )
        self.state = state

    def _create_session(self, now: float) -> Session:
        # The id is made odd so that it is never 0, which in an OPEN means that there was no previous session.
        self.session = Session(self._random.getrandbits(64) | 1, self.key, now, self.counters)
        self._was_accepted = False
        self._attempt = 0
        self.session.send(now, Kind.CONTROL, self._hello())
        return self.session

    def _connect_when_allowed(self, now: float) -> list[DialerEffect]:
        if self.state is State.BACKING_OFF:
            self._state_deadline = min(self._state_deadline, self._earliest_retry)
            return []
        if self.state is not State.IDLE:
            return []
        self._failed_addresses = 0
        if now >= self._earliest_retry:
            return self._connect(now)
        self._transition(State.BACKING_OFF)
        self._state_deadline = self._earliest_retry
        return []

    def _connect(self, now: float) -> list[DialerEffect]:
        if self.state is State.BACKING_OFF:
            self._failed_addresses = 0
            self._refused_addresses = 0
        if not self._failed_addresses:
            self._round_started_at = now
        self._transition(State.CONNECTING)
        self._state_deadline = now + CONNECT_TIMEOUT_SECONDS
        return [Connect(self.address)]

    def _back_off(self, now: float) -> list[DialerEffect]:
        self._transition(State.BACKING_OFF)
        if now > self._earliest_retry + BACKOFF_RESET_SECONDS:
            self._backoff_count = 0
        self._state_deadline = now + backoff(FIRST_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS / 2, self._backoff_count) * (
            1.0 + self._random.random()
        )
        self._earliest_retry = now + backoff(
            FIRST_BACKOFF_SECONDS, MAX_BUSY_BACKOFF_SECONDS / 2, self._backoff_count
        ) * (1.0 + self._random.random())
        self._backoff_count += 1
        return []

    def _handle_accept(self, now: float, session: Session, ack: int) -> list[DialerEffect]:
        """On the peer's ACCEPT, bring the link up and resend what it lacks. Fail the session if `ack` does not fit."""
        if not session.attach(now, ack):
            return [
                session.make_end_frame(now, END_REJECTED),
                Disconnect(),
                self._fail_session(now, "session state mismatch"),
            ]
        is_new = not self._was_accepted
        self._was_accepted = True
        self._previous_session = session.number
        self._transition(State.UP)
        self._current_index = (self._current_index + self._failed_addresses) % len(self.addresses)
        self._failed_addresses = self._backoff_count = 0
        self._refused_addresses = 0
        self._established_at = now
        self._next_probe_at = now + PROBE_INTERVAL_SECONDS
        self._reasons.clear()
        # Resuming does not count as use, or reconnections would keep an idle link open.
        self.last_used_at = max(self.last_used_at, now if is_new else 0.0)
        if not is_new:
            self.counters.resumed += 1
        return [*session.resend_unacknowledged(now), *([Up(self.key)] if is_new else [])]

    # --- address selection -------- -----------------------------------------------------------------------------

    def _address_deadline(self, session: Session) -> float:
        if self._silent_connections >= len(self.addresses) and session.last_heard_at <= self._established_at:
            # All addresses were silent. A large message on a slow link may be the cause, and another switch would
            # restart it.
            return math.inf
        return max(session.timeout_start, self._address_timeout_base) + ADDRESS_TIMEOUT_SECONDS

    def _switch_address(self, now: float, session: Session) -> list[DialerEffect]:
        """Move an unresponsive session to the next address."""
        self._reasons.append(f"{self.address}: no response for {ADDRESS_TIMEOUT_SECONDS:g} s")
        self._silent_connections = 1 if session.last_heard_at > self._established_at else self._silent_connections + 1
        effects = self._cancel_probe()
        session.detach(now)
        self._current_index = (self._current_index + 1) % len(self.addresses)
        self._refused_addresses = 0
        return [*effects, Disconnect(), *self._connect(now)]

    def _advance_probe(self, now: float) -> list[DialerEffect]:
        if self._probe_index >= 0:
            return self.handle_probe_result(now, False) if now >= self._probe_deadline else []
        return self._start_probe(now, 0) if self._current_index and now >= self._next_probe_at else []

    def _start_probe(self, now: float, index: int) -> list[DialerEffect]:
        """Probe an address if it is preferred to the current one; otherwise schedule the next round of probes."""
        if index >= self._current_index:
            self._next_probe_at = now + PROBE_INTERVAL_SECONDS
            return []
        self._probe_index = index
        self._probe_deadline = now + CONNECT_TIMEOUT_SECONDS
        return [OpenProbe(self.addresses[index])]

    def _cancel_probe(self) -> list[DialerEffect]:
        if self._probe_index < 0:
            return []
        self._probe_index = -1
        return [CloseProbe()]

    def _handle_timeout(self, now: float, session: Session) -> list[DialerEffect]:
        if self.state is State.UP:
            reason = f"{self.address}: no response for {session.silence_seconds(now):.0f} s"
            return [
                session.make_end_frame(now, END_TIMEOUT),
                *self._cancel_probe(),
                Disconnect(),
                self._fail_session(now, reason),
            ]
        first_reason = self._reasons[0] if self._reasons else "broken"
        reason = f"{first_reason}, and no reconnection for {session.silence_seconds(now):.0f} s"
        disconnect = [Disconnect()] if self.state is not State.BACKING_OFF else []
        return [*disconnect, self._fail_session(now, reason)]

    def _fail_session(self, now: float, reason: str) -> Down:
        """End the session, and schedule a new connection if the link is to be kept open."""
        session, reached, keep_open = self.session, self._was_accepted, self._keep_open
        lost = session.unacknowledged if session else 0
        self.counters.downs += reached
        self.counters.lost += lost
        self.counters.last_reason = reason
        self._clear_session()
        self._back_off(now)  # This also delays the next connection on demand.
        if not keep_open:
            self._transition(State.IDLE)
        if session is None:
            return Down(self.key, reason, reached)
        return Down(self.key, reason, reached, lost, session.unacknowledged_envelopes(), session.unsent_envelopes())

    def _clear_session(self) -> None:
        self.session = None
        self._was_accepted = False
        self._failed_addresses = 0
        self._refused_addresses = 0
        self._reasons = []
        self._transition(State.IDLE)
