"""A connection that is bound to a cluster exchanges nothing with another one, and an unbound one follows its node."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import covey
import pytest
from covey.bus.messages import NodeInfo
from covey.bus.rpc.binding import ClusterBinding
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.testing import HostedCluster, clock, cluster
from support.nodes.hosted_commands import CommandNode, with_commands
from support.nodes.two_clusters import define_to, found_cluster

__all__ = ["clock", "cluster"]  # fixtures

DAY = NodeInfo(1, "n1", cluster_id="d" * 32, cluster_name="day")
NIGHT = NodeInfo(1, "n1", cluster_id="e" * 32, cluster_name="night")


@pytest.fixture
def visitor(cluster: Callable[..., HostedCluster]) -> CommandNode:
    """A node that is online in `test`, and also defined to `night`."""
    _, founder, node = with_commands(cluster(3, controllers={"host": {}}))
    found_cluster(founder)
    define_to(founder, node)
    return node


async def move(node: CommandNode, to: str) -> None:
    await node.bus.call("dcm", "node_move", to=to, timeout=120)


@pytest.mark.slow
def test_a_bound_connection_works_only_in_its_cluster(visitor: CommandNode, caplog) -> None:
    async def keep_writing(bus: covey.Connection) -> None:
        while True:
            try:
                await bus.registry.put("/app/bound", "test")
            except covey.WrongCluster:
                return
            except covey.CoveyError:
                await asyncio.sleep(0.01)

    async def scenario() -> None:
        with pytest.raises(covey.WrongCluster):
            await covey.connect(visitor.state, cluster="night").__aenter__()
        async with (
            covey.connect(visitor.state) as bound,
            covey.connect(visitor.state, cluster="test") as named,
            covey.connect(visitor.state, cluster="any") as unbound,
            bound.serve("echo", {"hello": lambda: "hello"}),
            bound.subscribe("news") as news,
        ):
            await unbound.call("dcm", "cluster_modify", name="day")
            await bound.publish("status", "of test")
            await bound.registry.put("/app/bound", "test")
            keys, hosts = bound.registry.watch("/app/other"), bound.resources.watch("Host")
            await anext(hosts)
            lock = bound.lock("work", ttl=30)
            await lock.acquire()
            waiting = asyncio.ensure_future(anext(keys))
            await asyncio.gather(keep_writing(bound), move(visitor, "night"))

            assert await unbound.registry.ls("/app/") == []
            assert caplog.text.count("but the node is in night") == 2
            await unbound.registry.put("/app/other", "night")
            await unbound.publish("news", "of night")
            for attempt in (
                waiting,
                anext(news),
                bound.lock("other").acquire(),
                bound.publish("status", 1),
                bound.publish("status", 1, durable=True),
                bound.queue("mail").put(1),
                named.registry.put("/app/bound", "test"),
            ):
                with pytest.raises(covey.WrongCluster):
                    await attempt
            with pytest.raises(covey.WrongCluster):
                async for _ in hosts:
                    pass
            with pytest.raises(covey.WrongCluster):
                await bound.wait_for_service("dcm")
            with pytest.raises(covey.NoService):
                await unbound.call("echo", "hello")
            await asyncio.sleep(10)
            assert not lock.held

            await move(visitor, "day")
            assert (await bound.registry.get("/app/bound")).value == "test"
            assert await unbound.call("echo", "hello") == "hello"
            async with unbound.subscribe("status") as statuses:
                assert (await anext(statuses)).body == "of test"

    visitor.run(scenario())


@pytest.mark.slow
def test_the_broker_stops_a_bound_client_that_has_not_noticed_the_move(visitor: CommandNode, monkeypatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(ClusterBinding, "follow", lambda *_, **__: None)
        async with covey.connect(visitor.state) as bound, bound.subscribe("news") as news:
            await bound.publish("status", "before")
            await move(visitor, "night")
            async with visitor.bus.subscribe("status") as statuses:
                await visitor.bus.publish("news", "of night")
                await bound.publish("status", "after")
                for service, method in (("bus", "ping"), ("dcm", "cluster_ls")):
                    with pytest.raises(covey.WrongCluster):
                        await bound.call(service, method, cluster=visitor.bus.node.cluster_id)
                for events in (statuses, news):
                    with suppress(TimeoutError):
                        pytest.fail(f"{await asyncio.wait_for(anext(events), 1)} has crossed the clusters")

    visitor.run(scenario())


async def test_an_early_connection_is_bound_to_the_first_cluster_before_it_has_heard_of_it(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _), covey.connect(folder) as bus:
        broker.configure(DAY, {})
        broker.configure(NIGHT, {})
        bus._send_hello()  # Neither this nor the call can name a cluster yet.
        with pytest.raises(covey.WrongCluster):
            await bus.call("bus", "ping")
        broker.configure(DAY, {})
        while bus.node != DAY:
            bus.welcomed.clear()
            await bus.welcomed.wait()
        await bus.call("bus", "ping")
