"""`covey lab cut`: a broker drops traffic to and from given hosts until it is healed."""

import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from covey.bus.messages import NodeInfo, Peer, SubnetRoute
from covey.bus.rpc.client import Client
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.errors import CoveyError, Refused
from support.nodes.with_fake_dcm import free_port

HOSTS = {1: "127.1.0.1", 2: "127.1.0.2"}


@asynccontextmanager
async def pair(lab: bool) -> AsyncIterator[dict[int, tuple[Broker, Client]]]:
    """Run two brokers that know each other."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cv", dir="/tmp")))
        nodes, port = {}, free_port()
        for number, host in HOSTS.items():
            settings = BrokerSettings(str(folder / f"n{number}"), (f"{host}/16",), port, lab=lab)
            nodes[number] = await stack.enter_async_context(run_broker(settings))
        for number, (broker, _) in nodes.items():
            other = 3 - number
            peers = {other: Peer(f"n{other}", (f"{HOSTS[other]}:{port}",))}
            broker.configure(NodeInfo(number, f"n{number}", "", "c1", "lab"), peers, {"127.1.0.0/16": SubnetRoute("A")})
        yield nodes


async def test_a_node_outside_a_lab_refuses_to_cut_or_heal() -> None:
    async with pair(lab=False) as nodes:
        _, client = nodes[1]
        for verb, arguments in (("cut", {"out": [HOSTS[2]], "into": []}), ("heal", {})):
            with pytest.raises(Refused, match="only on a lab node"):
                await client.call("bus", verb, **arguments)
        assert (await client.call("bus", "status", node=2))["node"]["number"] == 2


async def test_a_cut_drops_traffic_until_it_is_healed() -> None:
    async with pair(lab=True) as nodes:
        _, client = nodes[1]
        assert (await client.call("bus", "status", node=2))["node"]["number"] == 2
        await client.call("bus", "cut", out=[HOSTS[2]], into=[])
        before = {row["service"]: row["messages_out"] for row in await client.call("bus", "traffic")}
        with pytest.raises(CoveyError):
            await client.call("bus", "status", node=2, timeout=0.5)
        after = {row["service"]: row["messages_out"] for row in await client.call("bus", "traffic")}
        assert after["bus"] == before["bus"], "dropped messages are not counted as sent"
        await client.call("bus", "heal")
        assert (await client.call("bus", "status", node=2, timeout=10.0))["node"]["number"] == 2
