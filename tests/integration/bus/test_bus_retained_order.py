"""What a late joiner gets from real brokers: the order of retained events across nodes, and which of them survive."""

import os
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import covey
import pytest
from covey.bus.rpc.events import subscription
from covey.bus.rpc.events.subscription import Subscription
from support.bus.brokers import Brokers
from support.waiting import wait_until

HOUR_MICROSECONDS = 3600 * 10**6


@pytest.fixture
async def brokers(folder: Path) -> AsyncIterator[Brokers]:
    brokers = Brokers(folder)
    try:
        await brokers.start(1)
        await brokers.start(2)
        yield brokers
    finally:
        for number in list(brokers.running):
            await brokers.stop(number)


@pytest.fixture
async def bus(brokers: Brokers) -> AsyncIterator[covey.Connection]:
    async with covey.connect(brokers.folder / "1") as bus:
        yield bus


async def read_to_end(brokers: Brokers, events: Subscription) -> list[object]:
    """Return the bodies before an event that the other node publishes now."""
    async with covey.connect(brokers.folder / "2") as other:
        await other.publish("job.end", None)
    bodies = []
    while (event := await anext(events)).topic != "job.end":
        bodies.append(event.body)
    return bodies


@pytest.mark.parametrize("latest", [False, True])
@pytest.mark.parametrize(("first", "second"), [(1, 2), (2, 1)])
async def test_the_event_of_an_exited_publisher_yields_to_a_newer_one_on_another_node(
    brokers: Brokers, bus: covey.Connection, first: int, second: int, latest: bool
) -> None:
    await brokers.publish(first, "old")
    await brokers.publish(second, "new")
    for _ in range(2):  # The second subscription joins one that the other node has confirmed.
        events = await bus.subscribe("job.*", node="all", latest=latest).__aenter__()
        assert (await anext(events)).body == "new"
    assert await read_to_end(brokers, events) == []
    assert events.missed == 0


async def test_a_latest_reader_waits_for_a_newer_frame_that_is_still_on_its_way(
    brokers: Brokers, bus: covey.Connection
) -> None:
    frame = os.urandom(1_000_000)
    await brokers.publish(1, "old")
    await brokers.publish(2, frame)
    async with bus.subscribe("job.*", node="all", latest=True) as events:
        assert (await anext(events)).body == frame


@pytest.mark.parametrize("latest", [False, True])
@pytest.mark.parametrize(("is_other_down", "expected"), [(False, "new"), (True, "old")])
async def test_a_poll_waits_for_the_other_nodes_but_not_forever(
    brokers: Brokers,
    bus: covey.Connection,
    monkeypatch: pytest.MonkeyPatch,
    latest: bool,
    is_other_down: bool,
    expected: str,
) -> None:
    await brokers.publish(1, "old")
    await brokers.publish(2, "new")
    if is_other_down:
        monkeypatch.setattr(subscription, "PEERS_CONFIRM_SECONDS", 0.05)
        await brokers.stop(2)
    events, event = bus.subscribe("job.*", node="all", latest=latest), None
    while event is None:
        with suppress(covey.Timeout):
            event = await events.get(timeout=0)
    assert event.body == expected


async def test_the_events_of_connected_publishers_come_oldest_first(brokers: Brokers, bus: covey.Connection) -> None:
    async with covey.connect(brokers.folder / "2") as other:
        for publisher, body in ((other, "old"), (bus, "new")):
            await publisher.publish("job.done", body)
            await publisher.flush()
        events = bus.subscribe("job.*", node="all")
        assert [(await anext(events)).body for _ in range(2)] == ["old", "new"]


@pytest.mark.parametrize("hours", [-1, 1])
@pytest.mark.parametrize(("first", "second"), [(1, 2), (2, 1)])
async def test_a_wrong_clock_does_not_change_the_order(
    brokers: Brokers, bus: covey.Connection, monkeypatch: pytest.MonkeyPatch, hours: int, first: int, second: int
) -> None:
    tallies = brokers.running[2][0].router.fanout.tallies
    true_stamp = tallies.stamp
    monkeypatch.setattr(tallies, "stamp", lambda: true_stamp() + hours * HOUR_MICROSECONDS)
    # The two events must be further apart than a round trip, however busy the host is.
    early = brokers.running[first][0].router.fanout.tallies
    with monkeypatch.context() as patch:
        stamp = early.stamp
        patch.setattr(early, "stamp", lambda: stamp() - HOUR_MICROSECONDS // 60)
        await brokers.publish(first, "old")
    await brokers.publish(second, "new")
    for _ in range(2):
        events = await bus.subscribe("job.*", node="all").__aenter__()
        assert (await anext(events)).body == "new"
    assert await read_to_end(brokers, events) == []


@pytest.mark.slow
async def test_a_node_that_returns_does_not_bring_back_an_old_event(
    brokers: Brokers, bus: covey.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "PEERS_CONFIRM_SECONDS", 0.01)
    await brokers.publish(2, "old")
    await brokers.stop(2)
    await brokers.publish(1, "new")
    async with bus.subscribe("job.*", node="all") as events:
        assert (await anext(events)).body == "new"
        await brokers.start(2)
        await wait_until(lambda: brokers.running[1][0].router.fanout.remote_retained.events)
        assert await read_to_end(brokers, events) == []


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
async def test_frames_do_not_push_out_a_little_state(brokers: Brokers, bus: covey.Connection, restarts: bool) -> None:
    """After a restart, the broker has only what the publisher has kept for it."""
    frame = os.urandom(6_000_000)
    await bus.publish("camera.state", "on")
    for number in range(6):
        await bus.publish(f"camera.frame{number}", frame)
        await bus.flush()
    if restarts:
        await brokers.stop(1)
        (brokers.folder / "1" / "run" / "last").unlink()
        await brokers.start(1)
        retained = brokers.running[1][0].router.fanout.retained
        await wait_until(lambda: any(topic == "camera.frame5" for _, _, topic in retained.events))
    async with bus.subscribe("camera.state") as events:
        assert (await events.get(timeout=5)).body == "on"
