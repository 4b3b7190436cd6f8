"""Large events in shared memory, between clients and brokers in the test's own process."""

import asyncio
import fcntl
import os
import random
import resource
import tracemalloc
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import covey
import msgspec
import pytest
from covey.bus import codec
from covey.bus.messages import SEGMENTS, Envelope, Kind
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.one_way import prepare_publish, send_prepared
from covey.bus.segments import protocol, reader, segment, writer
from covey.bus.segments.protocol import SEGMENT_BYTES, SHARED_EVENT_ENVELOPE, Offer, Reference
from covey.bus.segments.reader import SegmentReader
from covey.bus.segments.segment import Segment
from covey.bus.server.interface import call_broker
from covey.bus.server.routing import connections
from covey.errors import TooLarge
from msgspec.structs import replace
from support.bus.brokers import Brokers, cluster
from support.bus.frames import Frame, list_segments, make_frame
from support.bus.local_broker import LocalBroker, local
from support.waiting import wait_until

__all__ = ["local"]

SIZE = 100_000
WARM_UP_FRAMES = writer.EVENTS_BEFORE_OFFER + 1


def frame(number: int, size: int = SIZE) -> Frame:
    return make_frame(random.Random(number), size, number)


@pytest.fixture
def references(monkeypatch: pytest.MonkeyPatch) -> list[Reference]:
    """The references that subscribers have received."""
    received = []
    find_body = SegmentReader.find_body

    def record(self: SegmentReader, reference: Reference) -> Any:
        received.append(reference)
        return find_body(self, reference)

    monkeypatch.setattr(SegmentReader, "find_body", record)
    return received


@pytest.fixture
async def publisher(local: LocalBroker) -> AsyncIterator[Client]:
    async with connect(local.folder) as client:
        yield client


async def pass_frames(publisher: Client, subscriber: Client, count: int, **options: Any) -> None:
    """Pass frames one at a time, and check them."""
    topic = f"frames.{random.randbytes(4).hex()}"
    async with subscriber.subscribe(topic, **options) as events:
        for number in range(count):
            await publisher.publish(topic, frame(number))
            assert (await anext(events)).body == frame(number)
            await subscriber.call("bus", "ping")  # The broker has then read the answer to its offer.


async def publish_all(publisher: Client, numbers: range, size: int = SIZE) -> None:
    for number in numbers:
        await publisher.publish("camera", frame(number, size))
        await publisher.flush()


