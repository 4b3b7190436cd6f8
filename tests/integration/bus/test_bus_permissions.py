"""A user without a role gets only the events of its application's topics, and learns of each refusal."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.bus.messages import GRANTS_TOPIC, Role
from covey.bus.rpc.services import registrar
from covey.bus.server.grants import OPEN_TOPICS, Grant
from covey.components.interfaces.liveness import CLOCK_TOPIC
from support.bus.brokers import Brokers
from support.bus.local_broker import LocalBroker, break_connection, local  # noqa: F401
from support.bus.other_users import AS_USER, UID, other_users
from support.waiting import wait_until

SHOP = {UID: Grant(("shop",), services=("shop",), topics=("shop.*", "news"), calls=("till",))}


class Pair:
    """Two brokers with an admin on each. The user of `app` is the application `shop`, but only on the first."""

    def __init__(self, brokers: Brokers, admins: dict[int, covey.Connection], app: covey.Connection) -> None:
        self.brokers, self.admins, self.app = brokers, admins, app
        self.broker = brokers.running[1][0]

    async def publish(self, number: int, *bodies: Any) -> None:
        for body in bodies:
            await self.admins[number].publish("shop.sold", body)
            await self.admins[number].flush()


@pytest.fixture
async def pair(folder: Path) -> AsyncIterator[Pair]:
    brokers = Brokers(folder)
    for number in (1, 2):
        await brokers.start(number)
    brokers.running[1][0].router.directory.reserve(["bus", "dcm", "liveness"])
    brokers.running[1][0].local.set_grants(SHOP)
    with other_users():
        async with (
            covey.connect(folder / "1") as first,
            covey.connect(folder / "2") as second,
            covey.connect(folder / "1", name=AS_USER) as app,
        ):
            yield Pair(brokers, {1: first, 2: second}, app)
    for number in (1, 2):
        await brokers.stop(number)


NODES = [(None, 1), (1, 1), ("n2", 2), ("all", 2)]
"""A subscription's `node`, and a node whose events it gets."""


async def test_only_the_topics_of_the_entry_can_be_read(pair: Pair) -> None:
    hints = {
        "bank.paid": "add 'bank.paid' to `applications.shop.topics`",
        "news.*": "add 'news.*' to `applications.shop.topics`",
        **dict.fromkeys(("*", "dcm.crash", "liveness.*", GRANTS_TOPIC), "security.roles.operator"),
    }
    for node, publisher in NODES:
        await pair.publish(publisher, "sold")
        async with pair.app.subscribe("shop.*", node=node) as events:
            assert (await events.get(10)).body == "sold"
        for pattern, hint in hints.items():
            with pytest.raises(covey.Denied) as denial:
                await pair.app.subscribe(pattern, node=node).get(10)
            assert hint in denial.value.hint
    for node in (1, 2):
        assert [each["body"] for each in await pair.app.call("bus", "retained", topic="shop.*", node=node)] == ["sold"]
        for pattern in ("*", "bank.paid"):
            with pytest.raises(covey.Denied):
                await pair.app.call("bus", "retained", topic=pattern, node=node)


async def test_everybody_can_follow_the_clock(pair: Pair) -> None:
    assert {CLOCK_TOPIC} == OPEN_TOPICS
    for grants in ({}, None):
        pair.broker.local.set_grants(grants)
        async with pair.app.subscribe(CLOCK_TOPIC):
            assert await pair.app.call("bus", "retained", topic=CLOCK_TOPIC) == []


