"""Python programs that run beside a test's nodes, as the fixture `start`, and requests to those that serve HTTP."""

import http.client
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Node

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start() -> Iterator[Start]:
    """Start Python modules on a node, with `source` on their path, and kill what is left of them at the end."""

    def kill(process: subprocess.Popen[str]) -> None:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)

    def start_module(node: Node, source: Path, *arguments: str, **options: Any) -> subprocess.Popen[str]:
        environment = {**node.environment, "PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": "1"}
        command = [sys.executable, "-m", *arguments]
        process = subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True, **options
        )
        stack.enter_context(process)
        stack.callback(kill, process)
        return process

    with ExitStack() as stack:
        yield start_module


def terminate(process: subprocess.Popen[str]) -> None:
    process.terminate()
    assert process.wait(60) == 0


def fetch(port: int, path: str, method: str = "GET", body: object = None) -> tuple[int, Any]:
    """Return the status and the JSON body of the response."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, json.load(response)
