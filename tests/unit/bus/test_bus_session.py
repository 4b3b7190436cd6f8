"""One session frame by frame: numbers, confirmations, windows, and bytes that no honest broker sends."""

from __future__ import annotations

from typing import Any

import pytest
from covey.bus.messages import Kind
from covey.bus.peers.session import (
    ACK,
    ACK_DELAY_SECONDS,
    ACK_MESSAGES,
    DATA,
    HEARTBEAT_SECONDS,
    PEER_TIMEOUT_SECONDS,
    PING,
    PONG,
    RESEND,
    SLOW_HEARTBEAT_SECONDS,
    SLOW_PING,
    TIMEOUT_AFTER_SEND_SECONDS,
    TIMEOUT_AFTER_SUSPICION_SECONDS,
    Counters,
    Deliver,
    Session,
    Transmit,
    encode_frame,
    parse_frame,
)
from covey.bus.transport.flow_control import WINDOW_BYTES, WINDOW_MESSAGES
from covey.errors import Malformed, Overloaded
from hypothesis import given
from hypothesis import strategies as st

BODY = [b"head", b"body"]


def session(now: float = 100.0) -> Session:
    made = Session(7, "peer", now, Counters())
    assert made.attach(now, 0)
    return made


ROUTE = (b"one",)
"""What a side that was dialled puts in front of all it sends."""


def types(effects: list[Any]) -> list[int | str]:
    """Return the frame types that are transmitted, and "deliver"."""
    found: list[int | str] = []
    for each in effects:
        found.append(
            "deliver" if isinstance(each, Deliver) else next(frame for frame in each.frames if frame not in ROUTE)[1]
        )
    return found


def data(made: Session, now: float, number: int, ack: int = 0) -> list[Any]:
    return made.handle_frame(now, DATA, number, ack, 0, BODY)


def test_messages_are_numbered_and_carry_the_confirmation() -> None:
    made = session()
    data(made, 100.0, 1)
    (first,) = made.send(100.0, Kind.REQUEST, BODY)
    (second,) = made.send(100.0, Kind.REQUEST, BODY)
    assert isinstance(first, Transmit)
    assert isinstance(second, Transmit)
    assert parse_frame(first.frames[0], 3) == (DATA, 7, 1, 1, 0)
    assert parse_frame(second.frames[0], 3) == (DATA, 7, 2, 1, 0)
    assert first.frames[1:] == BODY
    assert made.ack_deadline is None  # it rode along


def test_a_message_is_delivered_once_and_in_order() -> None:
    made = session()
    assert types(data(made, 100.0, 1)) == ["deliver"]
    assert types(data(made, 100.0, 1)) == []
    assert types(data(made, 100.0, 3)) == [RESEND]
    assert types(data(made, 100.0, 4)) == []  # asked for already
    assert types(data(made, 101.5, 5)) == [RESEND]  # that got lost, too
    assert types(data(made, 101.6, 2)) == ["deliver"]
    assert types(data(made, 101.6, 4)) == [RESEND]
    assert (made.counters.duplicates, made.counters.gaps, made.counters.messages_in) == (1, 3, 2)


def test_confirmations_go_alone_after_so_many_messages_bytes_or_so_long() -> None:
    made = session()
    for number in range(1, ACK_MESSAGES):
        assert types(data(made, 100.0, number)) == ["deliver"]
    assert types(data(made, 100.0, ACK_MESSAGES)) == ["deliver", ACK]
    data(made, 100.1, ACK_MESSAGES + 1)
    assert made.deadline == 100.1 + ACK_DELAY_SECONDS
    assert types(made.handle_deadline(100.1 + ACK_DELAY_SECONDS)) == [ACK]
    large = made.handle_frame(100.2, DATA, ACK_MESSAGES + 2, 0, 0, [b"h", bytes(1024 * 1024)])
    assert types(large) == ["deliver", ACK]


def test_what_is_confirmed_is_forgotten_and_the_rest_is_sent_again_on_the_next_connection() -> None:
    made = session()
    for _ in range(5):
        made.send(100.0, Kind.REQUEST, BODY)
    made.handle_frame(100.1, ACK, 0, 2, 0, [])
    assert made.unacknowledged == 3
    made.detach(100.2)
    assert made.send(100.2, Kind.REQUEST, BODY) == []
    assert made.attach(100.5, 3)
    again: list[Any] = made.resend_unacknowledged(100.5)
    assert [parse_frame(each.frames[0], 3)[2] for each in again] == [4, 5, 6]
    assert made.counters.resent == 2