async def test_large_events_pass_through_a_few_slots_in_order_with_small_ones(
    local: LocalBroker, publisher: Client, references: list[Reference], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("covey.bus.rpc.client.MAX_POSTPONED_BYTES", 2 * SIZE)
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    async with local.bus.subscribe("camera") as events:
        for number in range(40):
            bodies = [frame(number), number]
            for body in bodies:
                await publisher.publish("camera", body, cause="shot")
            received = [await anext(events) for _ in bodies]
            assert [event.body for event in received] == bodies
            assert [event.cause for event in received] == ["shot", "shot"]
    assert len(references) == 40
    assert len({reference.offset for reference in references}) < 10


async def test_large_bytes_are_copied_only_into_their_slot(
    local: LocalBroker, publisher: Client, references: list[Reference]
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    body = random.randbytes(2_000_000)
    async with local.bus.subscribe("camera") as events:
        tracemalloc.start()
        try:
            await publisher.publish("camera", body)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert (await anext(events)).body == body
    assert peak < len(body) / 2
    assert len(references) == 1


async def test_events_that_are_refused_after_their_encoding_leave_their_slots_free(
    local: LocalBroker, publisher: Client, references: list[Reference]
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    for _ in range(20):
        with pytest.raises(TooLarge):
            await publisher.publish("camera", bytes(SIZE), cause="x" * 10_000)
    await pass_frames(publisher, local.bus, 1)
    assert references[-1].offset < 10 * SIZE


async def test_a_subscriber_that_gets_no_further_event_still_releases_its_slots(
    local: LocalBroker, publisher: Client
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    async with local.bus.subscribe("camera") as events:
        await publish_all(publisher, range(1), size=1_000_000)
        await anext(events)
        await wait_until(lambda: local.bus._acked_bytes > 1_000_000)


async def test_unread_frames_keep_their_slots_and_a_full_segment_means_bytes(
    local: LocalBroker, publisher: Client, references: list[Reference], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "Slots", lambda _, make=writer.Slots: make(10 * SIZE))
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    async with local.bus.subscribe("camera") as events:
        await publish_all(publisher, range(20))
        assert [(await anext(events)).body for _ in range(20)] == [frame(number) for number in range(20)]
        assert 0 < len(references) < 10
    references.clear()
    await pass_frames(publisher, local.bus, 5)
    assert references


async def test_a_publisher_that_exits_delivers_leaves_its_retained_event_and_no_segment(
    local: LocalBroker, references: list[Reference]
) -> None:
    async with local.bus.subscribe("camera") as events:
        async with connect(local.folder) as publisher:
            await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
            await publisher.publish("camera", frame(1))
        await wait_until(lambda: len(list_segments()) == 1)  # The unread event keeps it open.
        assert (await anext(events)).body == frame(1)
    assert len(references) == 1
    await wait_until(lambda: not list_segments())
    assert (await anext(local.bus.subscribe("camera"))).body == frame(1)


async def test_a_retained_event_outlasts_the_reuse_of_other_slots(local: LocalBroker, publisher: Client) -> None:
    await publish_all(publisher, range(WARM_UP_FRAMES + 1))
    await pass_frames(publisher, local.bus, 20)
    assert (await anext(local.bus.subscribe("camera"))).body == frame(WARM_UP_FRAMES)


async def test_an_event_that_is_sent_again_does_not_release_the_slot_of_its_unread_copy(
    local: LocalBroker, publisher: Client
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    async with local.bus.subscribe("camera") as unread:
        await publish_all(publisher, range(1))
        assert (await anext(local.bus.subscribe("camera"))).body == frame(0)
        await publish_all(publisher, range(1, 15))
        assert [(await anext(unread)).body for _ in range(15)] == [frame(number) for number in range(15)]


async def test_a_reader_of_the_latest_event_gets_a_reference(
    local: LocalBroker, publisher: Client, references: list[Reference]
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES + 3, latest=True)
    assert references


async def test_a_burst_waits_for_the_broker_instead_of_overflowing_a_subscribers_window(
    local: LocalBroker, publisher: Client
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    body = bytes(3_000_000)

    async def publish() -> None:
        for _ in range(20):
            await publisher.publish("camera", body)

    async with local.bus.subscribe("camera") as events, asyncio.TaskGroup() as tasks:
        publishing = tasks.create_task(publish())
        assert (await anext(events)).sequence == 1
        assert not publishing.done()


@pytest.mark.parametrize("size", [50_000, SIZE])
async def test_taps_and_plain_sockets_get_the_bytes(local: LocalBroker, publisher: Client, size: int) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    socket = await local.subscriber("camera")
    broker = call_broker(local.bus)
    attached = await broker.tap_attach(filter='topic == "camera"', payload=True)
    body = {"secret": "token-123456789012", "padding": "." * size}
    await publisher.publish("camera", body)
    assert msgspec.msgpack.decode((await socket.recv_multipart())[2]) == [body]
    (record,) = (await broker.tap_next(tap=attached.tap, wait=10)).records
    assert record.size == len(codec.encode(body))
    assert "123456789012" not in repr(record)


@pytest.mark.parametrize("keeps_encoding", [False, True])
async def test_a_burst_of_medium_events_shares_slots_and_reaches_everybody(
    local: LocalBroker, publisher: Client, references: list[Reference], keeps_encoding: bool
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    socket = await local.subscriber("camera")
    bodies = [frame(number, 60_000) for number in range(16)]
    async with local.bus.subscribe("camera") as events:
        events.keeps_encoding = keeps_encoding
        for body in bodies:
            await publisher.publish("camera", body)
        assert [(await anext(events)).body for _ in bodies] == bodies
    assert len(references) == 2
    assert msgspec.msgpack.decode((await socket.recv_multipart())[2]) == bodies[:8]
    assert (await anext(local.bus.subscribe("camera"))).body == bodies[-1]
    assert (await local.bus.call("bus", "retained", topic="camera"))[0]["body"] == bodies[-1]
    broker = call_broker(local.bus)
    attached = await broker.tap_attach(filter='topic == "camera"', payload=True, last=60)
    records = (await broker.tap_next(tap=attached.tap, wait=10)).records
    assert records[0].payload_bytes > 60_000


async def test_another_node_gets_the_bytes(folder: Path, references: list[Reference]) -> None:
    async with cluster(folder, running=2) as (first, second):
        await pass_frames(first, second, WARM_UP_FRAMES + 3, node=1)
        assert list_segments()[0].stat().st_blocks
    assert not references


def fail(*arguments: object) -> None:
    raise OSError("no")


OBSTACLES: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "a broker without segments": lambda patch: patch.setattr(
        connections, "FEATURES", tuple(set(connections.FEATURES) - {SEGMENTS})
    ),
    "no files in memory": lambda patch: patch.setattr(segment, "_create_memory_file", fail),
    "no memory": lambda patch: patch.setattr(os, "posix_fallocate", fail),
    "no access to the publisher": lambda patch: patch.setattr(Segment, "open", fail),
    "a subscriber with too many segments": lambda patch: patch.setattr(reader, "MAX_MAPPED_SEGMENTS", 0),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_bytes_are_sent_if_a_segment_cannot_be_used(
    local: LocalBroker, references: list[Reference], monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    OBSTACLES[obstacle](monkeypatch)
    async with connect(local.folder) as publisher:
        await pass_frames(publisher, local.bus, WARM_UP_FRAMES + 3)
    assert not references
    assert not local.counters["unexpected"] and not local.counters["malformed"]


async def test_the_last_descriptors_are_left_to_the_program(local: LocalBroker, publisher: Client) -> None:
    await pass_frames(publisher, local.bus, 1)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest_free = os.dup(0)
    os.close(lowest_free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free + 2, limits[1]))
    try:
        await pass_frames(publisher, local.bus, WARM_UP_FRAMES + 1)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert not list_segments()


async def test_a_new_segment_is_used_after_a_restart_of_the_broker(folder: Path, references: list[Reference]) -> None:
    brokers = Brokers(folder)
    await brokers.start(1)
    async with covey.connect(folder / "1") as publisher, covey.connect(folder / "1") as subscriber:
        await pass_frames(publisher, subscriber, WARM_UP_FRAMES)
        unread = await subscriber.subscribe("camera").__aenter__()
        await publish_all(publisher, range(3))
        await wait_until(lambda: unread.backlog == 3)
        still = random.randbytes(SIZE)  # The publisher retains it in its slot.
        await publisher.publish("still", still)
        late = prepare_publish(publisher, "late", still)
        publisher.welcomed.clear()
        subscriber.welcomed.clear()
        await brokers.stop(1)
        await brokers.start(1)
        await publisher.welcomed.wait()
        await subscriber.welcomed.wait()
        send_prepared(publisher, [late])
        del late
        for topic in ("still", "late"):
            assert (await anext(subscriber.subscribe(topic))).body == still
        await pass_frames(publisher, subscriber, WARM_UP_FRAMES + 3)
        assert [(await anext(unread)).body for _ in range(3)] == [frame(number) for number in range(3)]
    await brokers.stop(1)
    assert len({reference.token for reference in references}) == 2
    assert not list_segments()


@pytest.mark.parametrize("has_publisher_exited", [False, True])
def test_a_reference_that_outlives_its_broker_does_not_find_a_later_event(has_publisher_exited: bool) -> None:
    sent: list[bytes] = []
    sender = writer.SegmentWriter(lambda envelope, body, shared_bytes: sent.append(body))
    for _ in range(writer.EVENTS_BEFORE_OFFER):
        sender.send(b"envelope", [b"warm-up"])
    offer = replace(Offer.decode(sent[-2]), pid=os.getpid())
    broker = Segment.open(offer, os.geteuid())
    broker.hold_all()
    subscriber = SegmentReader(lambda topic, body: None)
    subscriber.map(offer)
    for body in (b"first", b"second"):
        sender.send(b"envelope", [body])
    broker.release(0)
    broker.release(1)
    sender.send(b"envelope", [b"third"])
    first, second, third = map(Reference.decode, sent[-3:])
    if has_publisher_exited:
        del sender
    assert subscriber.find_body(first) is None
    assert subscriber.find_body(second) is None
    assert bytes(subscriber.find_body(third)) == b"third"


async def test_an_event_whose_slot_was_reclaimed_counts_as_missed(
    local: LocalBroker, publisher: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    async with local.bus.subscribe("camera") as events:
        await publish_all(publisher, range(1))
        await anext(events)
        with monkeypatch.context() as patch:
            patch.setattr(Segment, "hold", lambda *_: False)
            await publish_all(publisher, range(1, 3))
            await local.bus.call("bus", "ping")
        await publish_all(publisher, range(3, 4))
        event = await anext(events)
        assert (event.body, event.missed, events.missed) == (frame(3), 2, 2)
    assert not local.counters["read_refused"]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
async def test_a_forked_child_has_no_segment_and_releases_no_slot(local: LocalBroker, publisher: Client) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES)
    async with local.bus.subscribe("camera") as events:
        await publish_all(publisher, range(5))
        await wait_until(lambda: events.backlog == 5)
        if (child := os.fork()) == 0:
            events._receiver._queue.clear()
            os._exit(bool(list_segments()) or "memfd:covey" in Path("/proc/self/maps").read_text())
        assert os.waitpid(child, 0)[1] == 0  # noqa: ASYNC222
        await publish_all(publisher, range(5, 15))
        assert [(await anext(events)).body for _ in range(15)] == [frame(number) for number in range(15)]


def make_memory_file(token: bytes, size: int, seals: int) -> int:
    descriptor = segment._create_memory_file(f"covey-{token.hex()}")
    os.ftruncate(descriptor, size)
    fcntl.fcntl(descriptor, segment._F_ADD_SEALS, seals)
    return descriptor


def test_only_a_sealed_segment_of_its_owner_is_opened(tmp_path: Path) -> None:
    token = bytes(protocol.TOKEN_BYTES)
    os.mkfifo(tmp_path / "pipe")
    proper = make_memory_file(token, SEGMENT_BYTES, segment._SEALS)
    others = [
        os.open(tmp_path / "pipe", os.O_PATH),
        os.open(__file__, os.O_RDONLY),
        make_memory_file(b"another token...", SEGMENT_BYTES, segment._SEALS),
        make_memory_file(token, SEGMENT_BYTES, 0),
        make_memory_file(token, 1, segment._SEALS),
    ]
    try:
        Segment.open(Offer(token, proper, os.getpid()), os.geteuid())
        with pytest.raises(PermissionError):
            os.ftruncate(proper, 0)
        for descriptor, owner in [(proper, os.geteuid() + 1), *((other, os.geteuid()) for other in others)]:
            with pytest.raises(PermissionError):
                Segment.open(Offer(token, descriptor, os.getpid()), owner)
    finally:
        for descriptor in (proper, *others):
            os.close(descriptor)


async def test_invalid_references_and_offers_are_counted_and_dropped(
    local: LocalBroker, publisher: Client, references: list[Reference]
) -> None:
    await pass_frames(publisher, local.bus, WARM_UP_FRAMES + 1)
    (used,) = references
    new = replace(used, serial=used.serial + 1)
    request = codec.encode_envelope(Envelope(Kind.REQUEST, (1,), "", "bus", "bus.ping"))
    invalid = [
        used,
        replace(new, token=bytes(16)),
        replace(new, offset=SEGMENT_BYTES - 1),
        replace(new, size=codec.MAX_BODY_BYTES + 1),
        replace(new, serial=2**64 - 1),
        replace(new, envelope=b""),
        replace(new, envelope=request),
    ]
    for reference in invalid:
        publisher._outbox.connection.put(SHARED_EVENT_ENVELOPE, reference.encode())
    publisher._send_control(protocol.OFFER, b"\xc1")
    await publisher.flush()
    # Another client knows the token, but cannot publish from the segment.
    local.bus._outbox.connection.put(SHARED_EVENT_ENVELOPE, replace(new, serial=100).encode())
    await local.bus.call("bus", "ping")
    assert local.counters["malformed"] == len(invalid) + 2
    assert references == [used]
