"""Long suite `queue`: 20,000 jobs on each engine, with and without faults, judged by the workers' own records.

Durable events go through the same faults. It also runs handlers that hang, crash, leak and hold the GIL, among healthy
ones.
"""

import asyncio
import math
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import covey
import pytest
from covey.testing import Cluster, Node
from support.queues import harmful
from support.queues.faults import Fault, add_jobs_through_fault, draw_faults
from support.queues.records import Records
from support.queues.site import EventSite, Site, running_site
from support.registry.etcd import needs_etcd
from support.waiting import TIMEOUT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.cluster]

on_both_engines = pytest.mark.parametrize(
    "engine",
    [
        pytest.param("embedded", marks=pytest.mark.xdist_group("embedded")),
        pytest.param("etcd", marks=[pytest.mark.xdist_group("etcd"), needs_etcd]),
    ],
)

JOBS = 20_000
SEED = os.environ.get("COVEY_QUEUE_SEED", "0")

HARMFUL_JOBS = {"hang": 2, "crash": 1, "leak": 4, "gil": 1}
HEALTHY_JOBS = 100

HARM_TIMEOUT_SECONDS = 600.0
"""Without isolation, each crash and each hold of the GIL delays other jobs until a lease expires."""


def finish_and_judge(site: Site) -> None:
    site.wait_until_empty()
    for node in site.nodes:
        site.stop_worker(node)
    assert len(site.added) >= JOBS
    assert site.records.find_violations(site.added) == []


@contextmanager
def long_job(node: Node) -> Iterator[None]:
    """Run a job on the node for as long as the block lasts. It has one attempt, so it fails if it loses its claim."""
    started = threading.Event()
    may_end = threading.Event()
    runs = []

    def handle(body: None) -> None:
        runs.append(body)
        started.set()
        may_end.wait()

    with covey.connect_sync(node.state) as bus, bus.queue("long").work(handle, concurrency=2):
        try:
            job = bus.queue("long").put(None, attempts=1)
            assert started.wait(TIMEOUT_SECONDS)
            yield
        finally:
            may_end.set()
        job.result(timeout=TIMEOUT_SECONDS)
    assert len(runs) == 1, f"the fault of another node restarted a job on {node.name}"


def run_round(site: Site, fault: Fault, jobs: int, rng: random.Random) -> None:
    """Add jobs, and inject the fault while they are being added and run."""
    victim = fault.choose_victim(site, rng)
    bystander = rng.choice([node for node in site.nodes if node is not victim])
    with long_job(bystander):
        add_jobs_through_fault(site, fault, victim, jobs, rng)
    assert all(worker.poll() is None for worker in site.workers.values()), "a worker has exited by itself"


@on_both_engines
def test_without_faults_each_job_runs_once(engine: str) -> None:
    with running_site(engine, pace_seconds=0) as site:
        asyncio.run(site.add_jobs(JOBS))
        finish_and_judge(site)
        assert site.failed_puts == 0
        assert site.records.find_repeated() == []
        assert site.records.read("confirmed").keys() == site.added


@on_both_engines
def test_a_return_to_an_earlier_version_runs_last(engine: str) -> None:
    def index(versions: dict[str, str]) -> None:
        indexed.update(versions)

    indexed: dict[str, str] = {}
    with running_site(engine, pace_seconds=0) as site:
        follower = next(node for node in site.nodes if node is not site.find_primary())
        with covey.connect_sync(follower.state) as bus:
            queue = bus.queue("versions")
            with queue.work(index, concurrency=4):
                for key in map(str, range(30)):
                    for version in "ABA":
                        job = queue.put({key: version}, id=version + key, key=key, replace=True)
                        assert job.is_new
                        if int(key) % 3 == 0:
                            job.result(TIMEOUT_SECONDS)
                    assert not queue.put({key: "repeated"}, id=job.id, key=key, replace=True).is_new
                    job.result(TIMEOUT_SECONDS)
            assert list(indexed.values()) == ["A"] * 30


@on_both_engines
def test_faults_lose_no_job_and_repeat_no_completed_one(engine: str, capsys: pytest.CaptureFixture[str]) -> None:
    rng = random.Random(f"{SEED} {engine}")
    with running_site(engine, pace_seconds=0.08) as site:
        faults = draw_faults(site, rng)
        for fault in faults:
            print(f"{time.strftime('%X')} {time.monotonic():.3f} {fault}")
            run_round(site, fault, math.ceil(JOBS / len(faults)), rng)
        finish_and_judge(site)
        repeated = len(site.records.find_repeated())
        confirmed = len(site.records.read("confirmed"))
        assert repeated, "no fault has interrupted a job"
        assert confirmed > 0.95 * JOBS, "too few completions were recorded to judge by"
        with capsys.disabled():
            print(f"{engine}: {len(site.added)} added, {confirmed} confirmed, {repeated} repeated", file=sys.stderr)


@on_both_engines
def test_faults_keep_no_acknowledged_event_from_a_subscribed_queue(engine: str) -> None:
    rng = random.Random(f"{SEED} {engine} events")
    with running_site(engine, pace_seconds=0.08, kind=EventSite) as site:
        faults = draw_faults(site, rng)
        for fault in faults:
            print(f"{time.strftime('%X')} {time.monotonic():.3f} {fault}")
            run_round(site, fault, math.ceil(JOBS / len(site.queues) / len(faults)), rng)
        finish_and_judge(site)


def add_mixed_jobs(queue: covey.SyncQueue) -> dict[str, dict[int, covey.SyncJob]]:
    """Add healthy and harmful jobs in a seeded order, and return them by kind and number."""
    counts = {"healthy": HEALTHY_JOBS, **HARMFUL_JOBS}
    kinds = [kind for kind, count in counts.items() for _ in range(count)]
    random.Random(SEED).shuffle(kinds)
    jobs: dict[str, dict[int, covey.SyncJob]] = {kind: {} for kind in counts}
    for number, kind in enumerate(kinds):
        jobs[kind][number] = queue.put((kind, number), timeout=1 if kind == "hang" else None)
    return jobs


def test_with_isolation_harmful_jobs_harm_only_themselves(cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    node = cluster(1)[1]
    records = Records(tmp_path / "records")
    with covey.connect_sync(node.state) as bus:
        jobs = add_mixed_jobs(bus.queue(harmful.QUEUE))
        with harmful.supervised_worker(node, records.path, "isolate") as deaths:
            completing = jobs["healthy"] | jobs["leak"] | jobs["gil"]
            for job in completing.values():
                job.result(TIMEOUT_SECONDS)
            for kind, message in (("hang", "exceeded its timeout"), ("crash", "killed by SIGSEGV")):
                for job in jobs[kind].values():
                    with pytest.raises(covey.JobFailed, match=message):
                        job.result(TIMEOUT_SECONDS)
    assert deaths == []
    assert completing.keys() <= records.read("started").keys()
    assert completing.keys().isdisjoint(records.find_repeated())


def test_without_isolation_no_healthy_job_fails_for_good(cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    node = cluster(1)[1]
    records = Records(tmp_path / "records")
    with covey.connect_sync(node.state) as bus:
        jobs = add_mixed_jobs(bus.queue(harmful.QUEUE))
        with harmful.supervised_worker(node, records.path, "threads") as deaths:
            for job in jobs["healthy"].values():
                job.result(HARM_TIMEOUT_SECONDS)
    assert deaths, "no job has killed its worker"
    assert jobs["healthy"].keys() <= records.read("started").keys()