@pytest.mark.parametrize("is_rejoining", [False, True])
async def test_a_withdrawn_grant_ends_the_subscriptions(pair: Pair, is_rejoining: bool) -> None:
    subscriptions = [pair.app.subscribe("shop.*", node=node) for node, _ in NODES]
    kept = pair.app.subscribe("news")
    await asyncio.gather(*(each.ready() for each in (*subscriptions, kept)))
    if is_rejoining:
        pair.broker.local.set_grants(None)
    pair.broker.local.set_grants({UID: Grant(("shop",), topics=("news",))})
    await pair.publish(1, "private")
    for subscription in subscriptions:
        with pytest.raises(covey.Denied, match="shop"):
            await subscription.get(10)
    await pair.admins[1].publish("news", "public")
    assert (await kept.get(10)).body == "public"
    assert pair.brokers.remote_subscriptions(1) == []


@pytest.mark.parametrize("read_only", [False, True])
async def test_a_withdrawn_role_ends_a_subscription(pair: Pair, folder: Path, read_only: bool) -> None:
    async with covey.connect(folder / "1", name=AS_USER, read_only=read_only) as bus:
        pair.broker.local.set_roles({UID: Role.OPERATOR})
        async with bus.subscribe("bank.*") as events, bus.subscribe("shop.*") as own:
            pair.broker.local.set_roles({})
            with pytest.raises(covey.Denied):
                await events.get(10)
            await pair.publish(1, "sold")
            assert (await own.get(10)).body == "sold"


@pytest.mark.parametrize(("node", "publisher"), NODES)
@pytest.mark.parametrize("reconnects", [False, True])
async def test_a_rejoin_pauses_a_subscription_and_counts_its_losses(
    pair: Pair, node: int | str | None, publisher: int, reconnects: bool
) -> None:
    async with pair.app.subscribe("shop.*", node=node) as events:
        await pair.publish(publisher, 1)
        assert (await events.get(10)).body == 1
        pair.broker.local.set_grants(None)
        if reconnects:
            break_connection(pair.app)
            await pair.app.welcomed.wait()
        # Events that are sent before the pause has reached their node could still arrive after its end.
        fanout = pair.brokers.running[publisher][0].router.fanout
        await wait_until(lambda: not fanout.subscribers(0, "shop.sold"))
        await pair.publish(publisher, 2, 3, 4)
        await pair.app.call("bus", "ping")
        assert events.backlog == 0
        pair.broker.local.set_grants(SHOP)
        event = await events.get(10)
        assert (event.body, event.missed) == (4, 2)
        await pair.publish(publisher, 5)
        assert (await events.get(10)).body == 5
        assert (events.missed, events.missed_is_exact) == (2, True)


@pytest.mark.parametrize(("node", "publisher"), NODES)
async def test_a_new_subscription_waits_until_its_node_has_rejoined(
    pair: Pair, node: int | str | None, publisher: int
) -> None:
    pair.broker.local.set_grants(None)
    events, forbidden = pair.app.subscribe("shop.*", node=node), pair.app.subscribe("bank.*", node=node)
    await pair.publish(publisher, 1, 2, 3)
    await pair.app.call("bus", "ping")
    pair.broker.local.set_grants(SHOP)
    assert (await events.get(10)).body == 3
    await wait_until(lambda: events.missed == 2)
    with pytest.raises(covey.Denied, match="bank"):
        await forbidden.get(10)


async def test_a_rejoining_node_forgets_a_closed_subscription(pair: Pair) -> None:
    async with pair.app.subscribe("shop.*", node="all"):
        pair.broker.local.set_grants(None)
    await pair.app.call("bus", "ping")
    pair.broker.local.set_grants(SHOP)
    assert not any(client.subscriptions for client in pair.broker.router.clients.values())


async def test_a_service_waits_for_its_rejoining_node_without_an_error(
    pair: Pair, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registrar, "RESTORE_RETRY_SECONDS", 0.01)
    caplog.set_level("DEBUG", registrar.log.name)
    async with pair.app.serve("shop", {}):
        pair.broker.local.set_grants(None)
        break_connection(pair.app)
        await wait_until(lambda: "'shop' waits for its node to join" in caplog.text)
        pair.broker.local.set_grants(SHOP)
        await pair.admins[1].wait_for_service("shop")
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_the_tap_and_the_names_of_topics_need_an_operator(pair: Pair) -> None:
    for method in ("tap_attach", "tap_classes", "tap_status", "subscriptions", "link_backlogs"):
        with pytest.raises(covey.Denied):
            await pair.app.call("bus", method)


