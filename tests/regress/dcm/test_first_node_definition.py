"""Nobody defines a cluster's first node, and no decision said that it was defined. So others called it unknown: its
data was erased on a word that is for clusters that are gone, and it could not return from another cluster."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from covey import errors
from covey.bus.rpc.client import connect
from covey.testing import Cluster, Node


async def forget_decision(node: Node, definition: str) -> None:
    """Make the registry what it was in clusters of earlier versions."""
    async with connect(node.state, name="older", component=True) as bus:
        gone = {"op": "delete", "key": f"/index/definition/{definition}"}
        assert (await bus.call("registry", "txn", compare=[], then=[gone]))["succeeded"]


@pytest.mark.parametrize("older", [False, True], ids=["founded now", "founded before"])
def test_others_know_it(older: bool) -> None:
    with closing(Cluster(3, isolation="inline", servers=3)) as cluster:
        cluster.up()
        first = cluster[1]
        if older:
            definition = first.call("dcm", "node_show")["definition_id"]
            asyncio.run(forget_decision(first, definition))
        first.call("dcm", "node_offline", wait=True, timeout=30)
        with pytest.raises(errors.Refused, match="lists this node"):
            first.call("dcm", "node_forget", which="lab", timeout=20)
