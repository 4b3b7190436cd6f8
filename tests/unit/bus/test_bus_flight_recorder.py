"""The flight recorder returns what it stored, compressed or not, and stays within its bounds."""

import time
import tracemalloc

import pytest
from covey.bus import codec
from covey.bus.capture import flight_recorder
from covey.bus.capture.flight_recorder import Recorder
from covey.bus.capture.message_ring import ENTRY_OVERHEAD_BYTES
from covey.bus.capture.record import CapturedMessage
from covey.bus.messages import Envelope, Kind

INTERVAL_SECONDS = 1000.0
"""Seconds between two messages: more than a test takes."""


def filled_recorder(count: int, pack_every: int) -> Recorder:
    recorder, now = Recorder(), time.monotonic()
    for number in range(count):
        envelope = Envelope(Kind.REQUEST, topic="dcm.ping")
        recorder.record(
            now - (count - number) * INTERVAL_SECONDS,
            "in",
            envelope,
            codec.encode_envelope(envelope),
            "liveness@1",
            b"%100d" % number,
        )
        if number % pack_every == 0:
            recorder.compress_block()
    return recorder


def last_messages(recorder: Recorder, count: int) -> list[CapturedMessage]:
    replay = recorder.replay((count + 0.5) * INTERVAL_SECONDS, 1)
    messages = [replay.pop() for _ in range(len(replay))]
    with pytest.raises(IndexError):
        replay.pop()
    return messages


@pytest.mark.parametrize("pack_every", [1, 700, 10_000])
@pytest.mark.parametrize("count", [0, 1, 500, 1999, 2000])
def test_a_replay_starts_at_the_requested_time_regardless_of_blocks(pack_every: int, count: int) -> None:
    assert [int(message.body) for message in last_messages(filled_recorder(2000, pack_every), count)] == list(
        range(2000 - count, 2000)
    )


@pytest.mark.parametrize("pack_every", [1, 700])
def test_the_oldest_messages_are_evicted_when_the_capacity_is_nearly_used(pack_every: int) -> None:
    messages = last_messages(filled_recorder(30_000, pack_every), 30_000)
    numbers = [int(message.body) for message in messages]
    assert numbers == list(range(numbers[0], 30_000))
    size = len(codec.encode_envelope(messages[0].envelope)) + len(messages[0].body) + ENTRY_OVERHEAD_BYTES
    assert 0.85 < len(messages) * size / flight_recorder.CAPACITY_BYTES < 1


@pytest.mark.slow
@pytest.mark.parametrize("pack_every", [1, 30_000])
def test_the_reach_is_limited_only_after_an_eviction(pack_every: int) -> None:
    assert filled_recorder(100, pack_every).reach() == float("inf")
    recorder = filled_recorder(30_000, pack_every)
    assert recorder.reach() == pytest.approx(len(last_messages(recorder, 30_000)) * INTERVAL_SECONDS, rel=0.02)


def test_memoryviews_and_sizes_of_large_bodies_can_be_compressed() -> None:
    recorder, envelope = Recorder(), Envelope(Kind.REQUEST, topic="app.x")
    whole = bytes(flight_recorder.MAX_STORED_BODY_BYTES)
    for body in (whole + b"!", memoryview(whole), whole):
        recorder.record(time.monotonic(), "out", envelope, memoryview(codec.encode_envelope(envelope)), "x@1", body)
    recorder.compress_block()
    assert [message.body for message in last_messages(recorder, 1)] == [None, whole, whole]


@pytest.mark.slow
def test_hours_of_an_idle_node_take_little_memory() -> None:
    tracemalloc.start()
    try:
        recorder = filled_recorder(30_000, 4)
        allocated = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert last_messages(recorder, 1)
    assert allocated < flight_recorder.CAPACITY_BYTES / 8
