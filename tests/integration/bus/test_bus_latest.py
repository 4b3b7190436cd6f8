"""Subscriptions with `latest=True` on real brokers: a slow reader gets the newest events, and nothing piles up."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import covey
import pytest
from covey.bus.messages import FEATURES, LATEST
from covey.bus.rpc.events import latest
from covey.bus.rpc.events.subscription import Subscription
from covey.bus.server.events import held
from covey.bus.server.routing import connections
from support.bus.brokers import Brokers
from support.waiting import wait_until


@pytest.fixture
async def brokers(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Brokers]:
    monkeypatch.setattr(latest, "ECHO_TIMEOUT_SECONDS", 3600)
    monkeypatch.setattr(latest, "POLL_ECHO_SECONDS", 3600)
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


@pytest.fixture
async def camera(brokers: Brokers) -> AsyncIterator[covey.Connection]:
    async with covey.connect(brokers.folder / "1") as camera:
        yield camera


async def publish(camera: covey.Connection, topic: str, *bodies: object) -> None:
    """Publish each event in a message of its own, and wait until the broker has them."""
    for body in bodies:
        await camera.publish(topic, body)
        await camera.flush()


async def read(events: Subscription, count: int) -> list[object]:
    return [(await anext(events)).body for _ in range(count)]


async def assert_has_no_more(camera: covey.Connection, events: Subscription) -> None:
    await publish(camera, "cam.end", "end")
    assert await read(events, 1) == ["end"]
    assert (events.missed, events.missed_is_exact) == (0, True)


def delivered(brokers: Brokers) -> int:
    return brokers.running[1][0].router.counters["events_delivered"]


async def test_the_broker_sends_only_the_events_that_are_read(
    brokers: Brokers, bus: covey.Connection, camera: covey.Connection
) -> None:
    async with bus.subscribe("cam.*", latest=True) as events:
        for first in (0, 20):
            await publish(camera, "cam.a", *range(first, first + 20))
            event = await anext(events)
            assert (event.body, event.sequence, event.missed, event.welcome) == (first + 19, first + 20, 0, False)
        for number in range(5):  # These form one batch.
            await camera.publish("cam.a", number)
        await camera.flush()
        assert await read(events, 1) == [4]
        assert not brokers.running[1][0].router.counters["events_dropped"]
        await assert_has_no_more(camera, events)
        assert delivered(brokers) == 4


async def test_a_busy_topic_does_not_starve_another(bus: covey.Connection, camera: covey.Connection) -> None:
    async with bus.subscribe("cam.*", latest=True) as events:
        await publish(camera, "cam.a", "a1")
        await publish(camera, "cam.b", "b1")
        await publish(camera, "cam.a", "a2")
        assert await read(events, 1) == ["a2"]
        await publish(camera, "cam.a", "a3")
        await publish(camera, "cam.b", "b2")
        assert await read(events, 2) == ["b2", "a3"]


async def test_an_event_that_has_arrived_unasked_is_replaced(bus: covey.Connection, camera: covey.Connection) -> None:
    await publish(camera, "cam.a", "retained")
    await publish(camera, "cam.b", "still retained")
    async with bus.subscribe("cam.*", latest=True) as events:
        await publish(camera, "cam.a", "newer")
        first, second = await anext(events), await anext(events)
        assert [(first.body, first.welcome), (second.body, second.welcome)] == [
            ("newer", False),
            ("still retained", True),
        ]
        with pytest.raises(covey.Timeout):
            await events.get(timeout=0.01)
        await bus.call("bus", "ping")
        await publish(camera, "cam.a", "for the read that has given up", "newest")
        assert await read(events, 1) == ["newest"]
        await assert_has_no_more(camera, events)


@pytest.mark.parametrize(
    ("pattern", "is_latest"), [("cam.a", False), ("cam.b", False), ("cam.*", False), ("cam.a", True), ("cam.*", True)]
)
async def test_topics_take_turns_beside_another_subscription_of_the_connection(
    bus: covey.Connection, camera: covey.Connection, pattern: str, is_latest: bool
) -> None:
    turns = ""
    async with bus.subscribe("cam.*", latest=True) as viewer, bus.subscribe(pattern, latest=is_latest) as other:
        for number in range(9):
            for name in "abc":
                await publish(camera, f"cam.{name}", number)
            await anext(other)
            event = await anext(viewer)
            assert event.body == number
            turns += event.topic[-1]
    assert sorted(turns[:3]) == list("abc")
    assert turns == turns[:3] * 3


async def test_polling_yields_the_newest_event_of_each_topic_in_turn(
    bus: covey.Connection, camera: covey.Connection
) -> None:
    async with bus.subscribe("cam.*", latest=True) as events:
        with pytest.raises(covey.Timeout):
            await events.get(timeout=0)
        for number, topic in enumerate(["cam.a", "cam.b"] * 3):
            await publish(camera, "cam.a", "outdated", number)
            await publish(camera, "cam.b", "outdated", number)
            event = await events.get(timeout=0)
            assert (event.topic, event.body) == (topic, number)


async def test_a_poll_takes_what_has_arrived_if_the_broker_does_not_answer(
    bus: covey.Connection, camera: covey.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(latest, "POLL_ECHO_SECONDS", 0.01)
    await publish(camera, "cam.a", "retained")
    async with bus.subscribe("cam.*", latest=True) as events:
        await bus.call("bus", "ping")
        monkeypatch.setattr(bus._subscriptions, "send_pull", lambda pull: None)
        assert (await events.get(timeout=0)).body == "retained"
        with pytest.raises(covey.Timeout):
            await events.get(timeout=0)


@pytest.mark.parametrize("pattern", ["cam.*", "cam.a"])
async def test_another_subscription_of_the_connection_still_gets_every_event(
    brokers: Brokers, bus: covey.Connection, camera: covey.Connection, pattern: str
) -> None:
    async with bus.subscribe("cam.*", latest=True) as newest:
        await publish(camera, "cam.a", "held")
        async with bus.subscribe(pattern, node=1) as every:
            assert await read(newest, 1) == await read(every, 1) == ["held"]
            await publish(camera, "cam.a", *range(5))
            assert await read(newest, 1) == [4]
            assert await read(every, 5) == list(range(5))
            assert every.missed == 0
        await bus.call("bus", "ping")
        before = delivered(brokers)
        await publish(camera, "cam.a", *range(5))
        assert delivered(brokers) == before
        assert await read(newest, 1) == [4]
        await assert_has_no_more(camera, newest)


async def test_two_readers_of_a_connection_each_get_the_newest(bus: covey.Connection, camera: covey.Connection) -> None:
    async with bus.subscribe("cam.*", latest=True) as fast, bus.subscribe("cam.*", latest=True) as slow:
        for number in range(3):
            await publish(camera, "cam.a", number)
            assert await read(fast, 1) == [number]
        await publish(camera, "cam.a", 3)
        assert await read(slow, 1) == await read(fast, 1) == [3]


async def test_the_newest_event_of_all_nodes_wins(
    brokers: Brokers, bus: covey.Connection, camera: covey.Connection
) -> None:
    await brokers.publish(2, "old")
    await brokers.publish(1, "new")
    async with bus.subscribe("job.*", node="all", latest=True) as events, covey.connect(brokers.folder / "2") as remote:
        assert await read(events, 1) == ["new"]
        for publishers in ((camera, remote), (remote, camera)):
            for publisher, body in zip(publishers, ("first", "second"), strict=True):
                await publish(publisher, "job.done", body)
                await bus.call("bus", "ping", node=2)  # The response follows that node's events.
            assert await read(events, 1) == ["second"]
        await publish(remote, "job.end", "end")
        assert await read(events, 1) == ["end"]
        assert events.missed == 0


@pytest.mark.slow
async def test_a_waiting_reader_continues_after_a_restart_of_the_broker(
    brokers: Brokers, bus: covey.Connection
) -> None:
    async with bus.subscribe("job.*", latest=True) as events:
        reading = asyncio.create_task(read(events, 1))
        await bus.call("bus", "ping")
        await brokers.stop(1)
        await brokers.start(1)
        await wait_until(lambda: brokers.running[1][0].router.fanout.held)
        await brokers.publish(1, "back")
        assert await reading == ["back"]
        assert events.missed == 0


async def test_an_ended_subscription_leaves_nothing_held(
    brokers: Brokers, bus: covey.Connection, camera: covey.Connection
) -> None:
    async with bus.subscribe("cam.*", latest=True) as events:
        await publish(camera, "cam.a", 1)
    await bus.call("bus", "ping")
    (store,) = brokers.running[1][0].router.fanout.held.values()
    assert (store.patterns, store._events, store._bytes) == (set(), {}, 0)
    assert [event async for event in events] == []


async def test_topics_beyond_the_limit_are_sent_at_once(
    bus: covey.Connection, camera: covey.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held, "MAX_LATEST_TOPICS", 1)
    monkeypatch.setattr(latest, "MAX_LATEST_TOPICS", 2)
    async with bus.subscribe("cam.*", latest=True) as events:
        for name in "abcd":
            await publish(camera, f"cam.{name}", f"old {name}", name)
        await bus.call("bus", "ping")
        assert await read(events, 3) == ["c", "d", "a"]
        assert events.missed == 1


@pytest.mark.slow
async def test_frames_beyond_the_retained_limit_all_arrive(bus: covey.Connection, camera: covey.Connection) -> None:
    async with bus.subscribe("cam.*", latest=True) as events:
        for number in range(14):
            await publish(camera, f"cam.{number % 7}", bytes([number]) * 6_000_000)
        assert [body[0] for body in await read(events, 7)] == list(range(7, 14))
        await assert_has_no_more(camera, events)


async def test_the_client_skips_events_if_its_broker_cannot(
    brokers: Brokers, camera: covey.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such is a broker of 0.10.0."""
    monkeypatch.setattr(connections, "FEATURES", tuple(name for name in FEATURES if name != LATEST))
    async with covey.connect(brokers.folder / "1") as bus, bus.subscribe("cam.*", latest=True) as events:
        await publish(camera, "cam.a", *range(5))
        await bus.call("bus", "ping")
        assert await read(events, 1) == [4]
        await assert_has_no_more(camera, events)
    assert not brokers.running[1][0].router.fanout.held


@pytest.mark.slow
async def test_a_blocking_reader_fetches_nothing_ahead(brokers: Brokers) -> None:
    def view() -> None:
        with covey.connect_sync(brokers.folder / "1") as bus, bus.subscribe("cam.*", latest=True) as events:
            with pytest.raises(covey.Timeout):
                events.get(timeout=0.01)
            for first in (0, 5):
                for number in range(first, first + 5):
                    bus.publish("cam.a", number)
                    bus.flush()
                assert next(events).body == first + 4
            assert (events.missed, events.backlog) == (0, 0)
        assert list(events) == []

    await asyncio.to_thread(view)
    assert delivered(brokers) == 3
