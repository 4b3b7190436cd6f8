"""Long suite `celery`: 10,000 tasks with `acks_late` go through the queue's faults, judged by their own records."""

import asyncio
import math
import os
import random
import sys
import time

import pytest
from covey.testing import Cluster, Node
from support.celery_suite import processes
from support.queues.faults import add_jobs_through_fault, draw_faults
from support.queues.site import Site, running_site
from support.waiting import TIMEOUT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.cluster]

TASKS = 10_000
SEED = os.environ.get("COVEY_QUEUE_SEED", "0")
SENDING_TIMEOUT_SECONDS = 300

CLOCK_TOLERANCE_SECONDS = 0.1
"""Celery states a countdown in the time of day, and the records use the monotonic clock."""


class CelerySite(Site):
    """Each node has a Celery worker, and callers that send tasks, delayed tasks and chords."""

    def __init__(self, cluster: Cluster, etcd: None, pace_seconds: float) -> None:
        super().__init__(cluster, etcd, pace_seconds)
        self.earliest_starts: dict[int, float] = {}

    def start_worker(self, node: Node) -> None:
        self.workers[node] = processes.start_worker(node, self.records.path, concurrency=2)

    def stop_worker(self, node: Node) -> None:
        self.workers[node].terminate()
        self.workers[node].wait(TIMEOUT_SECONDS)
        self.kill_worker(node)

    def kill_worker(self, node: Node) -> None:
        processes.kill_worker(self.workers.pop(node))

    def close(self) -> None:
        super().close()
        for log in sorted(self.cluster.folder.glob("celery-*.out")):
            print(f"the end of {log}:", *log.read_text().splitlines()[-200:], sep="\n    ")

    async def add_jobs(self, count: int) -> None:
        async def call(node: Node) -> None:
            share = math.ceil(count / len(self.nodes))
            async for number, earliest_start in processes.send_tasks(node, next(self._numbers), share):
                self.earliest_starts[number] = earliest_start
                self.added.add(number)

        async with asyncio.timeout(SENDING_TIMEOUT_SECONDS):
            await asyncio.gather(*map(call, self.nodes))

    def find_early_starts(self) -> list[int]:
        starts = self.records.read("started")
        earliest = self.earliest_starts
        return [number for number in earliest if min(starts[number]) < earliest[number] - CLOCK_TOLERANCE_SECONDS]


def test_each_acknowledged_task_runs_while_workers_and_nodes_are_killed(capsys: pytest.CaptureFixture[str]) -> None:
    rng = random.Random(f"{SEED} celery")
    with running_site("embedded", pace_seconds=0, kind=CelerySite) as site:
        faults = draw_faults(site, rng)
        for fault in faults:
            print(f"{time.strftime('%X')} {time.monotonic():.3f} {fault}")
            add_jobs_through_fault(site, fault, fault.choose_victim(site, rng), math.ceil(TASKS / len(faults)), rng)
            assert all(worker.poll() is None for worker in site.workers.values()), "a worker has exited by itself"
        site.wait_until_empty()
        assert len(site.added) >= TASKS
        assert site.records.find_violations(site.added) == []
        assert site.find_early_starts() == []
        assert processes.find_wrong_results(site.nodes[0], site.added) == []
        repeated = len(site.records.find_repeated())
        assert repeated, "no fault has interrupted a task"
    with capsys.disabled():
        print(f"{len(site.added)} tasks sent, {repeated} repeated", file=sys.stderr)
