"""Three networks with registry priorities: traffic on the real interfaces, before and after the preferred one fails.

The steps share one cluster, because starting it takes most of the time. Each step builds on the previous one.
"""

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from covey.bus.peers.dialer import PROBE_INTERVAL_SECONDS
from covey.bus.peers.session import PEER_TIMEOUT_SECONDS
from covey.errors import CoveyError
from covey.testing import Node
from support.nodes.netns_cluster import NetCluster, can_build_network
from support.waiting import block_until

pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root, ip(8), namespaces, veth and bridge")

VALUE_BYTES = 50_000
"""The values are random, so compression does not shrink them much."""

RETRYABLE_CODES = ("registry.read_only", "registry.no_quorum")
"""Errors during an election. They guarantee that nothing was written, so the writer goes on."""

SWITCH_TIMEOUT_SECONDS = 40.0


@pytest.fixture
def cluster() -> Iterator[NetCluster]:
    cluster = NetCluster(2, 2, networks=3)
    with closing(cluster):
        try:
            cluster.up()
            yield cluster
        finally:
            cluster.show()


class Writer(threading.Thread):
    """Writes values through a node, and records the acknowledged ones with the time of their request."""

    def __init__(self, node: Node) -> None:
        super().__init__(daemon=True)
        self.node = node
        self.acknowledged: dict[str, tuple[float, str]] = {}
        self.errors: list[CoveyError] = []
        self._stopping = threading.Event()
        self._progress = threading.Condition()

    def run(self) -> None:
        for number in range(10_000):
            key, value = f"/app/{number}", secrets.token_urlsafe(VALUE_BYTES * 3 // 4)
            request_time = time.monotonic()
            try:
                self.node.call("registry", "put", key=key, value=value, timeout=20.0)
                with self._progress:
                    self.acknowledged[key] = (request_time, value)
                    self._progress.notify_all()
            except CoveyError as error:
                if error.code not in RETRYABLE_CODES:
                    self.errors.append(error)
            if self._stopping.wait(0.15):
                return

    def wait_for_writes(self, count: int, timeout: float) -> None:
        """Wait until `count` writes that start from now on are acknowledged."""
        now = time.monotonic()

        def has_enough() -> bool:
            return sum(request_time >= now for request_time, _ in self.acknowledged.values()) >= count

        with self._progress:
            assert self._progress.wait_for(has_enough, timeout), f"not {count} within {timeout} s; {self.errors}"

    def stop(self) -> None:
        self._stopping.set()
        self.join(30)


def interface_bytes(cluster: NetCluster) -> list[int]:
    """Return the bytes that each of node 1's interfaces has sent and received, as the kernel counts them."""
    totals = []
    for network in cluster.networks:
        names = [f"/sys/class/net/eth{network - 1}/statistics/{direction}_bytes" for direction in ("tx", "rx")]
        totals.append(sum(int(count) for count in cluster.read_files(cluster[1], *names).split()))
    return totals


def registry_bytes(node: Node) -> dict[str, int]:
    rows: list[dict[str, Any]] = node.call("dcm", "network_traffic")
    return {row["network"]: row["bytes_out"] + row["bytes_in"] for row in rows if row["service"] == "registry"}


@pytest.mark.extended
def test_registry_traffic_follows_priorities_and_fails_over_and_back(cluster: NetCluster) -> None:
    first = cluster[1]
    networks = {"A": "10.78.1.0/24", "B": "10.78.2.0/24", "C": "10.78.3.0/24"}
    for priority, (name, prefix) in zip((3, 2, 1), networks.items(), strict=True):
        first.call("dcm", "network_define", name=name, priorities={"registry": priority})
        first.call("dcm", "subnet_modify", subnet=prefix, network=name)
    writer = Writer(cluster[2])

    def uses_only(*expected: str) -> Callable[[], bool]:
        """Return a check that new writes use exactly these networks."""

        def condition() -> bool:
            before = [registry_bytes(node) for node in cluster]
            writer.wait_for_writes(2, 30.0)
            after = [registry_bytes(node) for node in cluster]
            used = {
                name
                for name in networks
                for earlier, now in zip(before, after, strict=True)
                if now.get(name, 0) - earlier.get(name, 0) > 0
            }
            return used == set(expected)

        return condition

    def assert_carried_by(network: str, values: int = 15) -> None:
        """Assert that new values travel on one network only, by the kernel's counters and by covey's.

        The kernel also counts heartbeats and other services, which amount to less than half of the payload. A long
        poll that began before a change of routes gets its small response over the old network.
        """
        interfaces, counted = interface_bytes(cluster), [registry_bytes(node) for node in cluster]
        writer.wait_for_writes(values, 30.0)
        payload_bytes = values * VALUE_BYTES
        for name, before, after in zip(networks, interfaces, interface_bytes(cluster), strict=True):
            carried = after - before
            assert carried > payload_bytes if name == network else carried < payload_bytes / 2, (name, carried)
        for earlier, node in zip(counted, cluster, strict=True):
            now = registry_bytes(node)
            for name in networks:
                carried = now.get(name, 0) - earlier.get(name, 0)
                assert carried > payload_bytes / 2 if name == network else carried < VALUE_BYTES / 10, (name, carried)

    writer.start()
    try:
        block_until(uses_only("A"), "registry bytes on A alone", SWITCH_TIMEOUT_SECONDS)
        assert_carried_by("A")

        cluster.cut_network(1)
        writer.wait_for_writes(3, PEER_TIMEOUT_SECONDS + SWITCH_TIMEOUT_SECONDS)
        block_until(uses_only("B"), "registry bytes on B alone", SWITCH_TIMEOUT_SECONDS)
        assert_carried_by("B")

        cluster.heal()
        block_until(uses_only("A"), "registry bytes on A again", PROBE_INTERVAL_SECONDS + SWITCH_TIMEOUT_SECONDS)
        assert_carried_by("A")

        # When a subnet moves to a network that the registry must not use, its traffic leaves it at once.
        first.call("dcm", "network_define", name="spare", priorities={"registry": 0})
        first.call("dcm", "subnet_modify", subnet=networks["A"], network="spare")
        block_until(uses_only("B"), "registry bytes on B", SWITCH_TIMEOUT_SECONDS)

        # Probes use every network, unless its priority for liveness is 0.
        assert set(first.call("liveness", "status")["networks"]) == set(networks.values())
        first.call("dcm", "network_priority", name="C", priorities={"liveness": 0})
        block_until(
            lambda: networks["C"] not in first.call("liveness", "status")["networks"],
            "no probes on C",
            SWITCH_TIMEOUT_SECONDS,
        )
    finally:
        writer.stop()
    assert not writer.errors, "no write may fail or have an unknown outcome"
    assert len(writer.acknowledged) > 40
    for key, (_, value) in writer.acknowledged.items():
        assert cluster[1].call("registry", "get", key=key)["value"] == value
