"""Mutants of the sessions between brokers, each with the scenario and the invariant that catch it."""

from collections.abc import Callable
from typing import Any

import pytest
from covey.bus.peers import session
from covey.bus.peers.acceptor import Acceptor
from covey.bus.peers.dialer import Dialer
from covey.bus.peers.session import Deliver, Session, Transmit
from support.bus import links_scenarios as scenarios
from support.bus.links_world import run_random_faults
from support.mutation import assert_violates

Mutation = Callable[[pytest.MonkeyPatch], None]


def deliver_duplicates(patch: pytest.MonkeyPatch) -> None:
    data = Session._handle_data

    def mutant(self: Session, now: float, type: int, sequence: int, frames: list[Any]) -> Any:
        is_duplicate = sequence <= self._received
        return data(self, now, type, sequence, frames) + ([Deliver(self.key, frames)] if is_duplicate else [])

    patch.setattr(Session, "_handle_data", mutant)


def skip_gaps(patch: pytest.MonkeyPatch) -> None:
    data = Session._handle_data

    def mutant(self: Session, now: float, type: int, sequence: int, frames: list[Any]) -> Any:
        self._received = max(self._received, sequence - 1)
        return data(self, now, type, sequence, frames)

    patch.setattr(Session, "_handle_data", mutant)


def never_resend(patch: pytest.MonkeyPatch) -> None:
    def mutant(self: Session, now: float) -> Any:
        self._sent = self._queued
        return []

    patch.setattr(Session, "resend_unacknowledged", mutant)


def acknowledge_one_too_many(patch: pytest.MonkeyPatch) -> None:
    confirm = Session._handle_ack
    patch.setattr(Session, "_handle_ack", lambda self, now, ack: confirm(self, now, min(ack + 1, self._sent)))


def acknowledge_undelivered(patch: pytest.MonkeyPatch) -> None:
    data = Session._handle_data

    def mutant(self: Session, now: float, type: int, sequence: int, frames: list[Any]) -> Any:
        effects = data(self, now, type, sequence, frames)
        self._received = max(self._received, sequence)
        return effects

    patch.setattr(Session, "_handle_data", mutant)


def resume_unknown_sessions(patch: pytest.MonkeyPatch) -> None:
    opened = Acceptor._handle_open

    def mutant(self: Acceptor, now: float, connection: bytes, type: int, number: int, *rest: Any) -> Any:
        return opened(self, now, connection, type if number in self.sessions else session.OPEN, number, *rest)

    patch.setattr(Acceptor, "_handle_open", mutant)


def accept_stale_handshakes(patch: pytest.MonkeyPatch) -> None:
    opened = Acceptor._handle_open

    def mutant(self: Acceptor, now: float, connection: bytes, type: int, number: int, *rest: Any) -> Any:
        if number in self.sessions:
            self.sessions[number].attempt = -1
        return opened(self, now, connection, type, number, *rest)

    patch.setattr(Acceptor, "_handle_open", mutant)


def send_no_heartbeats(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(session, "HEARTBEAT_SECONDS", 1e9)


def stay_slow_with_unacknowledged_messages(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "is_slow", property(lambda self: self.wants_slow or self._peer_wants_slow))


def never_time_out(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "_timeout_at", 1e9)


def omit_sequence_from_heartbeats(patch: pytest.MonkeyPatch) -> None:
    make_frame = Session._make_frame

    def mutant(self: Session, now: float, type: int, sequence: int, *rest: Any) -> Any:
        return make_frame(self, now, type, 0 if type in (session.PING, session.PONG, session.ACK) else sequence, *rest)

    patch.setattr(Session, "_make_frame", mutant)


def count_no_losses(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "unacknowledged", property(lambda self: 0))


def report_unacknowledged_as_unsent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "unsent_envelopes", Session.unacknowledged_envelopes)


def discard_queue_on_disconnect(patch: pytest.MonkeyPatch) -> None:
    detach = Session.detach

    def mutant(self: Session, now: float) -> None:
        detach(self, now)
        self._handle_ack(now, self._sent)

    patch.setattr(Session, "detach", mutant)


