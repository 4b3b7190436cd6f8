"""Workers in processes of their own, through a restart of their node and SIGTERM."""

import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack

import covey
import pytest
from covey.testing import Cluster

PROGRAM = """
import asyncio, logging, signal, sys, time, covey

def handle(body, job):
    print("started", flush=True)
    if body == "endless":
        return covey.cancelled(wait=600)
    return [input(), job.attempt]

def stop(*_):
    print("stopping", flush=True)
    sys.exit()

async def main():
    async with covey.connect() as bus, bus.queue("async").work(handle):
        await asyncio.Event().wait()

logging.basicConfig(level="INFO")
signal.signal(signal.SIGTERM, stop)
if sys.argv[1] == "async":
    asyncio.run(main())
with covey.connect_sync() as bus, bus.queue("blocking").work(handle):
    while True:  # `signal.pause` would miss a signal that arrives just before it.
        time.sleep(0.1)
"""


@pytest.mark.cluster
def test_a_running_job_outlasts_a_restart_of_its_node_and_sigterm(cluster: Callable[..., Cluster]) -> None:
    node = cluster(1)[1]
    with covey.connect_sync(node.state) as bus, ExitStack() as stack:
        workers = {}
        for kind in ("async", "blocking"):
            command = [sys.executable, "-c", PROGRAM, kind]
            worker = subprocess.Popen(
                command, env=node.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            workers[bus.queue(kind).put()] = stack.enter_context(worker)
            stack.callback(worker.kill)
            assert worker.stdout.readline() == "started\n"
        assert node.stop() == 0
        for worker in workers.values():
            worker.terminate()
            assert worker.stdout.readline() == "stopping\n"
            print("finished", file=worker.stdin, flush=True)
        node.start()
        for job, worker in workers.items():
            assert job.result(timeout=60) == ["finished", 1]
            assert worker.wait(60) == 0


@pytest.mark.cluster
def test_a_second_sigterm_gives_the_job_back(cluster: Callable[..., Cluster]) -> None:
    node = cluster(1)[1]
    with covey.connect_sync(node.state) as bus, ExitStack() as stack:
        for kind in ("async", "blocking"):
            job = bus.queue(kind).put("endless", attempts=2)
            command = [sys.executable, "-c", PROGRAM, kind]
            worker = subprocess.Popen(
                command, env=node.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
            stack.enter_context(worker)
            stack.callback(worker.kill)
            for expected in ("started", "waiting up to"):
                assert any(expected in line for line in worker.stdout)
                worker.terminate()
            assert worker.wait(60) == 0
            assert bus.call("covey-queue", "job", queue=kind, id=job.id)["state"] == "ready"