def test_a_connection_to_another_state_is_refused() -> None:
    made = session()
    made.send(100.0, Kind.REQUEST, BODY)
    made.send(100.0, Kind.REQUEST, BODY)
    made.handle_frame(100.1, ACK, 0, 1, 0, [])
    made.detach(100.2)
    assert not made.attach(100.2, 0)  # it has confirmed more than it now knows
    assert not made.attach(100.2, 3)  # that was never sent
    assert made.attach(100.2, 2)


def test_confirming_what_was_never_sent_changes_nothing() -> None:
    made = session()
    made.send(100.0, Kind.REQUEST, BODY)
    assert made.handle_frame(100.1, ACK, 0, 2, 0, []) == []
    assert (made.unacknowledged, made.counters.malformed) == (1, 1)


def test_the_window_refuses_events_first_then_requests_then_replies_but_never_errors() -> None:
    made = session()
    for kind, most in (
        (Kind.EVENT, WINDOW_MESSAGES // 2),
        (Kind.REQUEST, WINDOW_MESSAGES * 3 // 4),
        (Kind.REPLY, WINDOW_MESSAGES),
    ):
        while made.unacknowledged < most:
            made.send(100.0, kind, BODY)
        with pytest.raises(Overloaded):
            made.send(100.0, kind, BODY)
    for _ in range(WINDOW_MESSAGES):
        made.send(100.0, Kind.ERROR, BODY)
    with pytest.raises(Overloaded):
        made.send(100.0, Kind.ERROR, BODY)
    assert made.counters.refused == 4
    made.handle_frame(100.1, ACK, 0, 2 * WINDOW_MESSAGES, 0, [])
    made.send(100.1, Kind.EVENT, BODY)
    made.check_invariants()


def test_the_window_is_bounded_in_bytes() -> None:
    made = session()
    large = [b"h", bytes(WINDOW_BYTES // 4)]
    made.send(100.0, Kind.REPLY, large)
    made.send(100.0, Kind.REPLY, large)
    made.send(100.0, Kind.REPLY, large)
    with pytest.raises(Overloaded, match="bytes"):
        made.send(100.0, Kind.REPLY, large)


def test_a_heartbeat_after_a_second_of_saying_nothing_measures_the_way() -> None:
    one, two = session(), session()
    assert one.handle_deadline(100.0 + HEARTBEAT_SECONDS - 0.01) == []
    (ping,) = one.handle_deadline(100.0 + HEARTBEAT_SECONDS)
    assert types([ping]) == [PING]
    assert isinstance(ping, Transmit)
    (pong,) = two.handle_frame(101.01, *parse_frame(ping.frames[0], 1)[:1], *parse_frame(ping.frames[0], 1)[2:], [])
    assert isinstance(pong, Transmit)
    one.handle_frame(101.02, *parse_frame(pong.frames[0], 1)[:1], *parse_frame(pong.frames[0], 1)[2:], [])
    assert one.counters.rtt == pytest.approx(0.02, abs=1e-5)
    one.handle_frame(200.0, PONG, 0, 0, 1, [])  # not the answer to what was asked
    assert one.counters.rtt < 0.1


def test_silence_is_told_after_the_limit_unless_this_side_stood_still() -> None:
    made = session()
    assert not made.has_timed_out(100.0 + PEER_TIMEOUT_SECONDS - 0.01)
    assert made.has_timed_out(100.0 + PEER_TIMEOUT_SECONDS)
    made.extend_after_stall(110.0)
    assert not made.has_timed_out(110.5)
    assert made.has_timed_out(110.0 + HEARTBEAT_SECONDS)


def both(now: float) -> tuple[Session, Session]:
    one, two = session(now), session(now)
    two.route = ROUTE
    (calm,) = one.set_slow(now, True)
    assert types([calm]) == [SLOW_PING] and one.set_slow(now, True) == []
    assert isinstance(calm, Transmit)
    (pong,) = two.handle_frame(now, *parse_frame(calm.frames[0], 1)[:1], *parse_frame(calm.frames[0], 1)[2:], [])
    assert types([pong]) == [PONG]
    one.handle_frame(now, PONG, 0, 0, 0, [])
    return one, two


def test_a_calm_session_has_few_heartbeats_and_bears_more_silence_on_both_sides() -> None:
    one, two = both(100.0)
    for side, said in ((one, SLOW_PING), (two, PING)):
        assert (
            side.deadline == 100.0 + SLOW_HEARTBEAT_SECONDS
            and side.handle_deadline(100.0 + SLOW_HEARTBEAT_SECONDS - 0.1) == []
        )
        assert not side.has_timed_out(
            100.0 + SLOW_HEARTBEAT_SECONDS + PEER_TIMEOUT_SECONDS - 0.1
        ) and side.has_timed_out(100.0 + SLOW_HEARTBEAT_SECONDS + PEER_TIMEOUT_SECONDS)
        assert types(side.handle_deadline(100.0 + SLOW_HEARTBEAT_SECONDS)) == [said]


@pytest.mark.parametrize("dialled", [True, False])
def test_what_waits_to_be_confirmed_ends_the_calm_until_it_is(dialled: bool) -> None:
    side = both(100.0)[0 if dialled else 1]
    side.send(110.0, Kind.REQUEST, BODY)
    assert (
        side.deadline == 110.0 + HEARTBEAT_SECONDS
        and side.has_timed_out(110.0 + TIMEOUT_AFTER_SEND_SECONDS)
        and not side.has_timed_out(110.0 + TIMEOUT_AFTER_SEND_SECONDS - 0.1)
    )
    side.handle_frame(110.1, ACK, 0, 1, 0, [])
    assert side.deadline == 110.0 + SLOW_HEARTBEAT_SECONDS and not side.has_timed_out(120.0)


def test_when_nobody_vouches_any_more_there_is_a_question_and_little_time_for_its_answer() -> None:
    one, two = both(100.0)
    (ping,) = one.set_slow(110.0, False)
    assert types([ping]) == [PING]
    assert not one.has_timed_out(110.0 + TIMEOUT_AFTER_SUSPICION_SECONDS - 0.1) and one.has_timed_out(
        110.0 + TIMEOUT_AFTER_SUSPICION_SECONDS
    )
    two.handle_frame(110.0, PING, 0, 0, 1, [])
    assert two.deadline == 110.0 + HEARTBEAT_SECONDS, "both are as before"


def test_a_connection_that_breaks_in_the_calm_is_not_silent_at_once() -> None:
    one, _ = both(100.0)
    one.detach(112.0)
    assert not one.has_timed_out(112.0 + PEER_TIMEOUT_SECONDS - 0.1) and one.has_timed_out(112.0 + PEER_TIMEOUT_SECONDS)
    assert one.attach(113.0, 0) and not one.is_slow
    assert one.set_slow(113.0, False) == [], "the other side knows"


def test_a_heartbeat_tells_that_the_last_message_was_lost() -> None:
    made = session()
    assert types(made.handle_frame(100.0, PING, 3, 0, 9, [])) == [PONG, RESEND]


def test_who_asks_for_the_same_again_and_again_is_answered_once() -> None:
    made = session()
    for _ in range(1000):
        made.send(100.0, Kind.REPLY, BODY)
    sent = sum(len(made.handle_frame(100.0 + i / 1000, RESEND, 0, 0, 0, [])) for i in range(100))
    assert sent == 1000


@pytest.mark.parametrize(
    ("bytes_", "count"),
    [
        (b"", 1),
        (b"\1", 1),
        (encode_frame(ACK, 7)[:-1], 1),
        (encode_frame(ACK, 7) + b"x", 1),
        (b"\2" + encode_frame(ACK, 7)[1:], 1),  # another version
        (encode_frame(0, 7), 1),
        (encode_frame(SLOW_PING + 1, 7), 1),
        (encode_frame(DATA, 7), 1),
        (encode_frame(DATA, 7), 4),
        (encode_frame(ACK, 7), 3),
    ],
)
def test_a_malformed_frame_is_refused(bytes_: bytes, count: int) -> None:
    with pytest.raises(Malformed):
        parse_frame(bytes_, count)


def test_the_frame_on_the_wire() -> None:
    assert encode_frame(DATA, 0x0102030405060708, 9, 10, 11).hex() == (
        "0104" + "0102030405060708" + "0000000000000009" + "000000000000000a" + "000000000000000b"
    )


U64 = st.integers(0, 2**64 - 1)


@given(
    st.lists(st.tuples(st.integers(DATA, RESEND), st.integers(0, 6) | U64, st.integers(0, 6) | U64, U64), max_size=30)
)
def test_whatever_the_other_side_says_the_session_stays_sound(said: list[tuple[int, int, int, int]]) -> None:
    made = session()
    delivered = 0
    for step, (type_, sequence, ack, extra) in enumerate(said):
        now = 100.0 + step / 10
        made.send(now, Kind.REPLY, BODY)
        effects = made.handle_frame(now, type_, sequence, ack, extra, BODY)
        delivered += sum(isinstance(each, Deliver) for each in effects)
        made.handle_deadline(now)
        made.check_invariants()
    assert delivered == made.counters.messages_in == made.received
