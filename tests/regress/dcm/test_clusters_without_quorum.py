"""A cluster that has lost registry servers is not treated as gone, can still be undefined, and takes them back."""

from contextlib import closing

import pytest
from covey import errors
from covey.testing import Cluster

pytestmark = pytest.mark.system


def test_a_cluster_cannot_be_forgotten_while_other_nodes_are_online_in_it() -> None:
    with closing(Cluster(2, isolation="inline")) as cluster:
        cluster.up()
        first, second = cluster
        second.call("registry", "put", key="/app/a", value=1)
        first.call("dcm", "node_offline", wait=True, timeout=30)
        with pytest.raises(errors.Refused, match="is online in it"):
            first.call("dcm", "node_forget", which="lab", timeout=20)
        first.call("dcm", "node_online", timeout=30)
        cluster.wait_online()
        assert second.call("registry", "get", key="/app/a")["value"] == 1


def test_a_cluster_can_be_undefined_while_a_server_is_down() -> None:
    with closing(Cluster(3, isolation="inline", servers=3)) as cluster:
        cluster.up()
        cluster[3].kill()
        result = cluster[1].call("dcm", "cluster_undefine", which="lab", force=True, timeout=90)
        assert [node["number"] for node in result["nodes"]] == [1, 2, 3]


def test_servers_can_move_back_to_a_cluster_that_has_no_quorum_without_them() -> None:
    with closing(Cluster(4, isolation="inline")) as cluster:
        for node in cluster:
            node.start()
        for node in cluster:
            node.wait_up()
        first, second, third, other = cluster
        for founder, name in ((first, "lab"), (other, "night")):
            founder.call("dcm", "cluster_define", name=name)
            founder.wait_online()
        for node in (second, third):
            first.define(node, number=node.number)
            node.wait_online()
        for node in (second, third):
            taken = {"ask": ("dcm", "registry_define_server"), "number": node.number}
            first.wait("another registry server to be taken", lambda _: True, **taken)
            cluster.wait_voting(node.number)
        for node in (third, first):
            other.define(node, number=node.number + 10)
            node.call("dcm", "node_move", to="night", force=True, timeout=60)
        for node in (first, third):
            assert node.call("dcm", "node_move", to="lab", timeout=60)["to"] == "lab"
        second.call("registry", "put", key="/app/a", value=1)
