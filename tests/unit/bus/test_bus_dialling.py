"""The dialer and the acceptor, step by step: addresses, backoff, refusals and the end of sessions."""

from itertools import pairwise
from random import Random
from typing import Any

import pytest
from covey.bus.messages import Kind
from covey.bus.peers import acceptor as acceptor_module
from covey.bus.peers.acceptor import Acceptor
from covey.bus.peers.dialer import (
    CONNECT_TIMEOUT_SECONDS,
    IDLE_TIMEOUT_SECONDS,
    JOIN_IDLE_TIMEOUT_SECONDS,
    MAX_BACKOFF_SECONDS,
    Connect,
    Dialer,
    Disconnect,
    State,
)
from covey.bus.peers.session import (
    ACCEPT,
    ACK_DELAY_SECONDS,
    DATA,
    END,
    END_FULL,
    END_IDLE,
    END_REJECTED,
    END_SHUTDOWN,
    END_UNKNOWN_SESSION,
    OPEN,
    RESUME,
    Closed,
    Deliver,
    Down,
    Transmit,
    Up,
    encode_frame,
    parse_frame,
)
from covey.errors import Unreachable

BODY = [b"head", b"body"]
A, B = "10.1.0.2:7400", "10.2.0.2:7400"


def make_dialer(*addresses: str, seed: int = 1) -> Dialer:
    return Dialer(2, addresses or (A,), Random(seed), lambda: [b"hello", b""])


def frame_types(effects: list[Any]) -> list[int]:
    return [effect.frames[0][1] for effect in effects if isinstance(effect, Transmit)]


def only(effects: list[Any], kind: type) -> Any:
    (effect,) = [candidate for candidate in effects if isinstance(candidate, kind)]
    return effect


def accept(dialer: Dialer, now: float) -> list[Any]:
    assert dialer.session is not None
    (opening,) = dialer.handle_connected(now)
    assert isinstance(opening, Transmit)
    _, number, attempt, _, _ = parse_frame(opening.frames[0], 1)
    return [*dialer.handle_frame(now, ACCEPT, number, attempt, dialer.session._acked, 0, [])]


def connected_dialer(*addresses: str) -> Dialer:
    dialer = make_dialer(*addresses)
    dialer.send(0.0, Kind.REQUEST, BODY)
    assert isinstance(accept(dialer, 0.0)[-1], Up)
    return dialer


def test_the_first_message_connects_and_follows_the_hello_once_accepted() -> None:
    dialer = make_dialer()
    assert dialer.send(0.0, Kind.REQUEST, BODY) == [Connect(A)]
    assert dialer.send(0.1, Kind.REQUEST, BODY) == []
    effects = accept(dialer, 0.2)
    assert [effect.frames[1] for effect in effects if isinstance(effect, Transmit)] == [b"hello", b"head", b"head"]
    assert effects[-1] == Up(2)


def test_addresses_are_tried_in_order_and_all_failures_are_reported() -> None:
    dialer = make_dialer(A, B)
    dialer.send(0.0, Kind.REQUEST, BODY)
    assert dialer.deadline == CONNECT_TIMEOUT_SECONDS
    assert dialer.handle_deadline(CONNECT_TIMEOUT_SECONDS) == [Disconnect(), Connect(B)]
    effects = dialer.handle_failure(3.0, "connection refused", True)
    down = only(effects, Down)
    assert down.reason == f"{A}: no response in 2 s; {B}: connection refused"
    assert (down.reached, down.lost) == (False, 2)
    assert dialer.state is State.IDLE


def test_a_connection_without_an_accept_times_out() -> None:
    dialer = make_dialer(A, B)
    dialer.send(0.0, Kind.REQUEST, BODY)
    dialer.handle_connected(0.1)
    assert dialer.handle_deadline(CONNECT_TIMEOUT_SECONDS) == [Disconnect(), Connect(B)]


