"""Job handlers that exit or stall their worker's process, and signals that interrupt them."""

import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import covey
import pytest
from covey import testing
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("queue-handler-exits")]

# A job's body is a statement, which its handler runs. The queue NAME-isolated has an isolating worker.
WORKER = """
import asyncio, ctypes, os, signal, sys, time, covey

async def leave():
    sys.exit(5)

def plain(statement):
    exec(statement)

async def coroutine(statement):
    exec(statement)
    await asyncio.Event().wait()

async def main(name, kind):
    async with covey.connect() as bus, bus.queue(name).work(globals()[kind], concurrency=2, drain=600):
        async with bus.queue(f"{name}-isolated").work(plain, isolate=True):
            await asyncio.Event().wait()

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    signal.signal(signal.SIGHUP, lambda *_: sys.exit(4))
    asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture(scope="module")
def node() -> Iterator[testing.Node]:
    with testing.running_cluster() as nodes:
        yield nodes[1]


@pytest.fixture
def bus(node: testing.Node) -> Iterator[covey.SyncConnection]:
    with covey.connect_sync(node.state) as connection:
        yield connection


@contextmanager
def running(node: testing.Node, directory: Path, kind: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run a worker, and yield its process and the name of its queue."""
    script = directory / "script.py"
    script.write_text(WORKER)
    name = f"q{uuid.uuid4().hex}"
    command = [sys.executable, str(script), name, kind]
    with subprocess.Popen(command, env=node.environment, stderr=subprocess.PIPE, text=True) as worker:
        try:
            yield worker, name
        finally:
            worker.kill()


@pytest.mark.parametrize("kind", ["plain", "coroutine"])
def test_an_exit_fails_only_its_job_and_names_the_handlers_line(node, bus, tmp_path, kind):
    with running(node, tmp_path, kind) as (worker, name):
        for error in ("SystemExit", "KeyboardInterrupt", "SystemExit"):
            with pytest.raises(covey.JobFailed, match=rf"raised {error}\(\) \(<module>, line 1\)"):
                bus.queue(name).put(f"raise {error}", attempts=1).result(TIMEOUT_SECONDS)
        assert worker.poll() is None


@pytest.mark.parametrize(
    ("statement", "status"),
    [
        ("signal.raise_signal(signal.SIGTERM); signal.raise_signal(signal.SIGTERM)", 3),
        ("signal.raise_signal(signal.SIGINT); signal.raise_signal(signal.SIGINT)", -signal.SIGINT),
        ("signal.raise_signal(signal.SIGHUP)", 4),
    ],
)
def test_a_signal_that_interrupts_a_handler_ends_the_program(node, bus, tmp_path, statement, status):
    with running(node, tmp_path, "coroutine") as (worker, name):
        bus.queue(name).put(statement, attempts=1)
        assert "a task has ended the event loop" not in worker.communicate(timeout=TIMEOUT_SECONDS)[1]
        assert worker.returncode == status


def test_a_job_whose_task_ends_the_loop_is_charged_as_for_a_crash(node, bus, tmp_path):
    with running(node, tmp_path, "coroutine") as (worker, name):
        job = bus.queue(name).put("asyncio.create_task(leave())", attempts=1)
        assert f"the job {job.id} of '{name}' loses its worker" in worker.communicate(timeout=TIMEOUT_SECONDS)[1]
        assert worker.returncode == 5
        with pytest.raises(covey.JobFailed):
            job.result(TIMEOUT_SECONDS)


def test_a_job_that_ends_while_its_worker_is_stalled_does_not_time_out(node, bus, tmp_path):
    path = tmp_path / "stalled"
    with running(node, tmp_path, "plain") as (_, name):
        # The stall begins once the isolated job runs, and outlasts the dispatcher's timeout, too.
        stall = f"open('{path}', 'w').close(); ctypes.PyDLL(None).sleep(6)"
        statement = (
            f"covey.connect_sync().queue('{name}').put({stall!r})\n"
            f"while not os.path.exists('{path}'): time.sleep(0.01)\n"
            "time.sleep(0.3)"
        )
        job = bus.queue(f"{name}-isolated").put(statement, attempts=1, timeout=3)
        block_until(lambda: job.state() == "done", "the late outcome")  # Until then, the job counts as failed.
