"""No service waits for an unrelated one."""

import pytest
from covey.components.management.failover.component.sections import inspection
from covey.components.records.failover import MEMBERS
from covey.testing import clock, cluster
from support.failover.valves import PATIENCE_SECONDS, define, valves, wait_until_running

__all__ = ["clock", "cluster", "valves"]  # fixtures

pytestmark = pytest.mark.slow


def reported_phases(node, name):
    report = node.call("registry", "get", key=MEMBERS + name)["value"]
    return {service: status.get("phase") for service, status in report["services"].items()}


def test_a_slow_stop_on_a_leaving_node_holds_up_no_other_service(valves, cluster, monkeypatch):
    node, leaving, _ = cluster(3, controllers={"valves": {}})
    on_second = {"nodes": ["n2", "n1", "n3"]}
    define(node, slow=on_second | {"stop_timeout": "2m"}, fast=on_second, other={"nodes": ["n1", "n3"]})
    wait_until_running(node, valves, "n2.slow", "n2.fast", "n1.other")
    node.clock.advance("1s")
    valves.journal.clear()
    valves.held.add("Stop slow")

    leave = node.clock.loop.create_task(leaving.bus.call("dcm", "node_offline", timeout=600))
    wait_until_running(node, valves, "n2.slow", "n1.fast", "n1.other")
    assert valves.journal == ["Stop n2.fast", "Start n1.fast"]
    assert reported_phases(node, "n2") == {"slow": "stopping", "fast": "stopped", "other": "stopped"}

    node.call("failover", "clear", name="other")  # This outdates all reports about that service.
    assert node.call("failover", "move", name="other", to="n3", timeout=PATIENCE_SECONDS)["node"] == "n3"
    monkeypatch.setattr(inspection, "INSPECT_TIMEOUT_SECONDS", 600.0)  # Waiting for n2 would exceed the apply's time.
    define(node, new={"nodes": ["n3"]})
    wait_until_running(node, valves, "n2.slow", "n1.fast", "n3.other", "n3.new")

    valves.journal.clear()
    valves.held.clear()
    node.run(leave)
    wait_until_running(node, valves, "n1.slow", "n1.fast", "n3.other", "n3.new")
    assert valves.journal == ["Stop n2.slow", "Start n1.slow"]


def test_a_leaving_node_does_not_report_a_paused_service_as_stopped(valves, cluster):
    node, leaving = cluster(2, controllers={"valves": {}})
    define(node, slow={"nodes": ["n2", "n1"], "stop_timeout": "2m"}, other={"nodes": ["n2", "n1"]})
    wait_until_running(node, valves, "n2.slow", "n2.other")
    node.clock.advance("1s")
    node.call("failover", "pause", name="other")
    valves.held.add("Stop slow")

    leave = node.clock.loop.create_task(leaving.bus.call("dcm", "node_offline", timeout=600))
    while reported_phases(node, "n2")["slow"] != "stopping":
        node.clock.advance(0.05)
    node.clock.advance("0.5s")
    assert reported_phases(node, "n2") == {"slow": "stopping", "other": "found"}
    valves.held.clear()
    node.run(leave)
    wait_until_running(node, valves, "n1.slow", "n2.other")
