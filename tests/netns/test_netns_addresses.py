"""Address detection, late addresses and renumbering, with real interfaces in network namespaces."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest
from covey.testing import _START, Node
from support.nodes.netns_cluster import NetCluster, NetNode, ip, possible

pytestmark = pytest.mark.skipif(not possible(), reason="needs root, ip(8), bridges and veth")

SCAN = """
import json, sys
from covey.config.host.host_addresses import scan
print(json.dumps([scan(each).present for each in json.loads(sys.argv[1])]))
"""

CLUTTER = """
ip link set lo up
ip link add eth0 type veth peer name far0
ip link set eth0 up
ip link set far0 up
for name in docker0 br-0123456789ab virbr0 cni0; do
    ip link add name $name type bridge
    ip address add 172.$((number += 1)).0.1/16 dev $name
done
ip address add 169.254.1.1/16 dev eth0
ip address add 192.0.2.50/32 dev eth0
ip address add fd00:1::5/64 dev eth0 nodad
ip address add fd00:1::2/64 dev eth0 nodad
ip address add fd00:2::9/64 dev eth0 nodad preferred_lft 0
"""


def scanned(setup: str, *settings: str | list[str]) -> list[list[str]]:
    script = f'set -e; number=16\n{CLUTTER}\n{setup}\nexec "$@"'
    words = ["unshare", "--net", "sh", "-c", script, "sh", sys.executable, "-P", "-c", SCAN, json.dumps(settings)]
    found: list[list[str]] = json.loads(subprocess.run(words, check=True, stdout=subprocess.PIPE).stdout)
    return found


def test_detection_skips_bridges_and_floating_addresses() -> None:
    setup = "ip address add 10.1.0.5/24 dev eth0; ip address add 10.1.0.2/24 dev eth0"
    found = scanned(setup, "auto", ["eth0"], ["10.0.0.0/8"], ["fd00::/16"], ["docker0"])
    assert found == [["10.1.0.5/24"], ["10.1.0.5/24"], ["10.1.0.5/24"], ["fd00:1::5/64"], ["172.17.0.1/16"]]


def test_detection_on_an_ipv6_host_and_on_a_bridged_host() -> None:
    assert scanned("", "auto") == [["fd00:1::5/64"]]
    bridged = """
    ip link add name br-lan type bridge; ip link set far0 master br-lan; ip link set br-lan up
    ip address add 10.1.0.5/24 dev br-lan; ip route add default via 10.1.0.1
    ip address add 10.2.0.5/24 dev eth0
    """
    assert scanned(bridged, "auto") == [["10.1.0.5/24", "10.2.0.5/24"]]


class NamedNode(NetNode):
    """A node that sees the file `hosts` beside its node file as /etc/hosts."""

    def start(self) -> None:
        private = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"']
        daemon = [sys.executable, "-P", "-c", _START, "node", "start", self.file]
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(
                ["ip", "netns", "exec", self.namespace, *private, self.file.with_name("hosts"), *daemon],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )


@contextmanager
def running(nodes: int, servers: int, networks: int = 1) -> Iterator[NetCluster]:
    cluster = NetCluster(nodes, servers, networks=networks, node_type=NamedNode)
    try:
        (cluster.folder / "hosts").touch()
        cluster.up()
        yield cluster
    finally:
        cluster.close()


def configure(node: Node, adapters: str, more: str = "") -> None:
    node.file.write_text(node.file.read_text().replace(f"[{', '.join(node.adapters)}]", adapters) + more)


def renumber(cluster: NetCluster, addresses: Mapping[int, str], *options: str) -> None:
    for number, address in addresses.items():
        ip("-n", cluster.spaces[number], "address", "flush", "dev", "eth0", "scope", "global")
        ip("-n", cluster.spaces[number], "address", "add", address, "dev", "eth0", *options)


def publish(hosts: Path, addresses: Mapping[int, str]) -> None:
    """Name the hosts so that no name reveals the node behind it."""
    hosts.write_text("".join(f"{each.partition('/')[0]} host-{9 - number}\n" for number, each in addresses.items()))


def settled(cluster: NetCluster, addresses: Mapping[int, str]) -> None:
    wanted = {number: ("online", [address]) for number, address in addresses.items()}
    for node in cluster:
        node.wait(
            "all nodes to be online at their addresses",
            lambda status: {each["number"]: (each["state"], each["addresses"]) for each in status["nodes"]} == wanted,
        )


def test_a_whole_cluster_is_renumbered() -> None:
    with running(3, 2) as cluster:
        hosts = cluster.folder / "hosts"
        cluster[3].call("registry", "put", key="/app/kept", value=1)
        section = "cluster: {name: test, servers: [host-7, host-8], enrol: false}\n"
        for node, adapters in zip(cluster, ("auto", "[eth0]", "auto"), strict=True):
            configure(node, adapters, section)
        ipv6 = {number: f"fd00:78::{number}/64" for number in range(1, 4)}
        rotated = {number: ipv6[number % 3 + 1] for number in ipv6}
        for addresses in (ipv6, rotated):
            for node in cluster:
                node.kill()
            renumber(cluster, addresses, *(["nodad"] if addresses is rotated else []))
            hosts.write_text("")
            for node in cluster:
                node.start()
            cluster[3].wait_up()
            if addresses is ipv6:
                found = cluster[3].call("dcm", "doctor", timeout=30.0)
                assert "doctor.address" in {each["code"] for each in found}
                assert not [each for each in found if "node modify" in each["hint"] or "force" in each["hint"]]
            publish(hosts, addresses)  # the names did not resolve at first
            settled(cluster, addresses)
            assert cluster[3].call("registry", "get", key="/app/kept")["value"] == 1

        renumber(cluster, {3: "fd00:78::33/64"})  # while it runs
        settled(cluster, rotated | {3: "fd00:78::33/64"})


def test_an_absent_address_is_bound_when_it_appears() -> None:
    with running(2, 2, networks=2) as cluster:
        first, second = cluster
        second.stop()
        ip("-n", cluster.spaces[2], "address", "del", "10.78.2.2/24", "dev", "eth1")
        second.start()
        second.wait_online()
        assert "this host has no address 10.78.2.2/24" in second.log.read_text()
        found = {(each["code"], each["severity"]) for each in first.call("dcm", "doctor", timeout=30.0)}
        assert ("doctor.not_here", "warning") in found and ("doctor.address", "error") not in found

        ip("-n", cluster.spaces[2], "address", "add", "10.78.2.2/24", "dev", "eth1")
        key = second.call("bus", "status")["security"]["key"]
        first.wait("the peer port", bool, ask=("dcm", "local"), node=f"10.78.2.2:7400#{key}")
        about = {"cluster_id": first.call("dcm", "local")["cluster_id"]}
        first.wait("the join port", bool, ask=("dcm", "whereabouts"), node=f"10.78.2.2:7401#{key}", **about)
        assert "doctor.not_here" not in {each["code"] for each in first.call("dcm", "doctor", timeout=30.0)}

        def sent(rows: list[dict[str, object]], service: str) -> bool:
            return any(each["network"] == "late" and each["service"] == service and each["bytes_in"] for each in rows)

        first.call("dcm", "network_define", name="late", priorities={"registry": 9})
        first.call("dcm", "subnet_modify", subnet="10.78.2.0/24", network="late")
        for service in ("liveness", "registry"):  # UDP probes and the direct link
            second.wait(f"{service} traffic", lambda rows, name=service: sent(rows, name), ask=(service, "traffic"))
