"""examples/webapp under gunicorn, with workers on two nodes."""

from __future__ import annotations

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psutil
import pytest
from covey.testing import Cluster, Node
from support.waiting import block_until

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "webapp"
LOAD_THREADS = 6

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Start Python modules on a node, and kill what is left of them at the end."""

    def kill(process: subprocess.Popen[str]) -> None:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)

    def start_module(node: Node, *arguments: str, **options: Any) -> subprocess.Popen[str]:
        environment = {**node.environment, "PYTHONPATH": str(EXAMPLE), "PYTHONDONTWRITEBYTECODE": "1"}
        command = [sys.executable, "-m", *arguments]
        process = subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True, **options
        )
        stack.enter_context(process)
        stack.callback(kill, process)
        return process

    with ExitStack() as stack:
        yield start_module


def start_worker(start: Start, node: Node) -> subprocess.Popen[str]:
    worker = start(node, "worker")
    assert worker.stdout.readline() == "ready\n"
    return worker


def terminate(process: subprocess.Popen[str]) -> None:
    process.terminate()
    assert process.wait(60) == 0


def get(port: int, path: str) -> tuple[int, Any]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, json.load(response)


@pytest.mark.cluster
def test_a_rolling_restart_under_load_fails_no_request(shared: Cluster, start: Start, tmp_path: Path) -> None:
    pytest.importorskip("gunicorn")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        shared[1].call("registry", "put", key="/app/shop/prices/apple", value=40)
        workers = {number: start_worker(start, shared[number]) for number in (1, 2)}
        port, descriptor, log = listener.getsockname()[1], listener.fileno(), tmp_path / "gunicorn.log"
        options = f"--preload --workers {LOAD_THREADS} --bind fd://{descriptor} --error-logfile {log} app".split()
        web = start(shared[1], "gunicorn", "--no-control-socket", *options, pass_fds=[descriptor])
        assert get(port, "/") == (200, {"apple": 40})
        assert get(port, "/pear/1") == (404, {"error": "'pear' is not for sale"})

        served: Counter[str] = Counter()
        failures: list[object] = []
        stopping = threading.Event()

        def send_requests() -> None:
            while not stopping.is_set():
                try:
                    status, body = get(port, "/apple/3")
                    assert (status, body.get("total")) == (200, 120), body
                    served[body["node"]] += 1
                except Exception as error:
                    failures.append(error)

        def wait_for_requests_on(name: str) -> None:
            target = served[name] + 10
            block_until(lambda: failures or served[name] >= target)
            assert not failures

        with ThreadPoolExecutor(LOAD_THREADS) as threads:
            try:
                for _ in range(LOAD_THREADS):
                    threads.submit(send_requests)
                wait_for_requests_on("n2")  # n1's worker is running too, so this shows balancing.
                for number, other in ((1, "n2"), (2, "n1")):
                    terminate(workers[number])
                    wait_for_requests_on(other)
                    workers[number] = start_worker(start, shared[number])
                    wait_for_requests_on(f"n{number}")
                replaced = psutil.Process(web.pid).children()
                web.send_signal(signal.SIGHUP)
                block_until(lambda: not any(child.is_running() for child in replaced))
                wait_for_requests_on("n1")
            finally:
                stopping.set()
        assert not failures

        children = psutil.Process(web.pid).children()
        for process in (web, *workers.values()):
            terminate(process)
        assert children and not any(child.is_running() for child in children)
        assert "SIGKILL" not in log.read_text() and "Traceback" not in log.read_text()
