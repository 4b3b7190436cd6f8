"""Subscriptions to other nodes and to all of them, on real brokers: membership, partitions and restarts."""

from collections.abc import AsyncIterator
from pathlib import Path

import covey
import pytest
from covey.bus.rpc.events import subscription
from covey.bus.rpc.events.subscription import Subscription
from covey.bus.server.events import retained
from support.bus.brokers import Brokers
from support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("slow_transit")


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


async def read_until(events: Subscription, last_body: object) -> list[covey.Event]:
    received = [await anext(events)]
    while received[-1].body != last_body:
        received.append(await anext(events))
    return received


@pytest.mark.slow
async def test_all_follows_the_defined_nodes_through_a_broker_restart(brokers: Brokers, bus: covey.Connection) -> None:
    async with bus.subscribe("job.*", node="all") as events:
        for number in (1, 2):
            await brokers.publish(number, number)
            event = await anext(events)
            assert (event.node, event.body, event.missed) == (number, number, 0)
        await brokers.stop(1)
        await brokers.publish(2, "while n1 was down")
        await brokers.start(1)
        assert (await anext(events)).body == "while n1 was down"
        brokers.names[3] = "n3"
        await brokers.start(3)
        for body in ("first", "second"):  # The link to the new node may not be up yet.
            await brokers.publish(3, body)
        assert [event.body for event in await read_until(events, "second")] == ["first", "second"]
        await brokers.stop(2)
        del brokers.names[2]
        brokers.configure()
        await wait_until(lambda: brokers.remote_subscriptions(1) == [(3, "job.*")])
    await wait_until(lambda: not brokers.remote_subscriptions(1))


async def test_all_does_not_wait_for_a_node_that_is_down(
    brokers: Brokers, bus: covey.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "PEERS_CONFIRM_SECONDS", 0.01)
    await brokers.stop(2)
    async with bus.subscribe("job.*", node="all") as events:
        await brokers.start(2)
        await brokers.publish(2, "back")
        assert (await anext(events)).body == "back"


async def test_a_node_named_all_keeps_its_meaning(brokers: Brokers, bus: covey.Connection) -> None:
    brokers.names[2] = "all"
    brokers.configure()
    async with bus.subscribe("job.*", node="all") as events:
        for number in (1, 2):
            await brokers.publish(number, number)
        assert (await anext(events)).body == 2


@pytest.mark.slow
@pytest.mark.parametrize(("node", "kept", "delivered"), [("n2", 1000, 25), ("all", 5, 15)])
async def test_events_of_short_lived_clients_during_a_partition_are_delivered_or_counted(
    brokers: Brokers, bus: covey.Connection, monkeypatch: pytest.MonkeyPatch, node: str, kept: int, delivered: int
) -> None:
    monkeypatch.setattr(retained, "MAX_SUPERSEDED_EVENTS", kept)
    fanout = brokers.running[1][0].router.fanout
    async with bus.subscribe("job.*", node=node) as events:
        await wait_until(lambda: fanout.confirmed)
        await bus.call("bus", "cut", out=["127.1.0.2"], into=["127.1.0.2"])
        for number in range(25):
            await brokers.publish(2, number)
        await wait_until(lambda: not fanout.confirmed)
        await bus.call("bus", "heal")
        received = await read_until(events, 24)
    assert [event.body for event in received] == list(range(25 - delivered, 25))
    assert sum(event.missed for event in received) == 25 - delivered


async def test_invalid_and_foreign_patterns_are_reported(bus: covey.Connection) -> None:
    with pytest.raises(covey.UsageError):
        await bus.subscribe("job.*.done", node="all").ready()
    for pattern in ("job.>", "job.#", "job/+/done"):
        with pytest.warns(UserWarning, match=r"did you mean 'job\.\*'"):
            await bus.subscribe(pattern).aclose()


@pytest.mark.parametrize("node", [None, 2, "all"])
async def test_a_pattern_that_is_too_long_is_refused(bus: covey.Connection, node: int | str | None) -> None:
    await bus.subscribe("x" * 255, node=node).ready()
    for length in (256, 511, 100_000, 20_000_000):
        with pytest.raises(covey.UsageError, match="at most 255 characters"):
            await bus.subscribe("x" * length, node=node).ready()


async def test_a_change_of_the_nodes_identity_does_not_confirm_a_service(brokers: Brokers) -> None:
    async with covey.connect(brokers.folder / "1") as first, covey.connect(brokers.folder / "1") as second:
        async with first.serve("shop", {}):
            brokers.names[1] = "renamed"
            brokers.configure()  # The welcome that announces this crosses the next hello.
            with pytest.raises(covey.NameTaken):
                async with second.serve("shop", {}):
                    pass
        assert second.node.name == "renamed"
