"""One session, frame by frame: sequence numbers, acknowledgements, windows and invalid input."""

from typing import Any

import pytest
from covey.bus.counters import Counters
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


def make_session(now: float = 100.0) -> Session:
    session = Session(7, "peer", now, Counters())
    assert session.attach(now, 0)
    return session


ROUTE = (b"one",)
"""The prefix that the accepting side puts before every message."""


def frame_types(effects: list[Any]) -> list[int | str]:
    """Return the frame types that are transmitted, and "deliver"."""
    kinds: list[int | str] = []
    for effect in effects:
        kinds.append(
            "deliver"
            if isinstance(effect, Deliver)
            else next(frame for frame in effect.frames if frame not in ROUTE)[1]
        )
    return kinds


def receive_data(session: Session, now: float, number: int, ack: int = 0) -> list[Any]:
    return session.handle_frame(now, DATA, number, ack, 0, BODY)


def test_messages_are_numbered_and_carry_the_ack() -> None:
    session = make_session()
    receive_data(session, 100.0, 1)
    (first,) = session.send(100.0, Kind.REQUEST, BODY)
    (second,) = session.send(100.0, Kind.REQUEST, BODY)
    assert isinstance(first, Transmit)
    assert isinstance(second, Transmit)
    assert parse_frame(first.frames[0], 3) == (DATA, 7, 1, 1, 0)
    assert parse_frame(second.frames[0], 3) == (DATA, 7, 2, 1, 0)
    assert first.frames[1:] == BODY
    assert session.ack_deadline is None  # The acknowledgement was piggybacked.


def test_a_message_is_delivered_once_and_in_order() -> None:
    session = make_session()
    assert frame_types(receive_data(session, 100.0, 1)) == ["deliver"]
    assert frame_types(receive_data(session, 100.0, 1)) == []
    assert frame_types(receive_data(session, 100.0, 3)) == [RESEND]
    assert frame_types(receive_data(session, 100.0, 4)) == []  # The resend was already requested.
    assert frame_types(receive_data(session, 101.5, 5)) == [RESEND]  # That request was lost too.
    assert frame_types(receive_data(session, 101.6, 2)) == ["deliver"]
    assert frame_types(receive_data(session, 101.6, 4)) == [RESEND]
    assert (session.counters.duplicates, session.counters.gaps, session.counters.messages_in) == (1, 3, 2)


def test_an_ack_is_sent_alone_after_a_count_a_size_or_a_delay() -> None:
    session = make_session()
    for number in range(1, ACK_MESSAGES):
        assert frame_types(receive_data(session, 100.0, number)) == ["deliver"]
    assert frame_types(receive_data(session, 100.0, ACK_MESSAGES)) == ["deliver", ACK]
    receive_data(session, 100.1, ACK_MESSAGES + 1)
    assert session.deadline == 100.1 + ACK_DELAY_SECONDS
    assert frame_types(session.handle_deadline(100.1 + ACK_DELAY_SECONDS)) == [ACK]
    large = session.handle_frame(100.2, DATA, ACK_MESSAGES + 2, 0, 0, [b"h", bytes(1024 * 1024)])
    assert frame_types(large) == ["deliver", ACK]


def test_only_unacknowledged_messages_are_resent_on_the_next_connection() -> None:
    session = make_session()
    for _ in range(5):
        session.send(100.0, Kind.REQUEST, BODY)
    session.handle_frame(100.1, ACK, 0, 2, 0, [])
    assert session.unacknowledged == 3
    session.detach(100.2)
    assert session.send(100.2, Kind.REQUEST, BODY) == []
    assert session.attach(100.5, 3)
    resent: list[Any] = session.resend_unacknowledged(100.5)
    assert [parse_frame(effect.frames[0], 3)[2] for effect in resent] == [4, 5, 6]
    assert session.counters.resent == 2


def test_attaching_with_an_impossible_ack_is_refused() -> None:
    session = make_session()
    session.send(100.0, Kind.REQUEST, BODY)
    session.send(100.0, Kind.REQUEST, BODY)
    session.handle_frame(100.1, ACK, 0, 1, 0, [])
    session.detach(100.2)
    assert not session.attach(100.2, 0)  # The peer has acknowledged more than it now claims to have.
    assert not session.attach(100.2, 3)  # That message was never sent.
    assert session.attach(100.2, 2)


