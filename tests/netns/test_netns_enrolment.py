"""No host on a network forms a cluster by itself, because the cluster may exist already."""

from contextlib import closing

import pytest
from support.dcm.enrolling_nodes import configure, formed, waits_for, wipe
from support.nodes.netns_cluster import NetCluster, can_build_network

pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root and network namespaces")


def test_the_only_server_forms_no_second_cluster_when_it_starts_wiped_and_cut_off() -> None:
    with closing(NetCluster(2, servers=1)) as cluster:
        server, client = cluster
        cluster.connect()
        configure(cluster, servers=1)
        for node in cluster:
            node.start()
        formed(client, "n1 n2", "n1")

        wipe(server)
        cluster.isolate(server)
        server.start()
        waits_for(server, "another node")
        cluster.heal()
        waits_for(server, "admission to prod")
