"""Three registry servers, with nftables rules on the primary."""

import json
import shutil
from contextlib import closing

import pytest
from support.nodes.netns_cluster import PORT, NetCluster, can_build_network

pytestmark = pytest.mark.skipif(
    not (can_build_network() and shutil.which("nft")), reason="needs root, namespaces and nft(8)"
)


def test_a_firewall_on_the_primary_removes_no_healthy_node():
    with closing(NetCluster(3, 3)) as cluster:
        try:
            cluster.up()
            paths = ("liveness", "paths")
            cluster[1].wait("all paths", lambda rows: [row["state"] for row in rows] == ["ok"] * 6, ask=paths)
            status = cluster[1].call("dcm", "cluster_status")
            primary = cluster[status["registry"]["primary"]]
            others = [node for node in cluster if node is not primary]

            cluster.firewall(primary, "input", "meta l4proto udp")
            primary.wait("lost probes", lambda rows: sum(not row["arrives"] for row in rows) >= 2, ask=paths)
            findings = json.loads(others[0].covey("doctor", "-o", "json").out)["data"]
            [udp_finding] = [
                finding for finding in findings if finding["code"] == "doctor.udp" and finding["node"] == primary.number
            ]
            assert f"at 10.78.1.{primary.number}, UDP port {PORT}" in udp_finding["message"]
            assert all(f"n{node.number}" in udp_finding["message"] for node in others)
            assert not any("force" in finding["hint"] for finding in findings)
            for node in cluster:
                assert node.call("liveness", "status")["view"]["id"] == status["view"]["id"]

            cluster.firewall(primary, "input", f"tcp dport {PORT}")  # The direct links between servers still work.
            others[0].wait(
                "another primary",
                lambda current: current["quorate"] and current["registry"]["primary"] != primary.number,
            )
            members = {node["number"]: node["boot_id"] for node in others[0].call("dcm", "cluster_status")["nodes"]}
            assert all(members[node.number] == status["nodes"][node.number - 1]["boot_id"] for node in others)
        finally:
            cluster.show()
