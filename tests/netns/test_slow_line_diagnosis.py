"""The tools name what is wrong with a slow line, at either end of it."""

import json
import sys
from dataclasses import replace
from typing import Any

import pytest
from covey.testing import Node
from support.network.slow_line import FAR, LOSSY, REMOTE, ROUTER, SlowLineCluster, can_build_line, slow_line_cluster
from support.waiting import block_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not can_build_line(), reason="needs root, namespaces, tc(8) and nft(8)"),
]

NETWORK_FINDINGS = {"congestion", "packet_loss", "mtu_black_hole", "path_mtu", "unreachable", "udp", "network"}

PUBLISHER = """
import asyncio, os, sys, covey

async def main():
    async with covey.connect(sys.argv[1]) as bus:
        while True:
            await bus.publish("camera.frame", os.urandom(int(sys.argv[2]) // 50))
            await asyncio.sleep(1 / 50)

asyncio.run(main())
"""

SUBSCRIBER = """
import asyncio, sys, covey

async def main():
    async with covey.connect(sys.argv[1]) as bus:
        async for _ in bus.subscribe("camera.*", node=1):
            pass

asyncio.run(main())
"""


def start_events(cluster: SlowLineCluster, bytes_per_second: float) -> None:
    cluster.start_program(FAR, sys.executable, "-Ic", SUBSCRIBER, str(cluster[FAR].state))
    cluster.start_program(1, sys.executable, "-Ic", PUBLISHER, str(cluster[1].state), str(int(bytes_per_second)))


def query(node: Node, *words: str) -> Any:
    result = node.covey(*words, "-o", "json")
    assert result.out, result
    response = json.loads(result.out)
    assert "data" in response, response
    return response["data"]


def diagnose(node: Node) -> dict[str, str]:
    """Return the text of each finding about the network."""
    texts = {each["code"]: f"{each['message']}; {each['hint']}" for each in query(node, "doctor")}
    return {name: texts[f"doctor.{name}"] for name in NETWORK_FINDINGS if f"doctor.{name}" in texts}


def load_towards_far_site(node: Node, owner: str = "bus") -> dict[str, Any]:
    loads = query(node, "bus", "status")["link_loads"] or []
    return next((load for load in loads if (load["from_node"], load["to_node"], load["owner"]) == (1, FAR, owner)), {})


def test_a_flood_of_events_is_shown_at_both_ends() -> None:
    with slow_line_cluster(REMOTE) as cluster:
        assert diagnose(cluster[FAR]) == {}
        start_events(cluster, 2 * REMOTE.bytes_per_second)
        block_until(lambda: any(row["lost"] for row in query(cluster[FAR], "bus", "subscriptions")), "lost events")
        for node in (cluster[1], cluster[FAR]):
            load = load_towards_far_site(node)
            assert load["congested"]
            assert load["rtt_seconds"] >= REMOTE.round_trip_ms / 1000
            assert 0.3 < load["bytes_per_second"] / REMOTE.bytes_per_second < 1.1
            assert load["topics"][0]["topic"] == "camera.frame"
            assert load_towards_far_site(node, "registry")["congested"] is False

            [subscription] = query(node, "bus", "subscriptions", "--node", "n3")
            assert subscription["backlog"] >= subscription["link_backlog"] > 0
            assert "camera.frame events" in node.covey("top", "--count", "1", "-o", "table").out
            assert 'topic="camera.frame"' in node.covey("metrics", "--once").out

            findings = diagnose(node)
            assert findings.keys() <= {"congestion", "packet_loss"}, "a full line also drops packets"
            assert "from n1 to n3 (bus)" in findings["congestion"]
            assert "camera.frame events" in findings["congestion"]


def test_packet_loss_is_named_on_a_line_that_is_not_full() -> None:
    with slow_line_cluster(replace(LOSSY, loss_percent=3)) as cluster:
        start_events(cluster, 20_000)
        block_until(lambda: load_towards_far_site(cluster[FAR]).get("lossy"), "lost packets", timeout=90)
        assert load_towards_far_site(cluster[1])["loss"] < 0.1
        findings = diagnose(cluster[2])
        assert findings.keys() == {"packet_loss"}
        assert "from n1 to n3 (bus)" in findings["packet_loss"]


@pytest.mark.parametrize("mtu", [1280, 1450])
def test_an_mtu_black_hole_without_icmp_is_named_and_the_remedy_works(mtu: int) -> None:
    with slow_line_cluster(replace(REMOTE, mtu=mtu)) as cluster:
        cluster.run_script(ROUTER, "nft add rule ip line forward ip protocol icmp drop")
        for node in (cluster[1], cluster[FAR]):
            findings = diagnose(node)
            assert findings.keys() == {"mtu_black_hole"}
            assert f"ip link set dev ADAPTER mtu {mtu}" in findings["mtu_black_hole"]
        cluster.run_script(FAR, f"ip link set dev eth0 mtu {mtu}")
        block_until(lambda: diagnose(cluster[1]).keys() <= {"packet_loss"}, "a working path", timeout=90)
