"""Mutants of the sessions between brokers, each with the scenario and the invariant that catch it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from covey.bus.peers import acceptor, session
from covey.bus.peers.acceptor import Acceptor
from covey.bus.peers.dialer import Dialer
from covey.bus.peers.session import Deliver, Session, Transmit
from support.bus import links_scenarios as scripts
from support.bus.links_world import storm
from support.mutation import assert_violates

Plant = Callable[[pytest.MonkeyPatch], None]


def take_what_was_there_before(patch: pytest.MonkeyPatch) -> None:
    data = Session._handle_data

    def mutant(self: Session, now: float, sequence: int, frames: list[Any]) -> Any:
        again = sequence <= self._received
        return data(self, now, sequence, frames) + ([Deliver(self.key, frames)] if again else [])

    patch.setattr(Session, "_handle_data", mutant)


def skip_what_is_missing(patch: pytest.MonkeyPatch) -> None:
    data = Session._handle_data

    def mutant(self: Session, now: float, sequence: int, frames: list[Any]) -> Any:
        self._received = max(self._received, sequence - 1)
        return data(self, now, sequence, frames)

    patch.setattr(Session, "_handle_data", mutant)


def send_nothing_again(patch: pytest.MonkeyPatch) -> None:
    def mutant(self: Session, now: float) -> Any:
        self._sent = self._queued
        return []

    patch.setattr(Session, "resend_unacknowledged", mutant)


def confirm_one_too_many(patch: pytest.MonkeyPatch) -> None:
    confirm = Session._handle_ack
    patch.setattr(Session, "_handle_ack", lambda self, ack: confirm(self, min(ack + 1, self._sent)))


def confirm_what_was_only_seen(patch: pytest.MonkeyPatch) -> None:
    data = Session._handle_data

    def mutant(self: Session, now: float, sequence: int, frames: list[Any]) -> Any:
        effects = data(self, now, sequence, frames)
        self._received = max(self._received, sequence)
        return effects

    patch.setattr(Session, "_handle_data", mutant)


def resume_what_nobody_knows(patch: pytest.MonkeyPatch) -> None:
    opened = Acceptor._handle_open

    def mutant(self: Acceptor, now: float, connection: bytes, type: int, number: int, *rest: Any) -> Any:
        return opened(self, now, connection, type if number in self.sessions else session.OPEN, number, *rest)

    patch.setattr(Acceptor, "_handle_open", mutant)


def believe_late_openings(patch: pytest.MonkeyPatch) -> None:
    opened = Acceptor._handle_open

    def mutant(self: Acceptor, now: float, connection: bytes, type: int, number: int, *rest: Any) -> Any:
        if number in self.sessions:
            self.sessions[number].attempt = -1
        return opened(self, now, connection, type, number, *rest)

    patch.setattr(Acceptor, "_handle_open", mutant)


def send_no_heartbeats(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(session, "HEARTBEAT_SECONDS", 1e9)


def stay_calm_while_something_waits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "is_slow", property(lambda self: self.wants_slow or self._peer_wants_slow))


def never_call_anybody_silent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "_timeout_at", 1e9)


def keep_heartbeats_empty(patch: pytest.MonkeyPatch) -> None:
    out = Session._make_frame

    def mutant(self: Session, now: float, type: int, sequence: int, *rest: Any) -> Any:
        return out(self, now, type, 0 if type in (session.PING, session.PONG, session.ACK) else sequence, *rest)

    patch.setattr(Session, "_make_frame", mutant)


def count_no_losses(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "unacknowledged", property(lambda self: 0))


def forget_on_a_break(patch: pytest.MonkeyPatch) -> None:
    detach = Session.detach

    def mutant(self: Session, now: float) -> None:
        detach(self, now)
        self._handle_ack(self._sent)

    patch.setattr(Session, "detach", mutant)


def leave_the_former_session_alone(patch: pytest.MonkeyPatch) -> None:
    opened = Acceptor._handle_open

    def mutant(self: Acceptor, now: float, connection: bytes, type: int, number: int, *rest: Any) -> Any:
        attempt, ack, _, user = rest
        return opened(self, now, connection, type, number, attempt, ack, 0, user)

    patch.setattr(Acceptor, "_handle_open", mutant)


def give_up_without_a_word(patch: pytest.MonkeyPatch) -> None:
    ending = Session.make_end_frame

    def mutant(self: Session, now: float, reason: int) -> Transmit:
        said = ending(self, now, reason)
        return (
            Transmit([*self.route, session.encode_frame(session.ACK, self.number)])
            if reason == session.END_TIMEOUT
            else said
        )

    patch.setattr(Session, "make_end_frame", mutant)


def say_nothing_to_strangers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Acceptor,
        "_make_refusal",
        staticmethod(
            lambda connection, number, code: Transmit([connection, acceptor.encode_frame(session.ACK, number)])
        ),
    )


def never_excuse_oneself(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Session, "extend_after_stall", lambda self, now: None)


def use_a_session_after_its_end(patch: pytest.MonkeyPatch) -> None:
    begin = Dialer._create_session
    kept: dict[int, Any] = {}

    def mutant(self: Dialer, now: float) -> Session:
        new = begin(self, now)
        new.number = kept.setdefault(id(self), new.number)
        return new

    patch.setattr(Dialer, "_create_session", mutant)


def storms() -> None:
    for seed in range(6):
        storm(seed, 10.0)


CASES: list[tuple[Plant, Callable[[], None], str]] = [
    (take_what_was_there_before, storms, "in order, once"),
    (skip_what_is_missing, storms, "in order, once"),
    (send_nothing_again, scripts.a_session_that_is_replaced_ends_at_once, "no silent loss"),
    (confirm_one_too_many, scripts.a_broken_connection_is_resumed_and_nobody_is_told, "losses are reported"),
    (confirm_what_was_only_seen, storms, "in order, once"),
    (resume_what_nobody_knows, scripts.a_peer_that_was_started_anew_is_told_apart, "a peer restart is detected"),
    (
        believe_late_openings,
        scripts.an_opening_that_comes_late_does_not_move_the_session,
        "a stale handshake is ignored",
    ),
    (send_no_heartbeats, scripts.an_idle_connection_stays_up_for_a_heartbeat_a_second, "an idle link stays up"),
    (
        stay_calm_while_something_waits,
        scripts.a_calm_connection_costs_little_and_who_waits_is_told_as_ever,
        "silence is detected in time",
    ),
    (
        never_call_anybody_silent,
        scripts.a_pulled_cable_is_told_on_both_sides_within_the_limit,
        "silence is detected in time",
    ),
    (keep_heartbeats_empty, scripts.the_last_message_lost_within_a_connection_is_sent_again, "no silent loss"),
    (count_no_losses, scripts.a_pulled_cable_is_told_on_both_sides_within_the_limit, "losses are reported"),
    (forget_on_a_break, scripts.a_pulled_cable_is_told_on_both_sides_within_the_limit, "losses are reported"),
    (leave_the_former_session_alone, scripts.a_session_that_is_replaced_ends_at_once, "a replaced session ends"),
    (
        give_up_without_a_word,
        scripts.who_gives_up_says_so_where_it_may_still_be_heard,
        "the peer is notified of a timeout",
    ),
    (
        say_nothing_to_strangers,
        scripts.a_peer_that_forgot_the_session_says_so_on_the_living_connection,
        "an unknown session is refused",
    ),
    (never_excuse_oneself, scripts.a_pause_of_both_sides_at_once_is_no_silence, "a local pause is not a peer failure"),
    (use_a_session_after_its_end, scripts.a_pulled_cable_is_told_on_both_sides_within_the_limit, "in order, once"),
]


@pytest.mark.parametrize("scenario", list(dict.fromkeys(case[1] for case in CASES)))
def test_a_scenario_passes_without_mutants(scenario: Callable[[], None]) -> None:
    scenario()


@pytest.mark.parametrize(("plant", "scenario", "invariant"), CASES, ids=[case[0].__name__ for case in CASES])
def test_a_mutant_violates_its_invariant(
    plant: Plant, scenario: Callable[[], None], invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    assert_violates(scenario, invariant)