def keep_replaced_sessions(patch: pytest.MonkeyPatch) -> None:
    opened = Acceptor._handle_open

    def mutant(self: Acceptor, now: float, connection: bytes, type: int, number: int, *rest: Any) -> Any:
        attempt, ack, _, user = rest
        return opened(self, now, connection, type, number, attempt, ack, 0, user)

    patch.setattr(Acceptor, "_handle_open", mutant)


def time_out_without_an_end_frame(patch: pytest.MonkeyPatch) -> None:
    ending = Session.make_end_frame

    def mutant(self: Session, now: float, reason: int) -> Transmit:
        end_frame = ending(self, now, reason)
        return (
            Transmit([*self.route, session.encode_frame(session.ACK, self.number)])
            if reason == session.END_TIMEOUT
            else end_frame
        )

    patch.setattr(Session, "make_end_frame", mutant)


def never_refuse_unknown_sessions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Acceptor,
        "_make_refusal",
        staticmethod(
            lambda connection, number, code: Transmit([connection, session.encode_frame(session.ACK, number)])
        ),
    )


def ignore_local_stalls(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "extend_after_stall", lambda self, now: None)


def reuse_session_numbers(patch: pytest.MonkeyPatch) -> None:
    begin = Dialer._create_session
    numbers: dict[int, Any] = {}

    def mutant(self: Dialer, now: float) -> Session:
        new = begin(self, now)
        new.number = numbers.setdefault(id(self), new.number)
        return new

    patch.setattr(Dialer, "_create_session", mutant)


def random_faults() -> None:
    for seed in range(6):
        run_random_faults(seed, 10.0)


CASES: list[tuple[Mutation, Callable[[], None], str]] = [
    (deliver_duplicates, random_faults, "in order, once"),
    (skip_gaps, random_faults, "in order, once"),
    (never_resend, scenarios.replaced_session_ends_at_once, "no silent loss"),
    (acknowledge_one_too_many, scenarios.broken_connection_is_resumed_without_a_report, "losses are reported"),
    (acknowledge_undelivered, random_faults, "in order, once"),
    (resume_unknown_sessions, scenarios.peer_restart_is_detected, "a peer restart is detected"),
    (
        accept_stale_handshakes,
        scenarios.stale_handshake_does_not_move_the_session,
        "a stale handshake is ignored",
    ),
    (send_no_heartbeats, scenarios.idle_link_stays_up_with_one_heartbeat_a_second, "an idle link stays up"),
    (
        stay_slow_with_unacknowledged_messages,
        scenarios.slow_session_is_cheap_and_detects_failure_promptly_after_a_send,
        "silence is detected in time",
    ),
    (
        never_time_out,
        scenarios.stall_in_both_directions_is_reported_on_both_sides,
        "silence is detected in time",
    ),
    (omit_sequence_from_heartbeats, scenarios.lost_last_message_is_resent, "no silent loss"),
    (count_no_losses, scenarios.stall_in_both_directions_is_reported_on_both_sides, "losses are reported"),
    (discard_queue_on_disconnect, scenarios.stall_in_both_directions_is_reported_on_both_sides, "losses are reported"),
    (report_unacknowledged_as_unsent, random_faults, "unsent is never delivered"),
    (keep_replaced_sessions, scenarios.replaced_session_ends_at_once, "a replaced session ends"),
    (
        time_out_without_an_end_frame,
        scenarios.side_that_times_out_notifies_its_peer,
        "the peer is notified of a timeout",
    ),
    (
        never_refuse_unknown_sessions,
        scenarios.unknown_session_is_refused_on_the_open_connection,
        "an unknown session is refused",
    ),
    (ignore_local_stalls, scenarios.pause_of_both_sides_is_not_a_timeout, "a local pause is not a peer failure"),
    (reuse_session_numbers, scenarios.stall_in_both_directions_is_reported_on_both_sides, "in order, once"),
]


@pytest.mark.slow
@pytest.mark.parametrize("scenario", list(dict.fromkeys(case[1] for case in CASES)))
def test_a_scenario_passes_without_mutants(scenario: Callable[[], None]) -> None:
    scenario()


@pytest.mark.parametrize(("mutate", "scenario", "invariant"), CASES, ids=[case[0].__name__ for case in CASES])
def test_a_mutant_violates_its_invariant(
    mutate: Mutation, scenario: Callable[[], None], invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutate(monkeypatch)
    assert_violates(scenario, invariant)