def test_the_address_that_worked_is_tried_first() -> None:
    dialer = make_dialer(A, B)
    dialer.send(0.0, Kind.REQUEST, BODY)
    dialer.handle_failure(0.1, "connection refused", True)
    accept(dialer, 0.2)
    dialer.handle_failure(1.0, "connection closed")
    assert dialer.deadline is not None
    assert dialer.handle_deadline(dialer.deadline) == [Connect(B)]


def test_backoff_doubles_with_jitter_up_to_the_maximum() -> None:
    spread = set()
    for seed in range(20):
        dialer = make_dialer(seed=seed)
        dialer.set_keep_open(0.0, True)
        now, delays = 0.0, []
        for _ in range(10):
            only([*dialer.handle_failure(now, "connection refused", True)], Down)
            assert dialer.deadline is not None
            delays.append(dialer.deadline - now)
            now = dialer.deadline
            assert dialer.handle_deadline(now) == [Connect(A)]
        for number, delay in enumerate(delays):
            low = min(MAX_BACKOFF_SECONDS / 2, 0.1 * 2**number)
            assert low - 1e-9 <= delay <= 2 * low + 1e-9
        spread.add((round(delays[0], 6), round(delays[-1], 6)))
    for samples in zip(*spread, strict=True):
        assert len(set(samples)) > 15  # Jitter spreads both the first and the later retries.


def test_a_message_to_a_dead_peer_waits_only_for_a_short_backoff() -> None:
    dialer = make_dialer()
    dialer.send(0.0, Kind.REQUEST, BODY)
    dialer.handle_failure(0.1, "connection refused", True)
    assert dialer.send(0.1, Kind.REQUEST, BODY) == []
    assert dialer.deadline is not None
    assert 0.2 <= dialer.deadline <= 0.3
    assert dialer.handle_deadline(dialer.deadline) == [Connect(A)]
    dialer.handle_failure(0.4, "connection refused", True)
    assert dialer.send(9.0, Kind.REQUEST, BODY) == [Connect(A)]


def test_constant_messages_to_a_dead_peer_connect_about_once_a_second() -> None:
    dialer = make_dialer()
    attempts = []
    for tenth in range(300):
        now = tenth / 10
        effects = [*dialer.send(now, Kind.REQUEST, BODY), *dialer.handle_deadline(now)]
        if Connect(A) in effects:
            attempts.append(now)
            dialer.handle_failure(now, "connection refused", True)
    delays = [after - before for before, after in pairwise(attempts)]
    assert delays[0] < 0.4 and all(0.5 <= delay < 1.2 for delay in delays[4:]) and len(set(delays[4:])) > 3
    dialer.send(30.0, Kind.REQUEST, BODY)
    assert dialer.skip_backoff(30.0) == [Connect(A)], "the peer has connected to this node"
    dialer.handle_failure(30.0, "connection refused", True)
    assert dialer.send(30.3, Kind.REQUEST, BODY) == [Connect(A)], "and the backoff was reset"


def test_a_refusal_after_a_break_ends_the_session_at_once_and_a_timeout_does_not() -> None:
    dialer = connected_dialer()
    dialer.handle_failure(1.0, "connection closed")
    assert dialer.deadline is not None
    now = dialer.deadline
    dialer.handle_deadline(now)
    assert only([*dialer.handle_failure(now, "connection refused", True)], Down).reached
    dialer = connected_dialer()
    dialer.handle_failure(1.0, "connection closed")
    assert dialer.deadline is not None
    now = dialer.deadline
    dialer.handle_deadline(now)
    assert dialer.handle_failure(now, "no route to host") == [Disconnect()]
    assert dialer.state is State.BACKING_OFF


def test_a_link_to_a_join_port_has_a_short_idle_timeout() -> None:
    """The join port allows few connections, so idle links would limit how fast nodes can be defined."""
    idle = [Dialer(key, (A,), Random(1), lambda: BODY).idle_timeout for key in (2, A)]
    assert idle == [IDLE_TIMEOUT_SECONDS, JOIN_IDLE_TIMEOUT_SECONDS]


