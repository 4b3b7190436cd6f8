"""Job queues keep working while their cluster is upgraded, whichever version dispatches, adds or runs a job."""

import asyncio
import random
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager

import covey
import pytest
from covey.testing import PATIENCE, Node
from support.queues import faults
from support.queues.site import Site
from upgrade.mixed_cluster import CURRENT, PYTHONS, form_with_three_servers, make_primary, nodes_of, upgrade
from upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.long, pytest.mark.cluster]

WORKER = """
import sys, covey

def echo(body, job: covey.RunningJob):
    return [body, dict(job.headers)]

with covey.connect_sync() as bus, bus.queue(sys.argv[1]).work(echo, attempts=9):
    sys.stdin.read()
"""

PRODUCER = """
import sys, covey

state, name, *queues = sys.argv[1:]
with covey.connect_sync(state) as bus, covey.headers({"tenant": name}):
    bus.queue("backlog").put(name, id=name)
    for queue in queues:
        assert bus.queue(queue).put(name).result(60) == [name, {"tenant": name}]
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


def test_a_rolling_upgrade_keeps_every_job_with_its_headers_and_its_place() -> None:
    versions = (PREVIOUS, CURRENT)
    backlog: list[str] = []

    def add_jobs(version: str, node: Node) -> None:
        backlog.append(name := f"job-{len(backlog)}")
        subprocess.run([PYTHONS[version], "-Pc", PRODUCER, node.state, name, *versions], check=True)

    with nodes_of(*[PREVIOUS] * 3, isolation="inline") as cluster:
        first, second, third = nodes = form_with_three_servers(cluster)
        with running_worker(PREVIOUS, first), running_worker(CURRENT, third):
            add_jobs(PREVIOUS, first)
            for upgraded in (second, first, third):
                upgrade(upgraded)
                cluster.wait_voting(1, 2, 3)
                for primary in nodes:
                    make_primary(primary)
                    for version, node in zip(versions, (node for node in nodes if node is not primary), strict=True):
                        add_jobs(version, node)

        with covey.connect_sync(first.state) as bus, running_worker(PREVIOUS, first):
            assert bus.queue(PREVIOUS).put(2, priority=9).result(PATIENCE) == [2, {}]
            bus.queue(PREVIOUS).subscribe("order.*")
            job_id = bus.call("covey-queue", "publish", topic="order.placed", id="a", body=1)["id"]
            assert bus.queue(PREVIOUS).job(job_id).result(PATIENCE) == [1, {}]
        received = []

        def receive(body: str, job: covey.RunningJob) -> None:
            received.append((body, dict(job.headers)))

        with covey.connect_sync(first.state) as bus, bus.queue("backlog").work(receive):
            bus.queue("backlog").job(backlog[-1]).result(PATIENCE)
        assert received == [(name, {"tenant": name}) for name in backlog]


def make_app(name: str, handled: asyncio.Queue[int]) -> covey.App:
    app = covey.App(name)

    @app.event("order.placed", queue="orders")
    async def handle(number: int) -> None:
        handled.put_nowait(number)

    return app


async def check_app_under_each_dispatcher(old: Node, new: Node) -> None:
    handled: asyncio.Queue[int] = asyncio.Queue()
    await asyncio.to_thread(make_primary, old)
    async with make_app("billing", handled).running(new.state) as bus:
        for number, primary in enumerate((old, new, old, new)):
            await asyncio.to_thread(make_primary, primary)
            await bus.publish("order.placed", number, durable=True)
            assert await asyncio.wait_for(handled.get(), PATIENCE) == number
            with pytest.raises(covey.NoSubscriber):
                await bus.publish("order.plaecd", number, durable=True)
            with pytest.raises(covey.Refused, match="belongs to 'billing'"):
                async with make_app("shipping", handled).running(new.state):
                    pass


def test_an_app_works_under_both_dispatchers_and_each_reports_mistakes() -> None:
    with nodes_of(PREVIOUS, CURRENT, CURRENT, isolation="inline") as cluster:
        old, new, _ = form_with_three_servers(cluster)
        asyncio.run(check_app_under_each_dispatcher(old, new))


REFUSED_PROGRAM = """
import sys, covey

with covey.connect_sync(sys.argv[1]) as bus:
    for attempt in (lambda: bus.publish("t", 1, durable=True), lambda: bus.queue("mail").reserve("blog")):
        try:
            attempt()
        except covey.CoveyError as error:
            print(error.code)
"""


def test_a_program_of_the_previous_release_gets_the_refusals_of_a_new_dispatcher() -> None:
    with nodes_of(PREVIOUS, CURRENT, CURRENT, isolation="inline") as cluster:
        old, new, _ = form_with_three_servers(cluster)
        make_primary(old)
        with covey.connect_sync(new.state) as bus:
            bus.queue("audit").subscribe("*")
            bus.queue("audit").unsubscribe("*")
            with pytest.raises(covey.NoSubscriber):
                bus.publish("t", 1, durable=True)
            make_primary(new)
            bus.queue("mail").reserve("shop")
            bus.queue("mail").put()
        command = [PYTHONS[PREVIOUS], "-c", REFUSED_PROGRAM, old.state]
        result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE)
        assert result.stdout.split() == [covey.NoSubscriber.code, covey.Refused.code]


CANCELLED_PROGRAM = """
import sys, covey

with covey.connect_sync(sys.argv[1]) as bus:
    queue = bus.queue("mail")
    print(*[job.state for job in queue.jobs()], sum(queue.count().values()))
    for read in (queue.job("a").result, queue.job("a").state):
        try:
            read()
        except covey.JobNotFound as error:
            print(error.code)
    print(queue.job("a").cancel(), queue.put(id="a").is_new)
"""


def test_a_cancelled_job_is_kept_once_all_nodes_are_upgraded_and_an_old_client_does_not_find_it() -> None:
    with nodes_of(PREVIOUS, CURRENT, CURRENT, isolation="inline") as cluster:
        old, new, _ = form_with_three_servers(cluster)
        for primary in (old, new):
            make_primary(primary)
            for node in (old, new):
                with covey.connect_sync(node.state) as bus:
                    job = bus.queue("mail").put(id="a")
                    assert (job.info().state, job.cancel()) == ("ready", True)
                    with pytest.raises(covey.JobNotFound):
                        job.info()
        upgrade(old)
        cluster.wait_voting(1, 2, 3)
        with covey.connect_sync(new.state) as bus:
            job = bus.queue("mail").put(id="a")
            assert (job.cancel(), job.state()) == (True, "cancelled")
        command = [PYTHONS[PREVIOUS], "-Pc", CANCELLED_PROGRAM, old.state]
        result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE)
        assert result.stdout.split() == ["cancelled", "0", *[covey.JobNotFound.code] * 2, "False", "True"]


@pytest.mark.parametrize("first_version", [PREVIOUS, CURRENT])
def test_kills_lose_no_job_beside_workers_and_nodes_of_the_previous_release(first_version: str) -> None:
    rng = random.Random(0)
    with nodes_of(first_version, CURRENT, CURRENT, isolation="process") as cluster:
        first, second, third = form_with_three_servers(cluster)
        with closing(Site(cluster, None, pace_seconds=0.08)) as site:
            site.worker_pythons = {second: PYTHONS[PREVIOUS]}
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
