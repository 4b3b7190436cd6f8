"""An IPv6 address on a link without IPv4 moves between hosts, and from one service to another."""

import ipaddress
import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from support.failover.site import Site, unavailable
from support.failover.web_cluster import WebCluster
from support.waiting import block_until

FLOATING = ipaddress.ip_address("2001:db8::100")
ADDRESS = {"class": "OcfHeartbeatIPaddr2", "key": "six"}
LINK = {"class": "Adapter", "key": "eth1", "when": "Up"}
AGENTS = {
    "six": {"agent": "ocf:heartbeat:IPaddr2", "parameters": {"ip": str(FLOATING), "cidr_netmask": 64}},
    **{name: {"agent": "ocf:heartbeat:Dummy"} for name in ("left", "right")},
}

CONNECT = f"""
import socket, sys
with socket.socket(socket.AF_INET6) as client:
    client.settimeout(0.3)
    try:
        client.connect(("{FLOATING}", 9))
    except ConnectionRefusedError:
        sys.exit(0)
"""
"""Only a host that has the address refuses the connection."""


@pytest.fixture
def site() -> Iterator[Site]:
    if reason := unavailable():
        pytest.skip(reason)
    with closing(Site()) as made:
        made.client.run("ip link add br-eth1 up type bridge; ip addr add 2001:db8::9/64 dev br-eth1 nodad")
        for name, host in made.hosts.items():
            made.client.run(f"ip link add {name}-eth1 up master br-eth1 type veth peer name eth1 netns {host.pid}")
            host.run(f"ip addr add 2001:db8::{name[1:]}/64 dev eth1 nodad; ip link set eth1 up")
        yield made
        made.show()


def holders(site: Site) -> list[str]:
    tables = {name: Path(f"/proc/{host.pid}/net/if_inet6").read_text() for name, host in site.hosts.items()}
    return [name for name, table in tables.items() if FLOATING.packed.hex() in table]


@contextmanager
def never_on_two_hosts(site: Site) -> Iterator[None]:
    overlaps, ended = [], threading.Event()

    def watch() -> None:
        while not ended.wait(0.01):
            found = holders(site)
            if len(found) > 1 and found[0] in holders(site):  # The samples are not simultaneous.
                overlaps.append(found)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
    assert not overlaps


def wait_until_reachable_on(site: Site, name: str) -> None:
    """A stale neighbour entry would last for 15 s or more, so the new host must have announced the address."""
    block_until(lambda: holders(site) == [name], f"the address on {name}")
    connect = site.client.enter(sys.executable, "-c", CONNECT)
    block_until(lambda: subprocess.run(connect, capture_output=True, check=False).returncode == 0, "a response", 10)


@pytest.mark.extended
def test_an_ipv6_address_follows_its_link_and_passes_to_another_service(site: Site) -> None:
    cluster = WebCluster(site, "inline")

    def apply(left: list[dict[str, str]], right: list[dict[str, str]], **settings: object) -> None:
        services = {
            name: {
                "nodes": nodes,
                "resources": [{"class": "OcfHeartbeatDummy", "key": name}, *more],
                "fence": "none",
                **settings,
            }
            for name, nodes, more in (("left", ["n1", "n2"], left), ("right", ["n3"], right))
        }
        sections = {"controllers": {"ocf": {"options": {"agents": AGENTS}}}, "failover": services}
        cluster.call("n1", "dcm", "cluster_apply", text=json.dumps({"covey": 1, **sections}))

    with never_on_two_hosts(site):
        apply([ADDRESS], [])
        wait_until_reachable_on(site, "n1")
        explanation = cluster.call("n1", "failover", "why", name="left")["explanation"]
        assert "{class: Adapter, key: eth1, when: Up}" in " ".join(explanation)

        apply([ADDRESS], [], requires=[LINK])
        site.set_carrier("n1", False, "eth1")
        wait_until_reachable_on(site, "n2")

        apply([], [ADDRESS], requires=[LINK])
        wait_until_reachable_on(site, "n3")
        block_until(lambda: {row["state"] for row in cluster.call("n1", "failover", "ls")} == {"running"}, "both")
        assert holders(site) == ["n3"]
