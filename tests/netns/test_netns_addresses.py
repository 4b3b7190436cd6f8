"""Address detection, late addresses and renumbering, with real interfaces in network namespaces."""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest
from covey.testing import Node
from support.nodes.netns_cluster import NetCluster, NetNode, can_build_network, ip
from support.waiting import wait_for_log

pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root, ip(8), bridges and veth")

SCAN_PROGRAM = """
import json, sys
from covey.components.system.host_addresses import scan_addresses
print(json.dumps([scan_addresses(adapters).present for adapters in json.loads(sys.argv[1])]))
"""

DISTRACTING_INTERFACES = """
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


def scan_in_namespace(setup: str, *settings: str | list[str]) -> list[list[str]]:
    script = f'set -e; number=16\n{DISTRACTING_INTERFACES}\n{setup}\nexec "$@"'
    argv = [
        "unshare",
        "--net",
        "sh",
        "-c",
        script,
        "sh",
        sys.executable,
        "-P",
        "-c",
        SCAN_PROGRAM,
        json.dumps(settings),
    ]
    result: list[list[str]] = json.loads(subprocess.run(argv, check=True, stdout=subprocess.PIPE).stdout)
    return result


def test_detection_skips_bridges_and_floating_addresses() -> None:
    setup = "ip address add 10.1.0.5/24 dev eth0; ip address add 10.1.0.2/24 dev eth0"
    result = scan_in_namespace(setup, "auto", ["eth0"], ["10.0.0.0/8"], ["fd00::/16"], ["docker0"])
    assert result == [["10.1.0.5/24"], ["10.1.0.5/24"], ["10.1.0.5/24"], ["fd00:1::5/64"], ["172.17.0.1/16"]]


def test_detection_on_an_ipv6_host_and_on_a_bridged_host() -> None:
    assert scan_in_namespace("", "auto") == [["fd00:1::5/64"]]
    bridged = """
    ip link add name br-lan type bridge; ip link set far0 master br-lan; ip link set br-lan up
    ip address add 10.1.0.5/24 dev br-lan; ip route add default via 10.1.0.1
    ip address add 10.2.0.5/24 dev eth0
    """
    assert scan_in_namespace(bridged, "auto") == [["10.1.0.5/24", "10.2.0.5/24"]]


class NamedNode(NetNode):
    """A node that sees the file `hosts` beside its node file as /etc/hosts."""

    def command_prefix(self) -> list[str]:
        script = 'mount --bind hosts /etc/hosts && exec "$@"'
        return [*super().command_prefix(), "unshare", "--mount", "sh", "-c", script, "sh"]


@contextmanager
def running_cluster(nodes: int, servers: int, networks: int = 1) -> Iterator[NetCluster]:
    cluster = NetCluster(nodes, servers, networks=networks, node_type=NamedNode)
    try:
        (cluster.folder / "hosts").touch()
        cluster.up()
        yield cluster
    finally:
        cluster.close()


def configure(node: Node, adapters: str, extra_text: str = "") -> None:
    node.file.write_text(node.file.read_text().replace(f"[{', '.join(node.adapters)}]", adapters) + extra_text)


def renumber(cluster: NetCluster, addresses: Mapping[int, str], *options: str) -> None:
    for number, address in addresses.items():
        ip("-n", cluster.namespaces[number], "address", "flush", "dev", "eth0", "scope", "global")
        ip("-n", cluster.namespaces[number], "address", "add", address, "dev", "eth0", *options)


def write_hosts_file(hosts: Path, addresses: Mapping[int, str]) -> None:
    """Give the hosts names that do not reveal which node they are."""
    hosts.write_text(
        "".join(f"{address.partition('/')[0]} host-{9 - number}\n" for number, address in addresses.items())
    )


def wait_for_addresses(cluster: NetCluster, addresses: Mapping[int, str]) -> None:
    expected = {number: ("online", [address]) for number, address in addresses.items()}
    for node in cluster:
        node.wait(
            "all nodes to be online at their addresses",
            lambda status: (
                {entry["number"]: (entry["state"], entry["addresses"]) for entry in status["nodes"]} == expected
            ),
        )


@pytest.mark.extended
def test_a_whole_cluster_is_renumbered() -> None:
    with running_cluster(3, 2) as cluster:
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
                findings = cluster[3].call("dcm", "doctor", timeout=30.0)
                assert "doctor.address" in {finding["code"] for finding in findings}
                assert not [
                    finding for finding in findings if "node modify" in finding["hint"] or "force" in finding["hint"]
                ]
            write_hosts_file(hosts, addresses)  # Until now, the names did not resolve.
            wait_for_addresses(cluster, addresses)
            assert cluster[3].call("registry", "get", key="/app/kept")["value"] == 1

        renumber(cluster, {3: "fd00:78::33/64"})  # This time the node keeps running.
        wait_for_addresses(cluster, rotated | {3: "fd00:78::33/64"})


@pytest.mark.extended
def test_an_absent_address_is_bound_when_it_appears() -> None:
    with running_cluster(2, 2, networks=2) as cluster:
        first, second = cluster
        second.stop()
        ip("-n", cluster.namespaces[2], "address", "del", "10.78.2.2/24", "dev", "eth1")
        second.start()
        second.wait_online()
        wait_for_log(second.log, "this host has no address 10.78.2.2/24")
        findings = {(entry["code"], entry["severity"]) for entry in first.call("dcm", "doctor", timeout=30.0)}
        assert ("doctor.not_here", "warning") in findings and ("doctor.address", "error") not in findings

        ip("-n", cluster.namespaces[2], "address", "add", "10.78.2.2/24", "dev", "eth1")
        key = second.call("bus", "status")["security"]["key"]
        first.wait("the peer port", bool, ask=("dcm", "local"), node=f"10.78.2.2:7400#{key}")
        arguments = {"cluster_id": first.call("dcm", "local")["cluster_id"]}
        first.wait("the join port", bool, ask=("dcm", "whereabouts"), node=f"10.78.2.2:7401#{key}", **arguments)
        assert "doctor.not_here" not in {entry["code"] for entry in first.call("dcm", "doctor", timeout=30.0)}

        def has_traffic(rows: list[dict[str, object]], service: str) -> bool:
            return any(
                entry["network"] == "late" and entry["service"] == service and entry["bytes_in"] for entry in rows
            )

        first.call("dcm", "network_define", name="late", priorities={"registry": 9})
        first.call("dcm", "subnet_modify", subnet="10.78.2.0/24", network="late")
        for service in ("liveness", "registry"):  # These use UDP probes and the direct link.
            second.wait(
                f"{service} traffic", lambda rows, name=service: has_traffic(rows, name), ask=(service, "traffic")
            )
