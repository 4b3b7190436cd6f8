"""A standalone node on a network: its addresses change, it grows, and its file is reverted."""

from contextlib import closing
from typing import Any

import pytest
from covey.config import cluster_secret
from covey.testing import Node
from support.dcm.enrolling_nodes import formed
from support.nodes.netns_cluster import NetCluster, can_build_network, ip

pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root and network namespaces")

STANDALONE = "servers: [localhost]"
GROWN = "servers: [10.78.1.9], secret: {file: cluster.secret}"


def write_file(node: Node, servers: str) -> None:
    node.file.write_text(
        f"cluster: {{name: trial, {servers}}}\nnode: {{name: {node.name}, state_dir: {node.name}}}\nisolation: inline\n"
    )


def restart(node: Node) -> None:
    node.stop()
    node.start()


def wait_for_address(node: Node, address: str) -> None:
    def holds(status: Any) -> bool:
        return status["node_state"] == "online" and list(status["nodes"][0]["addresses"]) == [address]

    node.wait(f"the address {address}", holds)


@pytest.mark.extended
def test_a_standalone_node_keeps_its_data_when_it_moves_grows_and_is_reverted() -> None:
    with closing(NetCluster(2, servers=1)) as cluster:
        first, second = cluster
        namespace = cluster.namespaces[1]
        cluster.connect()
        cluster_secret.create(cluster.folder / "cluster.secret")
        write_file(first, STANDALONE)
        first.start()
        cluster_id = formed(first, "n1", "n1")["id"]
        first.call("registry", "put", key="/app/kept", value=42)
        sockets = ip("netns", "exec", namespace, "ss", "--no-header", "--all", "--numeric", "--tcp", "--udp")
        assert not sockets.strip()

        ip("-n", namespace, "addr", "flush", "dev", "eth0")
        restart(first)
        formed(first, "n1", "n1")
        ip("-n", namespace, "addr", "add", "10.78.1.9/24", "dev", "eth0")

        write_file(first, GROWN)
        assert not first.call("dcm", "reload")["warnings"]
        wait_for_address(first, "10.78.1.9/24")
        write_file(first, STANDALONE)
        restart(first)
        wait_for_address(first, "127.0.0.1/8")

        write_file(second, GROWN)
        second.file.write_text(second.file.read_text().replace("name: n2,", "name: n2, identity: generated,"))
        second.start()
        write_file(first, GROWN)
        first.call("dcm", "reload")
        assert formed(second, "n1 n2", "n1")["id"] == cluster_id

        for node in cluster:
            write_file(node, STANDALONE)
            assert "stays in the cluster trial" in " ".join(node.call("dcm", "reload")["warnings"])
        for node in cluster:
            restart(node)
        assert formed(second, "n1 n2", "n1")["id"] == cluster_id
        assert second.call("registry", "get", key="/app/kept")["value"] == 42
