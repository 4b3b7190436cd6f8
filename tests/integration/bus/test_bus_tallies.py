"""A subscription counts every lost event, also with one topic for each and when no further event follows."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import covey
import pytest
from covey.bus.messages import Kind
from covey.bus.rpc.calls import batching
from covey.bus.rpc.events import subscription
from covey.bus.rpc.events.subscription import Subscription
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.events import retained, tallies
from covey.bus.transport import flow_control
from support.bus.brokers import Brokers
from support.bus.local_broker import break_connection, hold_reconnect
from support.waiting import wait_until

RETAINED = 20


@pytest.fixture
async def brokers(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Brokers]:
    monkeypatch.setattr(retained, "MAX_RETAINED_EVENTS", RETAINED)
    monkeypatch.setattr(batching, "MAX_RETAINED_EVENTS", RETAINED)
    brokers = Brokers(folder)
    try:
        for number in (1, 2):
            await brokers.start(number)
        yield brokers
    finally:
        for number in list(brokers.running):
            await brokers.stop(number)


@pytest.fixture
async def reader(brokers: Brokers) -> AsyncIterator[covey.Connection]:
    async with covey.connect(brokers.folder / "1") as bus:
        yield bus


async def publish_jobs(folder: Path, numbers: range) -> None:
    async with covey.connect(folder) as bus:
        for number in numbers:
            await bus.publish(f"job.{number}.done", number)
        await bus.call("bus", "ping")


async def read_all(events: Subscription, published: int) -> list[int]:
    """Read until that many events have been received or missed, and check that no more were counted."""
    received: list[int] = []
    while len(received) + events.missed < published:
        await wait_until(
            lambda: events._receiver._queue or events._receiver._overflow or len(received) + events.missed >= published
        )
        if events._receiver._queue or events._receiver._overflow:
            received.append((await anext(events)).body)
    assert len(set(received)) + events.missed == published and not events._receiver._queue
    return received


async def test_a_full_queue_is_counted_before_anything_is_read(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "MAX_QUEUED_EVENTS", 10)
    with await asyncio.to_thread(covey.connect_sync, brokers.folder / "1") as bus:
        events = await asyncio.to_thread(bus.subscribe, "job.*")
        await publish_jobs(brokers.folder / "1", range(100))
        await asyncio.to_thread(bus.call, "bus", "ping")
        assert (events.missed, events.missed_is_exact) == (80, True)
        await asyncio.to_thread(bus.close)


@pytest.mark.parametrize("node", [1, 2])
async def test_events_that_the_subscribers_broker_drops_are_counted(
    brokers: Brokers, reader: covey.Connection, monkeypatch: pytest.MonkeyPatch, node: int
) -> None:
    state, router = brokers.folder / str(node), brokers.running[1][0].router
    await publish_jobs(state, range(-3, 0))
    async with reader.subscribe("job.*", node=node) as events, reader.subscribe("job.5.*", node=node) as narrow:
        assert [(await anext(events)).body for _ in range(3)] == [-3, -2, -1]
        window = next(client.window for client in router.clients.values() if client.name == reader.name)
        try_add = flow_control.Window.try_add
        with monkeypatch.context() as patch:
            patch.setattr(
                flow_control.Window,
                "try_add",
                lambda self, kind, size: (self is not window or kind is not Kind.EVENT) and try_add(self, kind, size),
            )
            await publish_jobs(state, range(100))
            await reader.call("bus", "ping", node=node)
        reader._send_ack()
        assert 0 < len(await read_all(events, 100)) <= RETAINED
        assert await read_all(narrow, 1) == [] and events.missed_is_exact


async def publish_each(bus: covey.Connection, numbers: range) -> None:
    for number in numbers:
        await bus.publish("job.done", number)
        await bus.flush()


@pytest.mark.parametrize("node", [1, 2])
@pytest.mark.parametrize("other_subscriber", [None, "same client", "same node"])
async def test_events_before_the_confirmation_are_counted(
    brokers: Brokers, reader: covey.Connection, monkeypatch: pytest.MonkeyPatch, node: int, other_subscriber: str | None
) -> None:
    async with covey.connect(brokers.folder / str(node)) as publisher, covey.connect(brokers.folder / "1") as other:
        await publish_each(publisher, range(-3, 0))
        if other_subscriber:
            earlier = (reader if other_subscriber == "same client" else other).subscribe("job.done", node=node)
            await earlier.ready()
        await reader.call("bus", "ping", node=node)
        delayed = []
        with monkeypatch.context() as patch:
            patch.setattr(reader._subscriptions, "_send_control", lambda *message: delayed.append(message))
            events = reader.subscribe("job.done", node=node)
        await publish_each(publisher, range(10))
        while other_subscriber and (await anext(earlier)).body < 9:
            pass  # Events that are still on their way to this node would reach the new subscription too.
        reader._send_control(*delayed[0])
        await events.ready()
        # A broker confirms a shared subscription by itself, before the publishing node has sent its retained event.
        await wait_until(lambda: events._receiver._queue)
        await publish_each(publisher, range(10, 12))
        received = await read_all(events, 12)
        assert received == list(range(0 if other_subscriber == "same client" else 9, 12))
        await reader.call("bus", "ping", node=node)
        assert (events.missed, events.missed_is_exact) == (12 - len(received), True)


async def test_subscriptions_that_share_a_confirmation_each_count_from_their_own_start(
    brokers: Brokers, reader: covey.Connection
) -> None:
    async with covey.connect(brokers.folder / "2") as publisher, covey.connect(brokers.folder / "1") as other:
        await reader.call("bus", "ping", node=2)
        broker = brokers.running[1][0]
        broker.router.subscriptions.link_down(2)
        first = reader.subscribe("job.done", node=2)
        await publish_each(publisher, range(10))
        await asyncio.sleep(0.05)  # The two starts must differ by more than the confirmation's time in transit.
        second = other.subscribe("job.done", node=2)
        await publish_each(publisher, range(10, 15))
        broker.peers._on_link_up(2)
        for events in (first, second):
            assert (await events.get(10)).body == 14
        await wait_until(lambda: (first.missed, second.missed) == (14, 4))
        assert first.missed_is_exact and second.missed_is_exact


async def test_a_start_that_the_broker_has_forgotten_makes_the_total_an_estimate(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tallies, "MAX_RECENT_MESSAGES", 2)
    async with run_broker(BrokerSettings(f"{folder}/run")), covey.connect(folder) as bus:
        await publish_each(bus, range(1))
        await asyncio.sleep(0.2)  # The broker knows a subscription's start only to within a round trip.
        delayed = []
        with monkeypatch.context() as patch:
            patch.setattr(bus._subscriptions, "_send_control", lambda *message: delayed.append(message))
            events = bus.subscribe("job.done")
        await publish_each(bus, range(1, 10))
        bus._send_control(*delayed[0])
        assert (await events.get(10)).body == 9
        await wait_until(lambda: events.missed)  # After a pause between its clocks, the client asks a second time.
        assert (events.missed, events.missed_is_exact) == (1, False)


async def test_a_block_owes_no_event_from_before_its_entry(brokers: Brokers, reader: covey.Connection) -> None:
    before = datetime.now(UTC)
    for number in range(3):  # The broker gets these after the call of `subscribe`.
        await reader.publish("job.done", number)
    async with reader.subscribe("job.done") as events:
        retained_event = await events.get(10)
        between = datetime.now(UTC)
        await publish_each(reader, range(3, 4))
        new_event = await events.get(10)
        assert (retained_event.welcome, new_event.welcome, events.missed) == (True, False, 0)
        assert before <= retained_event.published_at <= between <= new_event.published_at <= datetime.now(UTC)


@pytest.mark.slow
async def test_an_app_handles_or_logs_each_event_of_a_partition(
    brokers: Brokers, reader: covey.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    app, handled = covey.App("reader"), []

    @app.event("job.*")
    async def handle(number: int, event: covey.Event) -> None:
        handled.append((number, event.published_at))

    await publish_jobs(brokers.folder / "2", range(-3, 0))
    async with app.running(brokers.folder / "1"):
        await reader.call("bus", "cut", out=["127.1.0.2"], into=["127.1.0.2"])
        await publish_jobs(brokers.folder / "2", range(100))
        await wait_until(lambda: not brokers.running[1][0].router.fanout.confirmed)
        healed_at = datetime.now(UTC)
        await reader.call("bus", "heal")
        await wait_until(lambda: f"has missed {100 - len(handled)} events of 'job.*'" in caplog.text)
    assert handled and all(number >= 0 and published_at < healed_at for number, published_at in handled)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["partition", "restart", "reconnection"])
async def test_an_outage_on_the_subscribers_side_is_counted_exactly(
    brokers: Brokers, reader: covey.Connection, fault: str
) -> None:
    async with (
        covey.connect(brokers.folder / "1") as other,
        reader.subscribe("job.*", node="all") as events,
        other.subscribe("job.*", node=2) as second,
    ):
        await publish_jobs(brokers.folder / "2", range(5))
        for each in (events, second):
            assert await read_all(each, 5) == list(range(5))
        if fault == "partition":
            await reader.call("bus", "cut", out=["127.1.0.2"], into=["127.1.0.2"])
            await publish_jobs(brokers.folder / "2", range(5, 105))
            await wait_until(lambda: not brokers.running[1][0].router.fanout.confirmed)
            await reader.call("bus", "heal")
        elif fault == "restart":
            await brokers.stop(1)
            await publish_jobs(brokers.folder / "2", range(5, 105))
            await brokers.start(1)
        else:
            reconnection = hold_reconnect(reader)
            break_connection(reader)
            await publish_jobs(brokers.folder / "2", range(5, 105))
            reconnection.set()
        assert len(await read_all(second, 100)) > 0 and second.missed_is_exact
        covers_restarted_node = fault == "restart"
        assert 0 < len(await read_all(events, 100 + covers_restarted_node)) <= RETAINED
        assert events.missed_is_exact is not covers_restarted_node


@pytest.mark.parametrize("node", [1, 2])
async def test_a_restart_of_the_publishers_broker_never_looks_like_no_loss(
    brokers: Brokers, reader: covey.Connection, node: int
) -> None:
    async with reader.subscribe("job.*", node=node) as events:
        assert (events.missed, events.missed_is_exact) == (0, True)
        await brokers.stop(node)
        await brokers.start(node)
        await wait_until(lambda: events.missed)
        assert (events.missed, events.missed_is_exact) == (1, False)


async def test_a_tally_that_was_dropped_in_an_outage_makes_the_total_an_estimate(
    brokers: Brokers, reader: covey.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tallies, "MAX_TALLIES", 1)
    async with reader.subscribe("job.*") as events, covey.connect(brokers.folder / "1") as other:
        reconnection = hold_reconnect(reader)
        break_connection(reader)
        await wait_until(lambda: not brokers.running[1][0].router.fanout.exact_subscribers(0, "job.*"))
        unread = other.subscribe("other")
        await unread.ready()
        reconnection.set()
        await wait_until(lambda: events.missed)
        assert not events.missed_is_exact
