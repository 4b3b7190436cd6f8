"""Other members confirm the definition of a cluster's first node, with or without its decision key."""

import asyncio
from contextlib import closing

import pytest
from covey import errors
from covey.bus.rpc.client import connect
from covey.testing import Cluster, Node

pytestmark = pytest.mark.system


async def forget_decision(node: Node, definition: str) -> None:
    """Delete the decision key, which clusters from earlier versions lack."""
    async with connect(node.state, name="older", component=True) as bus:
        gone = {"op": "delete", "key": f"/index/definition/{definition}"}
        assert (await bus.call("registry", "txn", compare=[], then=[gone], timeout=30))["succeeded"]


def test_other_members_confirm_the_first_nodes_definition() -> None:
    with closing(Cluster(3, isolation="inline", servers=3)) as cluster:
        cluster.up()
        first = cluster[1]
        definition = first.call("dcm", "node_show")["definition_id"]
        first.call("dcm", "node_offline", wait=True, timeout=30)
        with pytest.raises(errors.Refused, match="lists this node"):
            first.call("dcm", "node_forget", which="lab", timeout=20)

        cluster[2].wait("a primary", lambda status: status["writable"], ask=("registry", "status"))
        asyncio.run(forget_decision(cluster[2], definition))
        with pytest.raises(errors.Refused, match="lists this node"):
            first.call("dcm", "node_forget", which="lab", timeout=20)
