"""A connection's window is bounded in messages and bytes, and limits events first."""

import pytest
from covey.bus.messages import Kind
from covey.bus.transport.flow_control import ACK_AFTER_BYTES, ACK_AFTER_MESSAGES, WINDOW_BYTES, WINDOW_MESSAGES, Window
from hypothesis import given
from hypothesis import strategies as st

ORDER = [Kind.EVENT, Kind.REQUEST, Kind.REPLY]


def filled(messages: int, size: int) -> Window:
    window = Window()
    for _ in range(messages):
        window.add(size)
    return window


def test_events_are_limited_first_then_requests_then_replies() -> None:
    for share, fits in ((0.49, 3), (0.5, 2), (0.74, 2), (0.75, 1), (0.99, 1), (1.0, 0)):
        window = filled(int(WINDOW_MESSAGES * share), 1)
        assert [window.has_capacity(kind, 1) for kind in ORDER] == [False] * (3 - fits) + [True] * fits


def test_bytes_are_bounded_too() -> None:
    window = filled(8, WINDOW_BYTES // 16)
    assert not window.has_capacity(Kind.EVENT, 1)
    assert window.has_capacity(Kind.REPLY, WINDOW_BYTES // 2)
    assert not window.has_capacity(Kind.REPLY, WINDOW_BYTES // 2 + 1)


def test_the_largest_message_fits_below_the_ack_thresholds() -> None:
    assert Window().try_add(Kind.EVENT, WINDOW_BYTES)
    assert filled(ACK_AFTER_MESSAGES - 1, 1).try_add(Kind.EVENT, WINDOW_BYTES)
    assert not filled(ACK_AFTER_MESSAGES, 1).try_add(Kind.EVENT, WINDOW_BYTES)
    assert not filled(1, ACK_AFTER_BYTES).try_add(Kind.EVENT, WINDOW_BYTES)


@pytest.mark.parametrize("totals", [(11, 100), (10, 101), (4, 100), (10, 49), (-1, -1)])
def test_an_impossible_acknowledgement_changes_nothing(totals: tuple[int, int]) -> None:
    window = filled(10, 10)
    assert window.acknowledge(5, 50)
    assert not window.acknowledge(*totals)
    assert (window.messages, window.bytes) == (5, 50)


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(ORDER), st.integers(1, 2**21)) | st.none(), max_size=200))
def test_try_add_agrees_with_has_capacity(steps: list[tuple[Kind, int] | None]) -> None:
    window, sizes, read = Window(), [], 0
    for step in steps:
        if step is None:
            read = len(sizes)
            assert window.acknowledge(read, sum(sizes))
        else:
            fits = window.has_capacity(*step)
            assert window.try_add(*step) is fits
            if fits:
                sizes.append(step[1])
        assert (window.messages, window.bytes) == (len(sizes) - read, sum(sizes[read:]))
        assert window.messages <= WINDOW_MESSAGES
        assert window.bytes <= WINDOW_BYTES + 2**21
