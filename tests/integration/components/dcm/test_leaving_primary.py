"""The primary's node leaves slowly, with complete nodes on a virtual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import covey
import pytest
from covey.components.daemon.hosting.leadership import LeadershipRelease
from covey.components.daemon.hosting.machine import HostMachine
from covey.components.dcm.lifecycle.component_runs import ComponentRuns
from covey.testing import HostedCluster, HostedNode
from support.nodes.in_process import retry_until

pytestmark = pytest.mark.slow

WITH_FAILOVER = {"components": {"failover": {}}}


def make_all_servers(nodes: HostedCluster) -> None:
    first, *others = nodes
    for node in others:
        first.run(retry_until(lambda n=node.number: first.bus.call("dcm", "registry_define_server", number=n), bool))

    def all_vote(status) -> bool:
        return [server["state"] for server in status["servers"]] == ["primary", "follower", "follower"]

    first.run(retry_until(lambda: first.bus.call("registry", "status"), all_vote))


@contextmanager
def stalled_stop(node: HostedNode, component: str) -> Iterator[None]:
    """Take a node offline, and hold up the stop of one of its components for the duration of the block."""
    has_begun, may_end = asyncio.Event(), asyncio.Event()
    end = ComponentRuns.end

    async def end_slowly(runs: ComponentRuns, name: str, *arguments, **keywords) -> None:
        if name == component:
            has_begun.set()
            await may_end.wait()
        await end(runs, name, *arguments, **keywords)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ComponentRuns, "end", end_slowly)
        node.call("dcm", "node_offline", wait=False)
        node.run(has_begun.wait())
        try:
            yield
        finally:
            may_end.set()


def test_a_slow_stop_after_the_primary_has_left_the_view_costs_the_others_no_quorum(
    cluster: Callable[..., HostedCluster],
) -> None:
    nodes = cluster(3)
    make_all_servers(nodes)
    with stalled_stop(nodes[1], "resources"):
        nodes[2].clock.advance("9s")  # A node loses quorum after 8 s without contact with the primary's node.
        assert [nodes[number].call("dcm", "cluster_status")["quorate"] for number in (2, 3)] == [True, True]
        assert [node["state"] for node in nodes[2].call("dcm", "node_assess")] == ["offline", "online", "online"]


def test_a_sole_server_serves_jobs_until_its_failover_services_have_stopped(
    cluster: Callable[..., HostedCluster],
) -> None:
    nodes = cluster(2, **WITH_FAILOVER)
    nodes[2].run(nodes[2].bus.queue("jobs").put(1))
    with stalled_stop(nodes[1], "failover"):
        nodes[2].clock.advance("1s")
        assert nodes[2].call("covey-queue", "stats")["queues"]


def test_a_leaving_primary_that_has_stopped_its_queue_is_named_and_replaced(
    cluster: Callable[..., HostedCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Release 0.8.0 keeps the leadership, and stops its queue together with its failover services."""

    async def keep_leadership(release: LeadershipRelease, avoid: bool) -> None:
        pass

    monkeypatch.setattr(LeadershipRelease, "_avoid_leadership", keep_leadership)
    monkeypatch.setattr(HostMachine, "_must_outlast_others", lambda machine, queue: False)
    nodes = cluster(3, **WITH_FAILOVER)
    make_all_servers(nodes)
    nodes[2].run(nodes[2].bus.queue("jobs").put(1))
    with stalled_stop(nodes[1], "failover"):
        nodes[2].clock.advance("1s")
        with pytest.raises(covey.QueuesDown, match="n1, the registry's primary, is leaving"):
            nodes[2].call("covey-queue", "stats")
        assert nodes[2].call("covey-queue", "stats")["queues"]
        assert nodes[2].call("registry", "status")["primary"] == 2


def test_a_leaving_node_still_has_findings_for_the_alerts_that_it_evaluates(
    cluster: Callable[..., HostedCluster],
) -> None:
    nodes = cluster(3, **WITH_FAILOVER)
    make_all_servers(nodes)
    nodes[2].run(nodes[2].bus.queue("jobs").put(1))
    for number in (2, 3):
        nodes[number].call("dcm", "plugin_block", name="covey-queue", reason="a test")
    with stalled_stop(nodes[1], "failover"):
        rows = nodes[1].run(nodes[1].bus.resources.ls("Finding"))
        assert "doctor.queues_down" in [row.attributes["Code"] for row in rows]
