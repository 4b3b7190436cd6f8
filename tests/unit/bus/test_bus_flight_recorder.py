"""The flight recorder gives back what it was given, packed or not, and stays within its bounds."""

from __future__ import annotations

import time
import tracemalloc

import pytest
from covey.bus import codec
from covey.bus.capture import flight_recorder
from covey.bus.capture.flight_recorder import Recorder
from covey.bus.capture.record import CapturedMessage
from covey.bus.messages import Header, Kind

APART = 1000.0
"""Seconds between two messages: more than a test takes."""


def filled(count: int, pack_every: int) -> Recorder:
    made, now = Recorder(), time.monotonic()
    for number in range(count):
        head = codec.encode_header(Header(Kind.REQUEST, topic="dcm.ping"))
        made.record(now - (count - number) * APART, "in", head, "liveness@1", b"%100d" % number)
        if number % pack_every == 0:
            made.pack()
    return made


def last(made: Recorder, count: int) -> list[CapturedMessage]:
    past = made.replay((count + 0.5) * APART, 1)
    found = [past.pop() for _ in range(len(past))]
    with pytest.raises(IndexError):
        past.pop()
    return found


@pytest.mark.parametrize("pack_every", [1, 700, 10_000])
@pytest.mark.parametrize("count", [0, 1, 500, 1999, 2000])
def test_the_past_begins_where_it_is_asked_to_wherever_blocks_end(pack_every: int, count: int) -> None:
    assert [int(one.body) for one in last(filled(2000, pack_every), count)] == list(range(2000 - count, 2000))


@pytest.mark.parametrize("pack_every", [1, 700])
def test_the_oldest_go_first_and_no_more_than_a_block_sooner(pack_every: int) -> None:
    numbers = [int(one.body) for one in last(filled(30_000, pack_every), 30_000)]
    unpacked = len(last(filled(30_000, 30_000), 30_000))
    assert numbers == list(range(numbers[0], 30_000))
    assert (
        unpacked - flight_recorder.BLOCK_BYTES / flight_recorder.ENTRY_OVERHEAD_BYTES
        < len(numbers)
        <= unpacked
        < 30_000
    )


def test_views_of_memory_and_sizes_of_large_bodies_are_packed_too() -> None:
    made, head = Recorder(), codec.encode_header(Header(Kind.REQUEST, topic="app.x"))
    whole = bytes(flight_recorder.MAX_STORED_BODY_BYTES)
    for body in (whole + b"!", memoryview(whole), whole):
        made.record(time.monotonic(), "out", memoryview(head), "x@1", body)
    made.pack()
    assert [one.body for one in last(made, 1)] == [None, whole, whole]


def test_hours_of_an_idle_node_take_little_memory() -> None:
    tracemalloc.start()
    try:
        made = filled(30_000, 4)
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert last(made, 1)
    assert held < flight_recorder.CAPACITY_BYTES / 8