def test_an_idle_link_closes_unless_it_is_busy_or_kept_open() -> None:
    dialer = connected_dialer()
    assert dialer.session is not None
    # This response acknowledges the hello and the request.
    dialer.handle_frame(1.0, DATA, dialer.session.number, 1, 2, 0, BODY)
    assert dialer.close_if_idle(1.0 + IDLE_TIMEOUT_SECONDS - 0.1, busy=False) == []
    assert dialer.close_if_idle(1.0 + IDLE_TIMEOUT_SECONDS, busy=True) == []
    dialer.set_keep_open(1.0, True)
    assert dialer.close_if_idle(1.0 + IDLE_TIMEOUT_SECONDS, busy=False) == []
    dialer.set_keep_open(1.0, False)
    effects = dialer.close_if_idle(1.0 + IDLE_TIMEOUT_SECONDS, busy=False)
    assert frame_types(effects) == [END]
    assert effects[1:] == [Disconnect(), Closed(2)]
    assert dialer.deadline is None
    assert dialer.send(99.0, Kind.REQUEST, BODY) == [Connect(A)]


def test_only_messages_that_were_never_written_are_reported_as_unsent() -> None:
    dialer = connected_dialer()
    assert dialer.session is not None
    dialer.session.is_paced = True
    dialer.send(1.0, Kind.REQUEST, [b"written", b""])
    dialer.send(1.0, Kind.REQUEST, [b"partly written", bytes(4_000_000)])
    dialer.handle_failure(1.0, "connection closed")
    dialer.send(1.0, Kind.REQUEST, [b"queued", b""])
    dialer.handle_deadline(1.5)
    refusals = [dialer.handle_failure(1.5, "cannot connect", refused=True) for _ in dialer.addresses]
    down = only([*refusals[-1]], Down)
    assert down.reached and b"written" in down.envelopes
    assert down.unsent == (b"partly written", b"queued")


def test_a_stopped_link_reports_the_reason_and_its_losses() -> None:
    dialer = connected_dialer()
    effects = dialer.stop(1.0, END_REJECTED, "it is no peer any more")
    assert frame_types(effects) == [END]
    down = only([*effects], Down)
    assert down == Down(2, "it is no peer any more", True, 2, down.envelopes)
    assert len(down.envelopes) == 2
    assert dialer.deadline is None


def test_frames_of_another_session_or_of_an_unexpected_type_are_counted() -> None:
    dialer = connected_dialer()
    assert dialer.session is not None
    for type_, number in ((DATA, 1), (OPEN, dialer.session.number), (ACCEPT, dialer.session.number)):
        assert dialer.handle_frame(1.0, type_, number, 1, 0, 0, BODY) == []
    assert dialer.counters.malformed == 3
    assert dialer.up


# --- the acceptor ----------- ---------------------------------------------------------------------------------------

ONE, TWO = b"\0one", b"\0two"
KEY = (7).to_bytes(8, "big")


def acceptor_with_session(public_key: str = "") -> Acceptor:
    acceptor = Acceptor()
    effects = acceptor.handle_frames(0.0, ONE, [encode_frame(OPEN, 7, 1)], public_key)
    assert effects[0] == Up(KEY)
    assert effects[1] == Transmit([ONE, encode_frame(ACCEPT, 7, 1)])
    return acceptor


