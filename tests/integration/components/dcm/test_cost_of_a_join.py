"""The cost of a join for each existing node must not grow with the size of the cluster."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
from covey.bus.rpc.client import Client
from covey.components.daemon.process import test_harness
from covey.components.dcm.settings import LARGE_TABLE_NODES
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from covey.testing import HostedCluster, HostedNode, clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

SIZE = LARGE_TABLE_NODES + 2
TABLE_METHODS = ("dcm.local", "bus.update_peers")
MAX_CALL_BYTES = 2500
"""A table of all nodes does not fit."""


class Call(NamedTuple):
    method: str
    arguments: dict[str, Any]
    result: Any

    @property
    def nodes(self) -> list[int]:
        """The numbers of the nodes whose definitions were sent."""
        if self.method == "dcm.local":
            return [*self.result["nodes"], *self.result.get("changed_nodes", ())]
        return list(self.arguments["peers"]) if self.method == "bus.update_peers" else []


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


def calls_during_a_join(cluster: HostedCluster, patch: pytest.MonkeyPatch) -> list[Call]:
    """Redefine the last node, and return the calls of a node that takes no part in the define."""
    address = undefine(cluster, cluster[SIZE])
    calls, call = list[Call](), Client.call

    async def recorded(self: Client, service: str, verb: str, /, **arguments: Any) -> Any:
        result = await call(self, service, verb, **arguments)
        if self.node.number == SIZE - 1:
            calls.append(Call(f"{service}.{verb}", arguments, result))
        return result

    with patch.context() as recording:
        recording.setattr(Client, "call", recorded)
        define(cluster, cluster[SIZE], address)
        until(cluster[SIZE - 1], lambda: {call.method for call in calls if call.nodes} == set(TABLE_METHODS))
        cluster[1].clock.advance(1)
    return calls


@pytest.mark.extended
@pytest.mark.slow
def test_a_join_tells_each_other_node_only_about_the_new_one(
    cluster: Callable[..., HostedCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy host, messages would otherwise seem to take seconds.
    monkeypatch.setattr(test_harness, "MAX_CLOCK_SPEEDUP", 4.0)
    large = cluster(SIZE)
    calls = calls_during_a_join(large, monkeypatch)
    assert not {"registry.ls", "bus.configure"} & {call.method for call in calls}, "a whole table was read or sent"
    for method in TABLE_METHODS:
        assert {number for call in calls if call.method == method for number in call.nodes} == {SIZE}, method
    for call in calls:
        assert len(msgspec.msgpack.encode(call)) < MAX_CALL_BYTES, call

    bystander = large[SIZE - 1]
    local = bystander.call("dcm", "local")
    assert len(msgspec.msgpack.encode(local["nodes"])) > MAX_CALL_BYTES
    assert sorted(local["nodes"]) == list(range(1, SIZE + 1))
    assert {row["node"] for row in bystander.call("dcm", "address_ls", number=SIZE)} == {SIZE}
    assert bystander.call("dcm", "ping", node=SIZE), "its broker knows the new peer"

    def stored(node: HostedNode) -> bool:
        return SIZE in Store(Layout(Path(node.state))).nodes(local["cluster_id"]).nodes

    until(bystander, lambda: stored(bystander))
    undefine(large, large[SIZE])
    until(bystander, lambda: not stored(bystander))


def until(node: HostedNode, holds: Callable[[], bool]) -> None:
    end = node.clock.now + 60
    while not holds():
        assert node.clock.now < end
        node.clock.advance(0.25)
