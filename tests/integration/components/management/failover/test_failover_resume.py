"""`failover resume` reports whether the services run."""

import pytest
from covey.errors import Failed
from covey.testing import clock, cluster
from support.failover.valves import define, valves, wait_until_running
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "valves"]  # fixtures

pytestmark = pytest.mark.slow


def test_resume_fails_for_the_services_that_do_not_start(valves, cluster):
    (node,) = with_commands(cluster(controllers={"valves": {}}))
    define(node, fast={"restarts": 0}, new={}, other={}, slow={"restarts": 0})
    wait_until_running(node, valves, "n1.fast", "n1.new", "n1.other", "n1.slow")
    node.call("failover", "stop", name="other")
    node.call("failover", "pause")
    valves.running.clear()
    valves.broken.update({"Start fast", "Start slow"})

    answer = node.covey("failover", "resume")
    assert answer.code == 1
    message = " ".join(answer.err.split())
    assert "fast is not running" in message and "slow is not running" in message and "it is broken" in message
    assert "other is not running" not in message
    assert valves.running == {"n1.new"}

    valves.broken.clear()
    node.call("failover", "pause")
    rows = node.call("failover", "resume", wait=True, timeout=60)
    assert [row["state"] for row in rows] == ["running", "running", "stopped", "running"]
    assert valves.running == {"n1.fast", "n1.new", "n1.slow"}


def test_resume_allows_an_absent_node_some_time_to_return(valves, cluster):
    node, owner = cluster(2, controllers={"valves": {}})
    define(node, fast={"nodes": ["n2", "n1"]})
    wait_until_running(node, valves, "n2.fast")
    node.call("failover", "pause")
    owner.call("dcm", "node_offline", wait=True, timeout=60)
    with pytest.raises(Failed, match="unknown whether fast has stopped on n2"):
        node.call("failover", "resume", wait=True, timeout=10)

    resuming = node.clock.loop.create_task(node.bus.call("failover", "resume", wait=True, timeout=120))
    node.clock.advance("1s")
    owner.call("dcm", "node_online")
    assert [(row["state"], row["node"]) for row in node.run(resuming)] == [("running", "n2")]
    assert valves.journal == ["Start n2.fast"]
