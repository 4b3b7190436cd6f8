"""Workers that give each job a process, for queues.py: covey with `isolate`, and RQ's forking worker on Redis.

A job only appends a byte to a file. The rate is taken from that file's growth, which leaves out the workers' start.
"""

import asyncio
import importlib.util
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import covey
from workers.queue_job import mark

from lib.bus_systems import free_port, start_server
from lib.queue_covey import QUEUE, make_body, repeat_concurrently
from lib.registry_covey import start_cluster

BENCH = Path(__file__).resolve().parents[1]
POLL_SECONDS = 0.02
STALL_SECONDS = 60.0

WARM_UP_JOBS_PER_PROCESS = 25
"""These run before the clock starts."""

RQ_WORKER = """
import sys, redis, rq, workers.queue_job  # RQ's manual advises importing the jobs before the worker forks.
rq.Worker([sys.argv[2]], connection=redis.Redis(port=int(sys.argv[1]))).work(burst=True, logging_level="WARNING")
"""


def missing_for_rq() -> str:
    """Return why RQ cannot be measured, or an empty string."""
    if not shutil.which("redis-server"):
        return "redis-server is not installed"
    return "" if importlib.util.find_spec("rq") else "the Python package rq is not installed (extra `bench`)"


def wait_for_marks(marks: Path, count: int) -> tuple[int, float]:
    """Wait until at least `count` jobs have run, and return their number and the time."""
    deadline = time.monotonic() + STALL_SECONDS + count
    while (done := marks.stat().st_size) < count:
        assert time.monotonic() < deadline, f"only {done} of {count} jobs have run"
        time.sleep(POLL_SECONDS)
    return done, time.perf_counter()


def measure_rate(marks: Path, warm_up_jobs: int, total_jobs: int) -> float:
    """Return the jobs per second after the warm-up."""
    done, started_at = wait_for_marks(marks, warm_up_jobs)
    _, ended_at = wait_for_marks(marks, total_jobs)
    return (total_jobs - done) / (ended_at - started_at)


class IsolatingCovey:
    """One node, which syncs each change to its disk, and one worker with a slot for each process."""

    def __init__(self, stack: ExitStack) -> None:
        self._node = start_cluster(stack, 1)[1]

    def measure(self, marks: Path, jobs: int, processes: int) -> float:
        """Add jobs, and return the rate at which they then run."""
        warm_up_jobs = WARM_UP_JOBS_PER_PROCESS * processes
        asyncio.run(self._add(marks, warm_up_jobs + jobs))
        with (
            covey.connect_sync(self._node.state) as bus,
            bus.queue(QUEUE).work(mark, concurrency=processes, isolate=True),
        ):
            return measure_rate(marks, warm_up_jobs, warm_up_jobs + jobs)

    async def _add(self, marks: Path, count: int) -> None:
        async with self._node.connect() as bus:
            queue = bus.queue(QUEUE)
            await repeat_concurrently(lambda: queue.put((str(marks), make_body())), count)


class ForkingRq:
    """One Redis that stores nothing on disk, and one RQ worker for each process."""

    def __init__(self, stack: ExitStack) -> None:
        self._port = free_port()
        start_server(stack, self._port, "redis-server", "--port", str(self._port), "--bind", "127.0.0.1", "--save", "")

    def measure(self, marks: Path, jobs: int, processes: int) -> float:
        """Add jobs, and return the rate at which they then run."""
        import redis
        import rq

        warm_up_jobs = WARM_UP_JOBS_PER_PROCESS * processes
        with redis.Redis(port=self._port) as connection:
            bodies = [(str(marks), make_body()) for _ in range(warm_up_jobs + jobs)]
            rq.Queue(QUEUE, connection).enqueue_many([rq.Queue.prepare_data(mark, (body,)) for body in bodies])
        command = [sys.executable, "-c", RQ_WORKER, str(self._port), QUEUE]
        with ExitStack() as workers:  # Each exits when the queue is empty.
            for _ in range(processes):
                workers.enter_context(subprocess.Popen(command, cwd=BENCH))
            return measure_rate(marks, warm_up_jobs, warm_up_jobs + jobs)
