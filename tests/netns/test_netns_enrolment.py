"""Five hosts with the same node file form a cluster in any order, and find each other again after renumbering."""

from __future__ import annotations

import random
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.nodes.hosts import NAMES, Hosts
from support.nodes.netns_cluster import can_build_network

pytestmark = pytest.mark.skipif(
    not (can_build_network() and shutil.which("unshare") and Path("/etc/machine-id").exists()),
    reason="needs root, ip(8), unshare(1), namespaces, veth, bridge and an /etc/machine-id to mount over",
)


def start_in_any_order(hosts: Hosts) -> None:
    order = random.sample(list(hosts), len(NAMES))
    print("start order:", [host.name for host in order])
    for host in order:
        host.start()
        host.wait_up()


def wait_for_complete_cluster(hosts: Hosts) -> tuple[str, dict[str, str]]:
    """Wait for five nodes at their current addresses and three voters; return the cluster's and definitions' ids."""
    addresses = {host.name: host.adapters for host in hosts}

    def is_complete(status: Any) -> bool:
        names = {node["number"]: node["name"] for node in status["nodes"]}
        online = {node["name"]: node["addresses"] for node in status["nodes"] if node["state"] == "online"}
        servers = status["registry"]["servers"]
        voters = [names.get(server["number"]) for server in servers if server["state"] in ("primary", "follower")]
        return online == addresses and len(servers) == 3 and set(voters) == {"db1", "db2", "db3"}

    statuses = [host.wait("the complete cluster", is_complete, 120) for host in hosts]
    (cluster,) = {status["id"] for status in statuses}
    return cluster, {node["name"]: node["definition_id"] for node in statuses[0]["nodes"]}


@pytest.mark.extended
def test_five_hosts_form_a_cluster_and_survive_renumbering() -> None:
    with closing(Hosts(extra_settings="isolation: inline\n")) as hosts:
        try:
            hosts.up()
            start_in_any_order(hosts)
            before = wait_for_complete_cluster(hosts)
            assert hosts[5].covey("registry", "put", "/app/kept", "42").code == 0

            for host in hosts:
                assert host.stop() == 0
            hosts.renumber("10.79.2")
            start_in_any_order(hosts)

            assert wait_for_complete_cluster(hosts) == before
            assert hosts[4].covey("registry", "get", "/app/kept").out.strip() == "42"
            assert hosts[4].covey("registry", "put", "/app/new", "1").code == 0
        finally:
            hosts.show()
