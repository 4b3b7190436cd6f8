"""A node that is in another cluster is neither missed nor fenced, and takes no service with it."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.bus.rpc.events.subscription import ABSENT_PEER_RETRY_SECONDS, Subscription
from covey.components.client.cluster_readiness import wait_until_ready
from covey.components.dcm.status.other_clusters import OtherClusters
from covey.errors import NodeOnline, Refused
from covey.testing import HostedCluster, clock, cluster
from support.failover.devices import Devices
from support.failover.pumps import SERVICE, pumps, wait_for_state
from support.http_receiver import http_receiver
from support.nodes.hosted_commands import CommandNode, with_commands
from support.nodes.two_clusters import define_to, found_cluster, move
from support.waiting import block_until

__all__ = ["clock", "cluster", "pumps"]  # fixtures

Start = Callable[..., HostedCluster]


def two_clusters(start: Start, **controllers: Any) -> tuple[CommandNode, CommandNode, CommandNode]:
    """Return n1, which is in `test`; n2, which is in `night`; and n3, which is in `test` and defined to both."""
    first, founder, visitor = with_commands(start(3, controllers=controllers))
    found_cluster(founder)
    define_to(founder, visitor)
    return first, founder, visitor


def other_clusters(node: CommandNode) -> dict[str, str]:
    return {row["name"]: row["other_cluster"] for row in node.call("dcm", "node_ls") if "other_cluster" in row}


def assert_nothing_is_missed(node: CommandNode) -> None:
    assert all("health" not in row for row in node.call("dcm", "node_ls"))
    assert node.call("dcm", "cluster_drift", timeout=60)["differences"] == []
    assert [finding for finding in node.call("dcm", "doctor", timeout=60) if finding["severity"] == "error"] == []
    node.run(wait_until_ready(node.bus, 30))
    assert [row["state"] for row in node.call("dcm", "cluster_online") if row["error"]] == []
    assert node.call("resources", "condition_show", name="node-down")["records"] == []


def run_service_on_visitor(first: CommandNode, devices: Devices) -> None:
    fencing = json.dumps({"pdu": devices.entry("pdu", ["n2", "n3"], after="0s")})
    first.call("dcm", "cluster_apply", text=f"{SERVICE}    nodes: [n3, n1]\nfencing: {fencing}\n", timeout=60)
    assert wait_for_state(first, "running") == "n3"


@pytest.mark.slow
def test_a_node_is_known_to_be_in_another_cluster_from_the_define_onwards(cluster: Start) -> None:
    first, founder, visitor = two_clusters(cluster)
    assert other_clusters(founder) == {"n3": "test"}
    first.wait("the report of n2", lambda status: status["nodes"][1].get("other_cluster") == "night", 5)
    first.clock.advance("100s")
    assert_nothing_is_missed(first)
    assert_nothing_is_missed(founder)
    # A silence needs a feature on all nodes, and n3 has never advertised any in this cluster.
    assert founder.call("resources", "condition_silence", seconds=1, reason="test", name="node-down")

    move(visitor, "night")
    assert (other_clusters(first), other_clusters(founder)) == ({"n2": "night", "n3": "night"}, {})
    assert first.call("dcm", "node_show", number=3)["state"] == "offline"
    with pytest.raises(NodeOnline, match="in the cluster night"):
        first.call("dcm", "node_offline", number=3)

    founder.call("dcm", "cluster_modify", name="dusk")
    first.wait("the new name", lambda status: status["nodes"][2].get("other_cluster") == "dusk", 90)
    move(visitor, "test")
    founder.call("dcm", "cluster_undefine", which="dusk")
    first.wait("n2 to be in no cluster", lambda status: "other_cluster" not in status["nodes"][1], 90)
    assert [row["state"] for row in first.call("dcm", "node_assess")] == ["online", "offline", "online"]


@pytest.mark.slow
def test_a_move_ends_the_alerts_of_the_node_and_its_return_raises_them_again(cluster: Start) -> None:
    first, _, visitor = two_clusters(cluster, host={})

    def news() -> list[tuple[str, str, str | None]]:
        """Return the last notification of each condition. An end may be repeated when the node returns."""
        first.clock.advance("15s")
        bodies, receiver.requests = [body for body in receiver.accepted() if body["node_name"] == "n3"], []
        return sorted(
            {body["condition"]: (body["condition"], body["state"], body.get("reason")) for body in bodies}.values()
        )

    with http_receiver() as receiver:
        conditions = {
            "up": {"class": "Host", "event": 'Name != ""', "responses": ["pager"]},
            "own": {"class": "NodeHealth", "event": "Quorate", "responses": ["pager"]},
        }
        responses = {"pager": {"webhook": receiver.url, "on": "both"}}
        text = yaml.safe_dump({"covey": 1, "conditions": conditions, "responses": responses})
        first.call("resources", "condition_define", text=text)
        assert news() == [("own", "fired", None), ("up", "fired", None)]
        move(visitor, "night")
        assert news() == [(name, "rearmed", "the node moved to another cluster") for name in ("own", "up")]
        assert "it is in the cluster night" in str(first.call("resources", "ls", cls="Host", select="true")["warnings"])
        shown = first.call("resources", "condition_show", name="up")
        assert ([record["node"] for record in shown["records"]], shown["evaluable"]) == ([1], True)
        move(visitor, "test")
        assert news() == [("own", "fired", None), ("up", "fired", None)]


@pytest.mark.system
def test_a_node_hands_its_service_over_and_is_not_fenced_in_the_other_cluster(
    pumps, cluster: Start, tmp_path: Path, monkeypatch
) -> None:
    (first, _, visitor), devices = two_clusters(cluster, pumps={}), Devices(tmp_path)
    run_service_on_visitor(first, devices)
    first.call("failover", "pause", name="water")
    with pytest.raises(Refused, match="paused service water"):
        move(visitor, "night", force=True)
    first.call("failover", "resume", name="water")
    assert wait_for_state(first, "running") == "n3"

    assert "the failover services of test stop on this host" in move(visitor, "night")["left"][0]
    assert wait_for_state(first, "running") == "n1"
    assert "n3 cannot run it: it is in the cluster night." in first.call("failover", "why", name="water")["explanation"]
    with pytest.raises(Refused, match="n2 is in the cluster night"):
        first.call("failover", "fence", name="n2", timeout=60)

    async def silence(*_: Any) -> None:
        return None

    monkeypatch.setattr(OtherClusters, "_ask", silence)
    with pytest.raises(Refused, match="n3 is in the cluster night"):
        first.call("failover", "fence", name="n3", timeout=60)
    assert (devices.calls, pumps.running) == ([], {"n1"})


@pytest.mark.system
def test_a_node_stays_in_its_cluster_if_a_stop_fails(pumps, cluster: Start) -> None:
    first, _, visitor = two_clusters(cluster, pumps={})
    first.call("dcm", "cluster_apply", text=f"{SERVICE}    nodes: [n3, n1]\n", timeout=60)
    assert wait_for_state(first, "running") == "n3"
    boot_id = visitor.bus.node.boot_id
    pumps.stuck.add("n3")
    with pytest.raises(Refused, match="the stop of water has failed"):
        move(visitor, "night")
    assert (visitor.bus.node.boot_id, other_clusters(first)) == (boot_id, {"n2": "night"})
    pumps.stuck.clear()
    pumps.running.clear()
    visitor.wait("failover to run again", bool, ask=("failover", "ls"))
    first.wait("its report", bool, ask=("failover", "clear"), name="water")
    wait_for_state(first, "running")


@pytest.mark.system
def test_a_host_that_was_forced_away_with_its_service_is_not_fenced(pumps, cluster: Start, tmp_path: Path) -> None:
    (first, _, visitor), devices = two_clusters(cluster, pumps={}), Devices(tmp_path)
    run_service_on_visitor(first, devices)
    first.call("failover", "pause", name="water")
    first.clock.advance("2s")
    visitor.call("dcm", "node_offline", wait=True, timeout=60)
    with pytest.raises(Refused, match="may still run these services, which covey has started: water"):
        move(visitor, "night")
    with pytest.raises(Refused, match="may still run"):
        visitor.call("dcm", "cluster_define", name="third")

    move(visitor, "night", force=True)
    first.call("failover", "resume", name="water", force=True, timeout=60)

    def names_the_cause() -> bool:  # An attempt that has just begun has no result yet.
        first.clock.advance("0.5s")
        return "n3 is in the cluster night" in " ".join(first.call("failover", "why", name="water")["explanation"])

    block_until(names_the_cause, "the cause of the failed fencing")
    assert devices.calls == []
    first.call("failover", "clear", name="water", force=True)
    assert wait_for_state(first, "running") == "n1"


@pytest.mark.slow
def test_no_event_is_lost_or_repeated_when_its_source_and_its_subscriber_move(cluster: Start) -> None:
    nodes = cluster(3)
    _, source, subscriber = with_commands(nodes)

    async def subscribe() -> Subscription:
        events = nodes[3].bus.subscribe("job.*", node="all")
        await events.ready()
        return events

    def exchange(number: int) -> None:
        source.clock.advance(ABSENT_PEER_RETRY_SECONDS + 2)
        source.run(nodes[2].bus.publish("job.done", number))
        event = subscriber.run(asyncio.wait_for(anext(events), 30))
        assert (event.body, event.missed) == (number, 0)

    events = subscriber.run(subscribe())
    exchange(1)
    exchange(2)
    found_cluster(subscriber)
    define_to(subscriber, source)
    move(source, "night")
    exchange(3)
    move(source, "test")
    move(subscriber, "test", force=True)
    exchange(4)
