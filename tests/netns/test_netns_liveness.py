"""Two nodes on two networks, which fail one after the other."""

from contextlib import closing

import pytest
from support.nodes.netns_cluster import NetCluster, can_build_network

pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root, ip(8), namespaces, veth and bridge")


def test_node_is_removed_only_when_both_networks_fail() -> None:
    with closing(NetCluster(2, 1, networks=2)) as cluster:
        try:
            cluster.up()
            paths = ("liveness", "paths")
            cluster[1].wait(
                "all paths to be seen", lambda rows: [row["state"] for row in rows] == ["ok"] * 4, ask=paths
            )
            view_id = cluster[1].call("liveness", "status")["view"]["id"]
            cluster.cut_network(1)
            expected = [("10.78.1.0/24", "down")] * 2 + [("10.78.2.0/24", "ok")] * 2
            cluster[1].wait(
                "`paths` to show the failure",
                lambda rows: [(row["network"], row["state"]) for row in rows] == expected,
                ask=paths,
            )
            # The link between the brokers uses the first network, and is closed after five seconds of silence.
            cluster[1].wait("no suspects", lambda status: not status["suspects"], ask=("liveness", "status"))
            cluster[2].wait("a link on the other network", lambda status: status["quorate"], ask=("liveness", "status"))
            for node in cluster:
                status = node.call("liveness", "status")
                assert (status["view"]["id"], status["quorate"], status["suspects"]) == (view_id, True, [])
            cluster.cut_network(2)
            cluster[1].wait(
                "node 2 to be removed",
                lambda status: len(status["view"]["members"]) == 1,
                ask=("liveness", "status"),
            )
            cluster[2].wait("node 2 to lose quorum", lambda status: status["frozen"], ask=("liveness", "status"))
        finally:
            cluster.show()
