"""Starts the workers and callers of `application.py`, without importing Celery."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

from covey.testing import Node

TESTS = Path(__file__).resolve().parents[2]
APPLICATION = "support.celery_suite.application"

NUMBERS_PER_CALLER = 1_000_000


def environment_for(node: Node) -> dict[str, str]:
    """Celery's variables would take precedence over the application's URLs."""
    inherited = {name: value for name, value in node.environment.items() if not name.startswith("CELERY_")}
    return inherited | {"PYTHONPATH": str(TESTS)}


def start_worker(node: Node, records: Path, concurrency: int) -> subprocess.Popen[bytes]:
    """Start a worker with the default pool. Its output goes to `celery-NODE.out`, beside the records.

    Celery logs tracebacks in an outage. In a `.log` file, the explorer would take them for crashes.
    """
    command = [sys.executable, "-m", "celery", "-A", APPLICATION, "worker"]
    command += [f"--hostname=worker@{node.name}", f"--concurrency={concurrency}"]
    environment = environment_for(node) | {"RECORDS": str(records), "C_FORCE_ROOT": "1"}  # It accepts pickle.
    with records.with_name(f"celery-{node.name}.out").open("ab") as log:
        return subprocess.Popen(command, env=environment, stdout=log, stderr=log, process_group=0)


def kill_worker(worker: subprocess.Popen[bytes]) -> None:
    """Kill it with its pool."""
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()


def send_tasks(node: Node, caller: int, count: int) -> AsyncIterator[tuple[int, float]]:
    """Yield the number and the earliest permitted start of each acknowledged task. `caller` must be a new number."""
    return _run_caller(node, "send", str(caller * NUMBERS_PER_CALLER), str(count))


def send_doomed_task(node: Node, caller: int, serializer: str) -> AsyncIterator[tuple[int, float]]:
    """Like `send_tasks`, for one task without `acks_late` that waits to be killed."""
    return _run_caller(node, "doom", str(caller * NUMBERS_PER_CALLER), serializer)


async def _run_caller(node: Node, *arguments: str) -> AsyncIterator[tuple[int, float]]:
    command = [sys.executable, "-m", APPLICATION, *arguments]
    process = await asyncio.create_subprocess_exec(*command, env=environment_for(node), stdout=subprocess.PIPE)
    try:
        async for line in process.stdout:
            number, earliest_start = line.split()
            yield int(number), float(earliest_start)
        assert await process.wait() == 0, f"the caller on {node.name} failed"
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def find_wrong_results(node: Node, numbers: set[int]) -> list[str]:
    command = [sys.executable, "-m", APPLICATION, "results"]
    lines = "".join(f"{number}\n" for number in sorted(numbers))
    return subprocess.check_output(command, input=lines, env=environment_for(node), text=True).splitlines()
