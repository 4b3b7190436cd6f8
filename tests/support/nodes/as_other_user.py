"""Calls a node's bus as another local user, from a forked process. Only root can do that."""

import asyncio
import atexit
import json
import os
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any
from unittest import mock

from covey import errors
from covey.bus.rpc.client import connect
from covey.components.daemon.process.fork_server import ForkServer

Call = tuple[str, str, dict[str, Any]]
"""A service, a method and its arguments."""

TIMEOUT_SECONDS = 100.0


def call_as(uid: int, state: Path, *calls: Call) -> list[dict[str, Any]]:
    """Return the `result` of each call, or its `error` code and `message`."""
    with tempfile.TemporaryFile() as request, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        request.write(json.dumps([uid, str(state), calls]).encode())
        request.seek(0)
        process = _fork_server().start([__name__], os.environ, out, err, input=request)
        try:
            code = process.wait(TIMEOUT_SECONDS)
        finally:
            process.kill()
            process.wait()
        for file in (out, err):
            file.seek(0)
        assert code == 0, err.read().decode()
        return json.load(out)


@cache
def _fork_server() -> ForkServer:
    with mock.patch.dict(os.environ, PYTHONPATH=str(Path(__file__).parents[2])):
        server = ForkServer(f"{__name__}:main", nodes=False)
    atexit.register(server.close)
    return server


async def _run_calls(state: str, calls: list[Call]) -> list[dict[str, Any]]:
    outcomes = []
    async with connect(state) as bus:
        for service, method, arguments in calls:
            try:
                outcomes.append({"result": await bus.call(service, method, timeout=10, **arguments)})
            except errors.CoveyError as error:
                outcomes.append({"error": error.code, "message": error.message})
    return outcomes


def main() -> None:
    """Connect once before changing the user, who may be unable to read the libraries that load on first use."""
    uid, state, calls = json.load(sys.stdin)
    asyncio.run(_run_calls(state, [("bus", "ping", {}), ("bus", "no-such-verb", {})]))
    os.setgroups([])
    os.setgid(uid)
    os.setuid(uid)
    print(json.dumps(asyncio.run(_run_calls(state, calls)), default=repr), flush=True)