def test_only_the_same_key_can_resume_a_session_on_a_new_connection() -> None:
    acceptor = acceptor_with_session("alice")
    (refusal,) = acceptor.handle_frames(0.1, TWO, [encode_frame(RESUME, 7, 2)], "mallory")
    assert refusal == Transmit([TWO, encode_frame(END, 7, extra=END_UNKNOWN_SESSION)])
    assert acceptor.counters["sessions_wrong_key"] == 1
    (accepted,) = acceptor.handle_frames(0.2, TWO, [encode_frame(RESUME, 7, 2)], "alice")
    assert accepted == Transmit([TWO, encode_frame(ACCEPT, 7, 2)])
    # This arrives on the former connection.
    assert acceptor.handle_frames(0.3, ONE, [encode_frame(DATA, 7, 1), *BODY], "alice") == []
    assert acceptor.counters["sessions_late"] == 1
    assert acceptor.handle_frames(0.3, TWO, [encode_frame(DATA, 7, 1), *BODY], "alice") == [Deliver(KEY, BODY)]


def test_frames_of_an_unknown_session_are_refused() -> None:
    acceptor = Acceptor()
    for type_ in (RESUME, DATA):
        frames = [encode_frame(type_, 9, 1), *(BODY if type_ == DATA else [])]
        assert acceptor.handle_frames(0.0, ONE, frames) == [
            Transmit([ONE, encode_frame(END, 9, extra=END_UNKNOWN_SESSION)])
        ]
    assert acceptor.counters["sessions_unknown"] == 1
    # Otherwise two peers would answer each other forever.
    assert acceptor.handle_frames(0.0, ONE, [encode_frame(END, 9)]) == []
    assert acceptor.deadline is None


def test_sessions_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor_module, "MAX_SESSIONS", 1)
    acceptor = acceptor_with_session()
    assert acceptor.handle_frames(0.0, TWO, [encode_frame(OPEN, 8, 1)]) == [
        Transmit([TWO, encode_frame(END, 8, extra=END_FULL)])
    ]
    assert acceptor.counters["sessions_full"] == 1


def test_an_end_frame_closes_or_fails_the_session_according_to_its_reason() -> None:
    assert acceptor_with_session().handle_frames(1.0, ONE, [encode_frame(END, 7, extra=END_IDLE)]) == [Closed(KEY)]
    assert acceptor_with_session().handle_frames(1.0, ONE, [encode_frame(END, 7, extra=END_SHUTDOWN)]) == [
        Down(KEY, "the peer shut down")
    ]
    assert acceptor_with_session().handle_frames(1.0, ONE, [encode_frame(END, 7, extra=2**63)]) == [
        Down(KEY, "it closed the connection")
    ]


def test_sending_in_an_ended_session_raises() -> None:
    acceptor = acceptor_with_session()
    assert acceptor.end(1.0, KEY, "its key is no longer trusted")[1] == Down(KEY, "its key is no longer trusted")
    with pytest.raises(Unreachable):
        acceptor.send(1.0, KEY, Kind.REPLY, BODY)
    acceptor.check_invariants()


def test_messages_to_a_broken_connection_wait_for_the_next_one() -> None:
    acceptor = acceptor_with_session()
    acceptor.handle_disconnect(0.1, ONE)
    assert acceptor.send(0.1, KEY, Kind.REPLY, BODY) == []
    effects = acceptor.handle_frames(0.2, TWO, [encode_frame(RESUME, 7, 2)])
    assert [
        parse_frame(effect.frames[1], len(effect.frames) - 1)[0] for effect in effects if isinstance(effect, Transmit)
    ] == [
        ACCEPT,
        DATA,
    ]


def test_a_piggybacked_ack_does_not_delay_the_next_ack() -> None:
    acceptor = acceptor_with_session()
    acceptor.handle_frames(0.10, ONE, [encode_frame(DATA, 7, 1), *BODY])
    acceptor.send(0.11, KEY, Kind.REPLY, BODY)
    acceptor.handle_frames(0.12, ONE, [encode_frame(DATA, 7, 2), *BODY])
    assert acceptor.deadline == pytest.approx(0.12 + ACK_DELAY_SECONDS)
    assert frame_types(
        [
            Transmit(effect.frames[1:])
            for effect in acceptor.handle_deadline(0.13 + ACK_DELAY_SECONDS)
            if isinstance(effect, Transmit)
        ]
    ) == [5]
