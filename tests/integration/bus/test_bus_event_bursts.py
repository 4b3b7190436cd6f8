"""A publisher that is faster than its broker waits for room, in order, and never for a subscriber."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import covey
import pytest
from covey.bus.rpc import client
from covey.bus.transport import ipc
from support.bus.brokers import Brokers

pytestmark = pytest.mark.slow


@pytest.fixture
async def brokers(folder: Path) -> AsyncIterator[Brokers]:
    brokers = Brokers(folder)
    await brokers.start(1)
    try:
        yield brokers
    finally:
        for number in list(brokers.running):
            await brokers.stop(number)


@pytest.fixture
async def bus(brokers: Brokers) -> AsyncIterator[covey.Connection]:
    async with covey.connect(brokers.folder / "1") as bus:
        yield bus


def use_up_room(bus: covey.Connection) -> None:
    """Count bytes that the broker does not confirm, as if it had stopped reading."""
    bus._outbox.connection.sent_bytes += ipc.MAX_UNCONFIRMED_EVENT_BYTES


async def test_a_burst_of_frames_passes_a_subscriber_that_reads_nothing(
    brokers: Brokers, bus: covey.Connection
) -> None:
    frame = os.urandom(6_000_000)
    async with covey.connect(brokers.folder / "1") as stuck, stuck.subscribe("cam.a"):
        for _ in range(20):
            await bus.publish("cam.a", frame)
        await bus.call("bus", "ping")
        async with bus.subscribe("cam.a") as events:
            assert (await anext(events)).sequence == 20


async def test_a_recorder_may_fall_eight_frames_behind(bus: covey.Connection) -> None:
    async with bus.subscribe("cam.a") as events:
        for number in range(8):
            await bus.publish("cam.a", bytes([number]) * 6_000_000)
            await bus.call("bus", "ping")
        assert events.missed == 0
        assert [(await anext(events)).body[0] for _ in range(8)] == list(range(8))


async def test_waiting_events_keep_their_order_and_content(bus: covey.Connection) -> None:
    async with bus.subscribe("cam.*") as events:
        await bus.publish("cam.a", [0])
        use_up_room(bus)
        body = [0]
        publishing = []
        for number in range(1, 6):
            body[0] = number
            publishing.append(asyncio.create_task(bus.publish("cam.a", body)))
            await asyncio.sleep(0)
        publishing.pop(2).cancel()
        bus._outbox.connection.request_confirmation()
        await publishing[0]
        await bus.publish("cam.a", [6])
        received = [await anext(events) for _ in range(6)]
        assert [event.body[0] for event in received] == [0, 1, 2, 4, 5, 6]
        assert events.missed == 0


async def test_a_broker_that_reads_nothing_causes_overloaded(
    bus: covey.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "DEFAULT_TIMEOUT_SECONDS", 0.05)
    use_up_room(bus)
    with pytest.raises(covey.Overloaded, match=r"has waited 0\.05 s") as raised:
        await bus.publish("cam.a", 1)
    assert not raised.value.may_have_run


async def test_a_waiting_event_fails_when_the_connection_ends(brokers: Brokers, bus: covey.Connection) -> None:
    use_up_room(bus)
    publishing = asyncio.create_task(bus.publish("cam.a", 1))
    await brokers.stop(1)
    with pytest.raises(covey.ConnectionLost):
        await publishing