async def test_only_an_operator_stays_connected_to_the_events_socket(
    local: LocalBroker,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    socket = await local.subscriber("shop.")
    # The test's own user runs the broker, and is always an admin.
    monkeypatch.setattr(local.broker.local, "_role_of", lambda uid: Role.LOOK)
    local.broker.local.set_roles({})
    assert local.broker.local.plain_subscribers == 0
    while local.counters["subscribe_refused"] < 3:  # The socket keeps connecting.
        local.broker.publish("shop.sold", {})
        assert not await socket.poll(5)
    monkeypatch.undo()
    while not await socket.poll(10):
        local.broker.publish("shop.sold", {})


async def test_a_change_of_the_grants_is_published(pair: Pair) -> None:
    async with pair.admins[1].subscribe(GRANTS_TOPIC) as events:
        assert (await events.get(10)).welcome
        pair.broker.local.set_grants({})
        assert not (await events.get(10)).welcome


async def test_a_method_without_a_role_admits_only_operators_and_applications_that_list_it(pair: Pair) -> None:
    @covey.verb(routine=True)
    def total() -> int:
        return 7

    async with pair.admins[2].serve("till", {"total": total}):
        for grant in (Grant(calls=("till",)), Grant(services=("till",))):
            pair.broker.local.set_grants({UID: grant})
            assert await pair.app.call("till", "total", node=2) == 7
        pair.broker.local.set_grants({})
        with pytest.raises(covey.Denied, match="needs the role operator"):
            await pair.app.call("till", "total", node=2)


# --- denied events ----------------------------------------------------------------------------------------------


async def test_a_flush_raises_each_denial_once(pair: Pair) -> None:
    await pair.app.publish("bank.paid", 1)
    await pair.app.publish("shop.sold", 1)
    with pytest.raises(covey.Denied, match=r"bank\.paid"):
        await pair.app.flush()
    await pair.app.flush()
    await pair.app.publish("bank.paid", 2)
    await wait_until(lambda: pair.app._denial)
    with pytest.raises(covey.Denied):
        pair.app.flush()


async def test_closing_raises_a_denial_unless_another_error_is_in_flight(pair: Pair, folder: Path) -> None:
    with pytest.raises(covey.Denied, match=r"bank\.paid"):
        async with covey.connect(folder / "1", name=AS_USER) as bus:
            await bus.publish("bank.paid", 1)
    assert bus.closed
    with pytest.raises(KeyError):
        async with covey.connect(folder / "1", name=AS_USER) as bus:
            await bus.publish("bank.paid", 1)
            raise KeyError


async def test_the_blocking_client_raises_denials(pair: Pair, folder: Path) -> None:
    def use() -> None:
        with pytest.raises(covey.Denied, match=r"bank\.closed"), covey.connect_sync(folder / "1", name=AS_USER) as bus:
            with pytest.raises(covey.Denied):
                bus.subscribe("bank.*")
            bus.publish("bank.flushed", 1)
            with pytest.raises(covey.Denied, match=r"bank\.flushed"):
                bus.flush()
            for number in range(50):  # This is a burst.
                bus.publish("shop.sold", number)
            bus.publish("bank.closed", 1)
        assert bus.closed
        with pytest.raises(KeyError), covey.connect_sync(folder / "1", name=AS_USER) as bus:
            bus.publish("bank.paid", 1)
            raise KeyError

    await asyncio.to_thread(use)


async def test_an_event_that_a_rejoining_node_drops_is_only_logged(
    pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    pair.broker.local.set_grants(None)
    await pair.app.publish("shop.sold", 1)
    await pair.app.flush()
    assert "it dropped the plain event shop.sold" in caplog.text
