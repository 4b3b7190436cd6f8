"""The cost of a join for each existing node must not grow with the size of the cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.rpc.client import Client
from covey.components.dcm.process import test_harness
from covey.components.dcm.settings import LARGE_TABLE_NODES
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from covey.testing import HostedCluster, HostedNode, clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

SMALL, LARGE = 6, LARGE_TABLE_NODES + 2
PERIODIC = {"dcm.ping"}


def define(cluster: HostedCluster, node: HostedNode, address: str) -> None:
    async def joined() -> None:
        async with node.bus.subscribe("dcm.state") as states:
            await cluster[1].bus.call("dcm", "node_define", address=address, name=node.name, number=node.number)
            async for event in states:
                if event.body["state"] == "online" and not event.welcome:
                    return

    node.run(joined())


def undefine(cluster: HostedCluster, node: HostedNode) -> str:
    """Undefine a node and return its endpoint."""
    own = node.call("dcm", "local")["nodes"][node.number]
    cluster[1].call("dcm", "node_undefine", number=node.number)
    until(node, lambda: not node.call("dcm", "local")["cluster"])
    node.clock.advance(1)
    return f"{own['addresses'][0].partition('/')[0]}:{own['port']}"


def cost(cluster: HostedCluster, size: int, patch: pytest.MonkeyPatch) -> tuple[Counter[str], Counter[str]]:
    """Redefine the last node. Return the calls and their bytes on a node that takes no part in the define."""
    address = undefine(cluster, cluster[size])
    calls, sizes, call = Counter[str](), Counter[str](), Client.call

    async def counted(self: Client, service: str, verb: str, /, **arguments: Any) -> Any:
        result = await call(self, service, verb, **arguments)
        if self.node.number == size - 1 and (method := f"{service}.{verb}") not in PERIODIC:
            calls[method] += 1
            sizes[method] += len(msgspec.msgpack.encode([arguments, result]))
        return result

    with patch.context() as counting:
        counting.setattr(Client, "call", counted)
        define(cluster, cluster[size], address)
        cluster[1].clock.advance(1)
    return calls, sizes


def test_a_join_costs_each_other_node_the_same_in_a_larger_cluster(
    cluster: Callable[..., HostedCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy host, messages would otherwise seem to take seconds.
    monkeypatch.setattr(test_harness, "MAX_CLOCK_SPEEDUP", 4.0)
    few, few_bytes = cost(cluster(SMALL), SMALL, monkeypatch)
    large = cluster(LARGE)
    many, many_bytes = cost(large, LARGE, monkeypatch)
    for method in ("dcm.local", "bus.update_peers"):
        assert many_bytes[method] / many[method] < 1.1 * few_bytes[method] / few[method], method
    assert not {"registry.ls", "bus.configure"} & set(many), "a whole table was read or sent"
    assert many_bytes.total() < 1.5 * few_bytes.total(), (few_bytes, many_bytes)

    bystander = large[LARGE - 1]
    local = bystander.call("dcm", "local")
    assert sorted(local["nodes"]) == list(range(1, LARGE + 1))
    assert {row["node"] for row in bystander.call("dcm", "address_ls", number=LARGE)} == {LARGE}
    assert bystander.call("dcm", "ping", node=LARGE), "its broker knows the new peer"

    def stored(node: HostedNode) -> bool:
        return LARGE in Store(Layout(Path(node.state))).nodes(local["cluster_id"]).nodes

    until(bystander, lambda: stored(bystander))
    undefine(large, large[LARGE])
    until(bystander, lambda: not stored(bystander))


def until(node: HostedNode, holds: Callable[[], bool]) -> None:
    end = node.clock.now + 60
    while not holds():
        assert node.clock.now < end
        node.clock.advance(0.25)
