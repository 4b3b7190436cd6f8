"""The primary's node leaves slowly, with complete nodes on a virtual clock."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from covey.components.dcm.lifecycle.component_runs import ComponentRuns
from covey.components.queue.local_workers import LocalWorkers
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.nodes.in_process import retry_until

pytestmark = pytest.mark.slow

__all__ = ["clock", "cluster"]  # fixtures

WITH_FAILOVER = {"components": {"failover": {}}}


def make_all_servers(nodes: HostedCluster) -> None:
    first, *others = nodes
    for node in others:
        first.run(retry_until(lambda n=node.number: first.bus.call("dcm", "registry_define_server", number=n), bool))

    def all_vote(status) -> bool:
        return sorted(server["state"] for server in status["servers"]) == ["follower", "follower", "primary"]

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


def test_a_leaving_node_still_has_findings_for_the_alerts_that_it_evaluates(
    cluster: Callable[..., HostedCluster],
) -> None:
    leaving, _ = cluster(2, **WITH_FAILOVER)
    leaving.run(leaving.bus.queue("jobs").put(1))
    leaving.call("dcm", "plugin_block", name="covey-queue", reason="a test")
    with stalled_stop(leaving, "failover"):
        rows = leaving.run(leaving.bus.resources.ls("Finding", fresh=True))
        assert "doctor.queues_down" in [row.attributes["Code"] for row in rows]


def test_the_workers_of_a_leaving_node_report_their_jobs_and_get_no_more(cluster: Callable[..., HostedCluster]) -> None:
    staying, leaving = cluster(2)
    queue = staying.bus.queue("jobs")
    has_started, may_end = asyncio.Event(), asyncio.Event()
    drain = LocalWorkers.drain

    async def handle(body: int) -> None:
        has_started.set()
        await may_end.wait()

    async def end_job_and_drain(workers: LocalWorkers) -> None:
        may_end.set()
        await drain(workers)

    async def leave_during_first_job() -> list[str]:
        jobs = [await queue.put(number) for number in range(2)]
        async with leaving.bus.queue("jobs").work(handle):
            await has_started.wait()
            await leaving.bus.call("dcm", "node_offline", wait=True, timeout=60)
            details = [await staying.bus.call("covey-queue", "job", queue="jobs", id=job.id) for job in jobs]
        return [each["state"] for each in details]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalWorkers, "drain", end_job_and_drain)
        assert staying.run(leave_during_first_job()) == ["done", "ready"]