def test_an_ack_of_unsent_messages_changes_nothing() -> None:
    session = make_session()
    session.send(100.0, Kind.REQUEST, BODY)
    assert session.handle_frame(100.1, ACK, 0, 2, 0, []) == []
    assert (session.unacknowledged, session.counters.malformed) == (1, 1)


@pytest.mark.slow
def test_the_window_refuses_events_first_then_requests_then_replies_but_never_errors() -> None:
    session = make_session()
    session.is_paced = False  # Everything is sent at once, so one acknowledgement can cover it.
    for kind, limit in (
        (Kind.EVENT, WINDOW_MESSAGES // 2),
        (Kind.REQUEST, WINDOW_MESSAGES * 3 // 4),
        (Kind.REPLY, WINDOW_MESSAGES),
    ):
        while session.unacknowledged < limit:
            session.send(100.0, kind, BODY)
        with pytest.raises(Overloaded):
            session.send(100.0, kind, BODY)
    for _ in range(WINDOW_MESSAGES):
        session.send(100.0, Kind.ERROR, BODY)
    with pytest.raises(Overloaded):
        session.send(100.0, Kind.ERROR, BODY)
    assert session.counters.refused == 4
    session.handle_frame(100.1, ACK, 0, 2 * WINDOW_MESSAGES, 0, [])
    session.send(100.1, Kind.EVENT, BODY)
    session.check_invariants()


def test_the_window_is_bounded_in_bytes() -> None:
    session = make_session()
    large = [b"h", bytes(WINDOW_BYTES // 4)]
    session.send(100.0, Kind.REPLY, large)
    session.send(100.0, Kind.REPLY, large)
    session.send(100.0, Kind.REPLY, large)
    with pytest.raises(Overloaded, match="bytes"):
        session.send(100.0, Kind.REPLY, large)


def test_an_idle_session_sends_a_heartbeat_and_measures_the_round_trip() -> None:
    dialer, acceptor = make_session(), make_session()
    assert dialer.handle_deadline(100.0 + HEARTBEAT_SECONDS - 0.01) == []
    (ping,) = dialer.handle_deadline(100.0 + HEARTBEAT_SECONDS)
    assert frame_types([ping]) == [PING]
    assert isinstance(ping, Transmit)
    (pong,) = acceptor.handle_frame(
        101.01, *parse_frame(ping.frames[0], 1)[:1], *parse_frame(ping.frames[0], 1)[2:], []
    )
    assert isinstance(pong, Transmit)
    dialer.handle_frame(101.02, *parse_frame(pong.frames[0], 1)[:1], *parse_frame(pong.frames[0], 1)[2:], [])
    assert dialer.counters.rtt == pytest.approx(0.02, abs=1e-5)
    dialer.handle_frame(200.0, PONG, 0, 0, 1, [])  # This is not the response to the last ping.
    assert dialer.counters.rtt < 0.1


def test_silence_times_out_unless_this_process_was_stalled() -> None:
    session = make_session()
    assert not session.has_timed_out(100.0 + PEER_TIMEOUT_SECONDS - 0.01)
    assert session.has_timed_out(100.0 + PEER_TIMEOUT_SECONDS)
    session.extend_after_stall(110.0)
    assert not session.has_timed_out(110.5)
    assert session.has_timed_out(110.0 + HEARTBEAT_SECONDS)


def slow_pair(now: float) -> tuple[Session, Session]:
    dialer, acceptor = make_session(now), make_session(now)
    acceptor.route = ROUTE
    (slow_ping,) = dialer.set_slow(now, True)
    assert frame_types([slow_ping]) == [SLOW_PING] and dialer.set_slow(now, True) == []
    assert isinstance(slow_ping, Transmit)
    (pong,) = acceptor.handle_frame(
        now, *parse_frame(slow_ping.frames[0], 1)[:1], *parse_frame(slow_ping.frames[0], 1)[2:], []
    )
    assert frame_types([pong]) == [PONG]
    dialer.handle_frame(now, PONG, 0, 0, 0, [])
    return dialer, acceptor


def test_a_slow_session_has_longer_intervals_and_timeouts_on_both_sides() -> None:
    dialer, acceptor = slow_pair(100.0)
    for side, expected_type in ((dialer, SLOW_PING), (acceptor, PING)):
        assert (
            side.deadline == 100.0 + SLOW_HEARTBEAT_SECONDS
            and side.handle_deadline(100.0 + SLOW_HEARTBEAT_SECONDS - 0.1) == []
        )
        assert not side.has_timed_out(
            100.0 + SLOW_HEARTBEAT_SECONDS + PEER_TIMEOUT_SECONDS - 0.1
        ) and side.has_timed_out(100.0 + SLOW_HEARTBEAT_SECONDS + PEER_TIMEOUT_SECONDS)
        assert frame_types(side.handle_deadline(100.0 + SLOW_HEARTBEAT_SECONDS)) == [expected_type]


@pytest.mark.parametrize("dialled", [True, False])
def test_an_unacknowledged_message_suspends_slow_heartbeats(dialled: bool) -> None:
    side = slow_pair(100.0)[0 if dialled else 1]
    side.send(110.0, Kind.REQUEST, BODY)
    assert (
        side.deadline == 110.0 + HEARTBEAT_SECONDS
        and side.has_timed_out(110.0 + TIMEOUT_AFTER_SEND_SECONDS)
        and not side.has_timed_out(110.0 + TIMEOUT_AFTER_SEND_SECONDS - 0.1)
    )
    side.handle_frame(110.1, ACK, 0, 1, 0, [])
    assert side.deadline == 110.0 + SLOW_HEARTBEAT_SECONDS and not side.has_timed_out(120.0)


def test_the_end_of_vouching_sends_a_ping_with_a_short_timeout() -> None:
    dialer, acceptor = slow_pair(100.0)
    (ping,) = dialer.set_slow(110.0, False)
    assert frame_types([ping]) == [PING]
    assert not dialer.has_timed_out(110.0 + TIMEOUT_AFTER_SUSPICION_SECONDS - 0.1) and dialer.has_timed_out(
        110.0 + TIMEOUT_AFTER_SUSPICION_SECONDS
    )
    acceptor.handle_frame(110.0, PING, 0, 0, 1, [])
    assert acceptor.deadline == 110.0 + HEARTBEAT_SECONDS, "both sides use the normal interval again"


def test_a_slow_session_gets_the_full_timeout_after_a_disconnect() -> None:
    dialer, _ = slow_pair(100.0)
    dialer.detach(112.0)
    assert not dialer.has_timed_out(112.0 + PEER_TIMEOUT_SECONDS - 0.1) and dialer.has_timed_out(
        112.0 + PEER_TIMEOUT_SECONDS
    )
    assert dialer.attach(113.0, 0) and not dialer.is_slow
    assert dialer.set_slow(113.0, False) == [], "a new connection starts with the normal interval"


def test_a_heartbeat_reveals_the_loss_of_the_last_message() -> None:
    session = make_session()
    assert frame_types(session.handle_frame(100.0, PING, 3, 0, 9, [])) == [PONG, RESEND]


def test_repeated_resend_requests_are_served_once() -> None:
    session = make_session()
    for _ in range(50):
        session.send(100.0, Kind.REPLY, BODY)
    sent = sum(len(session.handle_frame(100.0 + i / 1000, RESEND, 0, 0, 0, [])) for i in range(100))
    assert sent == 50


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


def test_the_frame_encoding_is_stable() -> None:
    assert encode_frame(DATA, 0x0102030405060708, 9, 10, 11).hex() == (
        "0104" + "0102030405060708" + "0000000000000009" + "000000000000000a" + "000000000000000b"
    )


U64 = st.integers(0, 2**64 - 1)


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(DATA, RESEND), st.integers(0, 6) | U64, st.integers(0, 6) | U64, U64), max_size=30)
)
def test_the_invariants_hold_for_any_frames_from_the_peer(frames: list[tuple[int, int, int, int]]) -> None:
    session = make_session()
    delivered = 0
    for step, (type_, sequence, ack, extra) in enumerate(frames):
        now = 100.0 + step / 10
        session.send(now, Kind.REPLY, BODY)
        effects = session.handle_frame(now, type_, sequence, ack, extra, BODY)
        delivered += sum(isinstance(effect, Deliver) for effect in effects)
        session.handle_deadline(now)
        session.check_invariants()
    assert delivered == session.counters.messages_in == session.received
