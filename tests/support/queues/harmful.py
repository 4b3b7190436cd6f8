"""A worker with harmful jobs among healthy ones: `harmful RECORDS isolate|threads`. It exits when its input closes."""

import ctypes
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import covey
from covey.components.interfaces.queue import LEASE_SECONDS
from covey.testing import Node

from .records import format_record

QUEUE = "mixed"
CONCURRENCY = 4
HEALTHY_SECONDS = 0.2
LEAK_BYTES = 20 * 2**20

LEAKS_UNTIL_KILLED = 3
"""A process that has leaked this often kills itself, as the OOM killer would."""

_leaked: list[bytes] = []


def handle(records: Path, body: tuple[str, int]) -> None:
    kind, number = body
    with records.open("ab", buffering=0) as file:
        file.write(format_record("started", number))
    if kind == "hang":
        silent, _peer = socket.socketpair()
        silent.recv(1)
    elif kind == "crash":
        time.sleep(HEALTHY_SECONDS / 2)  # Its neighbours have started by then.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(0)
    elif kind == "leak":
        _leaked.append(b"x" * LEAK_BYTES)
        if len(_leaked) == LEAKS_UNTIL_KILLED:
            os.kill(os.getpid(), signal.SIGKILL)
    elif kind == "gil":
        ctypes.PyDLL(None).sleep(int(LEASE_SECONDS) + 5)  # Unlike CDLL, PyDLL keeps the GIL during a call.
    else:
        time.sleep(HEALTHY_SECONDS)


@contextmanager
def supervised_worker(node: Node, records: Path, mode: str) -> Iterator[list[int]]:
    """Run a worker, and restart it whenever it dies, as systemd would. Yield the list of those exit codes."""
    command = [sys.executable, "-m", __name__, str(records), mode]
    tests = Path(__file__).resolve().parents[2]
    deaths: list[int] = []
    is_over = threading.Event()

    def supervise() -> None:
        while not is_over.is_set():
            with subprocess.Popen(command, cwd=tests, env=node.environment, stdin=subprocess.PIPE) as worker:
                while worker.poll() is None and not is_over.wait(0.1):
                    pass
                if worker.returncode is not None:
                    deaths.append(worker.returncode)
                worker.kill()

    supervisor = threading.Thread(target=supervise)
    supervisor.start()
    try:
        yield deaths
    finally:
        is_over.set()
        supervisor.join()


if __name__ == "__main__":
    handler = partial(handle, Path(sys.argv[1]))
    with (
        covey.connect_sync() as bus,
        bus.queue(QUEUE).work(handler, concurrency=CONCURRENCY, isolate=sys.argv[2] == "isolate"),
    ):
        sys.stdin.read()
