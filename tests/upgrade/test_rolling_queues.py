"""Job queues keep working while their cluster is upgraded, whichever version dispatches, adds or runs a job."""

from __future__ import annotations

import random
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager

import covey
import pytest
from covey.testing import PATIENCE, Node
from support.queues import faults
from support.queues.site import Site
from upgrade.mixed_cluster import CURRENT, PYTHONS, form_with_three_servers, make_primary, nodes_of, upgrade
from upgrade.releases import V0_7, V0_8, since

pytestmark = [pytest.mark.long, pytest.mark.cluster]

WORKER = """
import sys, covey

def echo(body, job: covey.RunningJob):
    return [body, dict(job.headers)]

options = {"attempts": 9} if hasattr(covey.Job, "cancel") else {}
with covey.connect_sync() as bus, bus.queue(sys.argv[1]).work(echo, **options):
    sys.stdin.read()
"""

PRODUCER = """
import sys, covey

state, name, *queues = sys.argv[1:]
with covey.connect_sync(state) as bus, covey.headers({"tenant": name}):
    bus.queue("backlog").put(name, id=name)
    for queue in queues:
        assert bus.queue(queue).put(name).result(60) == [name, {"tenant": name}]
    if hasattr(covey.Job, "cancel"):
        job = bus.queue("cancelled").put(id=name)
        assert (job.is_new, job.state(), job.cancel()) == (True, "ready", True)
"""
"""Adds a job that nobody runs yet, and gets a result from the worker of each of the queues."""


@contextmanager
def running_worker(version: str, node: Node) -> Iterator[None]:
    """Run a worker with the library of a version, for the queue that is named after that version."""
    command = [PYTHONS[version], "-Pc", WORKER, version]
    with subprocess.Popen(command, env=node.environment, stdin=subprocess.PIPE) as process:
        try:
            yield
            process.communicate(timeout=PATIENCE)
            assert process.returncode == 0
        finally:
            process.kill()


def read_format(node: Node) -> int:
    return node.wait("the fence", bool, ask=("registry", "get"), key="/queues/dispatcher")["value"]["format"]


def check_events_are_refused(nodes: Iterable[Node]) -> None:
    for node in nodes:
        with covey.connect_sync(node.state) as bus:
            with pytest.raises(covey.Refused, match="all nodes upgraded"):
                bus.queue("events").subscribe("order.*")
            with pytest.raises(covey.Refused, match="all nodes upgraded"):
                bus.publish("order.placed", None, durable=True)


@pytest.mark.parametrize("release", since(V0_7))
def test_a_rolling_upgrade_keeps_every_job_with_its_headers_and_its_place(release: str) -> None:
    versions = (release, CURRENT)
    backlog: list[str] = []

    def add_jobs(version: str, node: Node) -> None:
        backlog.append(name := f"job-{len(backlog)}")
        subprocess.run([PYTHONS[version], "-Pc", PRODUCER, node.state, name, *versions], check=True)

    with nodes_of(*[release] * 3, isolation="inline") as cluster:
        first, second, third = nodes = form_with_three_servers(cluster)
        with running_worker(release, first), running_worker(CURRENT, third):
            add_jobs(release, first)
            for upgraded in (second, first, third):
                upgrade(upgraded)
                cluster.wait_voting(1, 2, 3)
                lacks_format_2 = release == V0_7 and upgraded is not third
                assert not lacks_format_2 or read_format(first) == 1
                for primary in nodes:
                    make_primary(primary)
                    if lacks_format_2:
                        check_events_are_refused(nodes)
                    for version, node in zip(versions, (node for node in nodes if node is not primary), strict=True):
                        add_jobs(version, node)

        assert read_format(first) == 2
        with covey.connect_sync(first.state) as bus, running_worker(release, first):
            bus.queue(release).subscribe("order.*")
            job_id = bus.call("covey-queue", "publish", topic="order.placed", id="a", body=1)["id"]
            assert bus.queue(release).job(job_id).result(PATIENCE) == [1, {}]
        received = []

        def receive(body: str, job: covey.RunningJob) -> None:
            received.append((body, dict(job.headers)))

        with covey.connect_sync(first.state) as bus, bus.queue("backlog").work(receive):
            bus.queue("backlog").job(backlog[-1]).result(PATIENCE)
        assert received == [(name, {"tenant": name}) for name in backlog]


@pytest.mark.parametrize("first_version", [V0_8, CURRENT])
def test_kills_lose_no_job_beside_workers_and_nodes_of_the_last_release(first_version: str) -> None:
    """Only the cluster without an older node offers jobs to its workers."""
    rng = random.Random(0)
    with nodes_of(first_version, CURRENT, CURRENT, isolation="process") as cluster:
        first, second, third = form_with_three_servers(cluster)
        with closing(Site(cluster, None, pace_seconds=0.08)) as site:
            site.worker_pythons = {second: PYTHONS[V0_8]}
            for node in cluster:
                site.start_worker(node)
            for inject in (faults.kill_worker, faults.kill_component, faults.kill_host):
                for primary in (first, second, third):
                    make_primary(primary)
                    faults.add_jobs_through_fault(site, faults.Fault(inject, "primary", 0.5), primary, 300, rng)
            site.wait_until_empty()
            for node in cluster:
                site.stop_worker(node)
            assert site.records.find_violations(site.added) == []
            assert site.records.find_repeated(), "no kill has interrupted a job"
