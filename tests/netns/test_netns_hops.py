"""Hop counts and path MTUs between hosts that are separated by routers, in network namespaces."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise

import pytest
from support.nodes.netns_cluster import can_build_network, ip

pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root, ip(8), namespaces, veth and bridge")

NAMESPACES = [f"cv{os.getpid()}h{number}" for number in range(4)]
"""A host, two routers in sequence, and another host."""


def address(link: int, end: int, version: int) -> str:
    return f"10.79.{link}.{end}/24" if version == 4 else f"fd79:{link}::{end}/64"


def set_sysctl(name: str, setting: str, value: int) -> None:
    argv = ["ip", "netns", "exec", name, "sh", "-c", f"echo {value} > /proc/sys/net/{setting}"]
    subprocess.run(argv, check=True)


def wait_for_link(name: str, device: str) -> None:
    """The kernel notifies IPv6 of a new link up to a second late, and nothing responds on it until then."""
    deadline = time.monotonic() + 20
    while "state UP" not in ip("-n", name, "link", "show", "dev", device):
        assert time.monotonic() < deadline, f"{device} of {name} does not come up"
        time.sleep(0.02)


@pytest.fixture
def routed_hosts() -> Iterator[None]:
    try:
        for name in NAMESPACES:
            ip("netns", "add", name)
            ip("-n", name, "link", "set", "lo", "up")
            set_sysctl(name, "ipv6/conf/default/accept_dad", 0)  # Duplicate address detection takes a second.
        for link, (left, right) in enumerate(pairwise(NAMESPACES), 1):
            ip("-n", left, "link", "add", "right", "type", "veth", "peer", "name", "left", "netns", right)
            for version in (4, 6):
                extra = ["nodad"] if version == 6 else []
                ip("-n", left, "addr", "add", address(link, 1, version), "dev", "right", *extra)
                ip("-n", right, "addr", "add", address(link, 2, version), "dev", "left", *extra)
            ip("-n", left, "link", "set", "right", "up")
            ip("-n", right, "link", "set", "left", "up")
        for left, right in pairwise(NAMESPACES):
            wait_for_link(left, "right")
            wait_for_link(right, "left")
        for version in (4, 6):
            for index in range(3):  # The default routes point to the right.
                via = address(index + 1, 2, version).partition("/")[0]
                ip("-n", NAMESPACES[index], f"-{version}", "route", "add", "default", "via", via)
            for index in (2, 3):
                via = address(index, 1, version).partition("/")[0]
                first_subnet = "10.79.1.0/24" if version == 4 else "fd79:1::/64"
                ip("-n", NAMESPACES[index], f"-{version}", "route", "add", first_subnet, "via", via)
        for name in NAMESPACES[1:3]:
            for setting in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
                set_sysctl(name, setting, 1)
        yield
    finally:
        for name in NAMESPACES:
            with suppress(subprocess.CalledProcessError):
                ip("netns", "del", name)


def run_on_first_host(program: str) -> str:
    """Run a Python program on the first host, and return its output."""
    argv = ["ip", "netns", "exec", NAMESPACES[0], sys.executable, "-c", program]
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout


@pytest.mark.usefixtures("routed_hosts")
def test_each_router_is_a_hop() -> None:
    program = """
from covey.components.dcm.network.traceroute import measure_hops
for source, targets in (
    ("10.79.1.1", ("10.79.1.1", "10.79.1.2", "10.79.2.2", "10.79.3.2", "10.79.3.9")),
    ("fd79:1::1", ("fd79:1::2", "fd79:2::2", "fd79:3::2")),
):
    print(*(measure_hops(source, target) for target in targets))
"""
    assert run_on_first_host(program) == "1 1 2 3 None\n1 2 3\n"


@pytest.mark.usefixtures("routed_hosts")
def test_path_mtu_is_the_smallest_mtu_on_the_path() -> None:
    program = """
import time
from covey.components.dcm.network.path_mtu import measure_path_mtu
end = time.monotonic() + 10
while measure_path_mtu("fd79:1::1", "fd79:3::2", 1280) is None and time.monotonic() < end:
    pass  # New links need a moment before they carry IPv6.
print(*(measure_path_mtu("10.79.1.1", target, 1500) for target in ("10.79.1.2", "10.79.2.2", "10.79.3.2", "10.79.3.9")))
print(*(measure_path_mtu("fd79:1::1", target, 1500) for target in ("fd79:2::2", "fd79:3::2")))
"""
    ip("-n", NAMESPACES[2], "link", "set", "right", "mtu", "1300")  # This router reports oversized packets.
    assert run_on_first_host(program) == "1500 1500 1300 None\n1500 1300\n"
    ip("-n", NAMESPACES[1], "link", "set", "left", "mtu", "1400")  # This one drops them silently, like a switch.
    assert run_on_first_host(program).split() == ["1400", "1400", "1300", "None", "1400", "1300"]
