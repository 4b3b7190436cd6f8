"""Without `isolate`, a job that hangs, crashes or holds the GIL fails no other job. Workers are real processes."""

import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import covey
import pytest
from covey.testing import Cluster, Node
from support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.cluster

WORKER = """
import ctypes, os, socket, sys, time, covey

def handle(kind, job):
    with open(sys.argv[1], "a") as starts:
        print(job.id, file=starts)
    if kind == "hang":
        ours, theirs = socket.socketpair()
        ours.recv(1)
    time.sleep(1 if kind == "healthy" else 0.5)
    if kind == "crash":
        os.kill(os.getpid(), 9)
    if kind == "gil":
        ctypes.PyDLL(None).sleep(18)
    return job.attempt

with covey.connect_sync() as bus, bus.queue("q").work(handle, concurrency=4):
    sys.stdin.read()
"""


@contextmanager
def running_worker(node: Node, starts: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a worker that writes the id of each job that it starts to the file `starts`."""
    command = [sys.executable, "-c", WORKER, str(starts)]
    with subprocess.Popen(command, env=node.environment, stdin=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_hanging_job_takes_one_slot(cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    node = cluster(1)[1]
    with covey.connect_sync(node.state) as bus, running_worker(node, tmp_path / "starts"):
        queue = bus.queue("q")
        hanging = queue.put("hang", id="hang", timeout=1)
        assert hanging.is_new
        with pytest.raises(covey.JobFailed, match="attempt 5"):
            hanging.result(TIMEOUT_SECONDS)
        assert (hanging.state(), hanging.cancel()) == ("failed", False)
        assert queue.put("healthy", id="healthy").result(TIMEOUT_SECONDS) == 1
    assert (tmp_path / "starts").read_text().split() == ["hang", "healthy"]


@pytest.mark.extended
def test_only_the_job_that_crashes_its_workers_fails(cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    node = cluster(1)[1]
    with covey.connect_sync(node.state) as bus:
        kinds = ("crash", "healthy", "healthy", "healthy")
        crashing, *neighbours = [bus.queue("q").put(kind, attempts=2) for kind in kinds]
        for _ in range(4):
            with running_worker(node, tmp_path / "starts") as worker:
                assert worker.wait(TIMEOUT_SECONDS) == -9
        with running_worker(node, tmp_path / "starts"):
            assert [job.result(TIMEOUT_SECONDS) for job in neighbours] == [1, 1, 1]
            with pytest.raises(covey.JobFailed, match="stopped responding"):
                crashing.result(TIMEOUT_SECONDS)


@pytest.mark.extended
def test_jobs_with_one_attempt_fail_with_their_worker(cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    node = cluster(1)[1]
    with covey.connect_sync(node.state) as bus:
        jobs = [bus.queue("q").put(kind, id=kind, attempts=1) for kind in ("crash", "healthy")]
        with running_worker(node, tmp_path / "starts") as worker:
            assert worker.wait(TIMEOUT_SECONDS) == -9
        with running_worker(node, tmp_path / "starts"):
            for job in jobs:
                with pytest.raises(covey.JobFailed, match="stopped responding"):
                    job.result(TIMEOUT_SECONDS)
    assert sorted((tmp_path / "starts").read_text().split()) == ["crash", "healthy"]


def test_a_job_that_holds_the_gil_beyond_the_lease_runs_once(cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    node = cluster(1)[1]
    with covey.connect_sync(node.state) as bus:
        jobs = [bus.queue("q").put(kind, id=kind) for kind in ("gil", "healthy")]
        with running_worker(node, tmp_path / "starts"):
            assert [job.result(TIMEOUT_SECONDS) for job in jobs] == [1, 1]
    assert Counter((tmp_path / "starts").read_text().split()) == {"gil": 1, "healthy": 1}
