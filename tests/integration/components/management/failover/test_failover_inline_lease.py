"""The warning that a long lease does not protect a service on an inline node. In-process nodes are inline."""

import pytest
from covey.components.management.failover.component.running.hazards import INLINE_NODE, inspect_host
from covey.components.records.failover import Definition
from covey.testing import clock, cluster
from support.failover.valves import define, valves, wait_until_running

__all__ = ["clock", "cluster", "valves"]  # fixtures

pytestmark = pytest.mark.slow


def test_the_plan_and_doctor_warn_only_of_a_long_lease_on_a_node_that_may_run_the_service(valves, cluster):
    node, _ = cluster(2, controllers={"valves": {}})
    applied = define(node, slow={"lease": "60s", "nodes": ["n2"]}, fast={"nodes": ["n1"]})
    warnings = [each for each in applied["warnings"] if "isolation: inline" in each]
    assert warnings == [f"slow on n2: {INLINE_NODE.message}; {INLINE_NODE.hint}"]

    wait_until_running(node, valves, "n2.slow", "n1.fast")
    findings = [each for each in node.call("dcm", "doctor", timeout=60) if "isolation: inline" in each["message"]]
    assert [(each["severity"], each["message"]) for each in findings] == [
        ("warning", f"the service slow on n2: {INLINE_NODE.message}")
    ]


def test_a_node_with_separate_processes_gets_no_warning():
    assert inspect_host(Definition((), lease=60.0), None, is_inline=False).hazards == ()
