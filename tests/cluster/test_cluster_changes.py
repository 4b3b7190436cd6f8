"""Modifying nodes and a cluster, taking the whole cluster offline and online, and undefining it."""

from collections.abc import Callable

import pytest
from covey.errors import AlreadyDefined, NodeOnline, NotFound, UsageError
from covey.testing import Cluster

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]


def test_a_cluster_is_modified_stopped_started_and_undefined_from_any_node(nodes: ClusterFactory) -> None:
    lab = nodes(3, servers=2)
    lab.up()
    first, second, third = lab

    # Every node sees a change, whichever node made it.
    assert second.call("dcm", "node_modify", number=3, name="web")["name"] == "web"
    for node in lab:
        node.wait("the new name", lambda result: result["name"] == "web", ask=("dcm", "node_show"), number=3)
    assert third.call("dcm", "local")["node_name"] == "web"
    for method, arguments, error in (
        ("node_modify", {"number": 3, "name": "n1"}, AlreadyDefined),
        ("node_modify", {"number": 3, "addresses": [first.adapters[0]]}, AlreadyDefined),
        ("node_modify", {"number": 3, "addresses": ["127.0.0.1"]}, UsageError),
        ("node_modify", {"number": 3}, UsageError),
        ("node_modify", {"number": 9, "name": "x"}, NotFound),
        ("cluster_modify", {"name": "7"}, UsageError),
    ):
        with pytest.raises(error):
            first.call("dcm", method, **arguments)
    assert third.call("dcm", "cluster_modify", name="night")["name"] == "night"
    for node in lab:
        node.wait("the new name", lambda result: result["name"] == "night")
        node.wait("the new name to be listed", lambda result: result[0]["name"] == "night", ask=("dcm", "cluster_ls"))

    # Going offline and online reports a result for each node.
    result = first.covey("-o", "json", "cluster", "offline", "--wait")
    assert (result.code, [row["state"] for row in result.data]) == (0, ["offline"] * 3), result
    assert result.data[-1]["number"] == 1
    for node in lab:
        assert node.call("dcm", "cluster_status")["node_state"] == "offline"
    third.kill()
    result = first.covey("-o", "json", "cluster", "online")
    assert result.code == 1
    assert [row["number"] for row in result.data if row["error"]] == [3]
    first.wait_online()
    second.wait_online()

    # A node that is down during the undefine keeps its data, and has no member left to ask.
    with pytest.raises(NodeOnline):
        first.call("dcm", "cluster_undefine", which="night")
    with pytest.raises(NotFound):
        second.call("dcm", "cluster_undefine", which="lab", force=True)
    gone = second.covey("-o", "json", "cluster", "undefine", "night", "--yes", "--force")
    assert {row["name"]: row["erased"] for row in gone.data["nodes"]} == {"n1": True, "n2": True, "web": False}
    for node in (first, second):
        node.wait("the node to be undefined", lambda status: status["node_state"] == "undefined")
        assert node.call("dcm", "cluster_ls") == []
        assert {path.name for path in node.state.iterdir()} - {"sent-alerts"} == {"dcm", "run"}
    assert '"cluster_undefine"' in (second.state / "dcm/logs/audit.log").read_text()
    third.start()
    # Its offline flag is still set.
    third.wait("its daemon", lambda status: status["node_state"] == "offline")
    assert third.call("dcm", "node_forget", which="night")["proved"] is False
    assert third.call("dcm", "cluster_ls") == []
