"""A webhook's receiver hears of each restart in place, each second copy and each unplanned move."""

import json
from collections.abc import Iterator

import pytest
from covey.components.management.failover.component.shared_state import mirror
from covey.testing import clock, cluster
from support.failover.pumps import SERVICE, pumps, wait_for_state
from support.http_receiver import Receiver, http_receiver
from support.nodes.hosted_commands import three_servers

__all__ = ["clock", "cluster", "pumps"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with http_receiver() as server:
        yield server


def start(first, receiver: Receiver, **settings):
    """Run the service on the node n1, and return that node."""
    lines = "".join(f"    {name}: {value}\n" for name, value in {"nodes": "[n1, n2]", **settings}.items())
    responses = {"chat": {"webhook": receiver.url, "on": "both", "built_in_conditions": True}}
    first.call("dcm", "cluster_apply", text=f"{SERVICE}{lines}responses: {json.dumps(responses)}\n", timeout=60)
    assert wait_for_state(first, "running") == "n1"
    assert news(first, receiver) == []
    return first


def news(node, receiver: Receiver, after: str = "8s") -> list[tuple[str, str]]:
    """Return the condition of each new notification about the service, with its incident or its end."""
    node.clock.advance(after)
    bodies, receiver.requests = receiver.accepted(), []
    bodies = [each for each in bodies if each["class"] == "FailoverService"]
    attributes = {"service-moved": "Moved", "service-recovered": "Recovered"}
    return [
        (each["condition"], each["values"].get(attributes.get(each["condition"])) or each["state"]) for each in bodies
    ]


def test_each_crash_is_reported_with_its_cause_unless_it_is_silenced(pumps, cluster, receiver, monkeypatch) -> None:
    first = start(cluster(controllers={"pumps": {}})[1], receiver, nodes="[n1]", restarts=9)
    recovered = "on n1, it was restarted, because it failed (monitor of Pump main: Running is false)"
    for _ in range(3):
        pumps.running.clear()
        assert news(first, receiver, "10s") == [("service-recovered", recovered)]
    assert f"It has recently recovered: {recovered}." in first.call("failover", "why", name="water")["explanation"]
    first.call("resources", "condition_silence", resource="water", seconds=600, reason="known")
    pumps.running.clear()
    assert news(first, receiver, "14s") == []
    assert [each["event"] for each in first.call("failover", "history")].count("recovered") == 4

    monkeypatch.setattr(mirror, "RECENT_SECONDS", 1.0)
    assert news(first, receiver, "12s") == [("service-recovered", "rearmed")]
    first.call("failover", "undefine", name="water")
    assert first.call("registry", "ls", prefix="/failover/recoveries/")["items"] == []


@pytest.mark.extended
def test_a_lost_lease_and_a_second_copy_are_reported_but_no_command_is(pumps, cluster, receiver) -> None:
    first, *others = three_servers(cluster, "pumps")
    start(first, receiver)
    for command in ("restart", "stop", "start", "pause", "resume"):
        first.call("failover", command, name="water")
        first.clock.advance("1s")
    for node in ("n2", "n1"):
        first.call("failover", "move", name="water", to=node)
    assert news(first, receiver) == []

    for node in others:
        node.call("dcm", "node_offline")
    first.clock.advance("7s")
    assert pumps.running == set()
    for node in others:
        node.call("dcm", "node_online")
    lost = "on n1, it was restarted, because its lease was not renewed in time"
    assert news(first, receiver, "20s") == [("service-recovered", lost)]

    pumps.running.add("n2")
    stopped = "on n2, a second copy was found active, and was stopped"
    assert news(first, receiver, "35s") == [("service-recovered", stopped)]
    assert pumps.running == {"n1"}


def test_each_of_four_unplanned_moves_is_reported(pumps, cluster, receiver) -> None:
    first = start(cluster(2, controllers={"pumps": {}})[1], receiver, restarts=0, failure_window="5s")
    for source, target in [("n1", "n2"), ("n2", "n1")] * 2:
        pumps.running.clear()
        moved = f"from {source} to {target}, because it failed (monitor of Pump main: Running is false)"
        assert news(first, receiver, "10s") == [("service-moved", moved)]
