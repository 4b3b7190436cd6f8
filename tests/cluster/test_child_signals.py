"""The processes that a handler forks die of SIGTERM, and their parent goes on."""

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import covey
import pytest
from covey.testing import Cluster
from support.children import ALL_TERMINATED
from support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.cluster

PROGRAM = """
import asyncio, signal, covey
from support.children import terminate_children

app = covey.App("forks")

@app.job("forks")
def on_thread(body):
    return terminate_children()

@app.method
async def on_loop():
    return terminate_children()

async def web(scope, receive, send):
    await receive()
    async with app.asgi_lifespan(None):
        await send({"type": "lifespan.startup.complete"})
        await receive()
    await send({"type": "lifespan.shutdown.complete"})

class Methods:
    @covey.verb()
    async def on_loop(self):
        return terminate_children()

async def work():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with covey.connect() as bus, bus.serve("forks", Methods()), bus.queue("forks").work(on_thread):
        await stop.wait()
"""

COMMANDS = {
    "covey run": ["-m", "covey.cli", "run", "program:app"],
    "uvicorn": ["-m", "uvicorn", "program:web", "--uds", "web.sock"],
    "asyncio": ["-c", "import asyncio, program; asyncio.run(program.work())"],
    "uvloop": ["-c", "import uvloop, program; uvloop.run(program.work())"],
}


@pytest.mark.parametrize("kind", COMMANDS)
def test_sigterm_ends_a_handlers_children_and_only_them(cluster: Callable[..., Cluster], tmp_path: Path, kind: str):
    node = cluster(1)[1]
    (tmp_path / "program.py").write_text(PROGRAM)
    environment = node.environment | {"PYTHONPATH": str(Path(__file__).resolve().parents[1])}
    with (
        covey.connect_sync(node.state) as bus,
        subprocess.Popen([sys.executable, *COMMANDS[kind]], cwd=tmp_path, env=environment) as process,
    ):
        try:
            bus.wait_for_service("forks", timeout=TIMEOUT_SECONDS)
            assert bus.call("forks", "on_loop", timeout=TIMEOUT_SECONDS) == ALL_TERMINATED
            assert bus.queue("forks").put(attempts=1).result(TIMEOUT_SECONDS) == ALL_TERMINATED
            assert bus.call("forks", "on_loop", timeout=TIMEOUT_SECONDS) == ALL_TERMINATED
            process.terminate()
            assert process.wait(TIMEOUT_SECONDS) in (0, -signal.SIGTERM)  # uvicorn raises the signal again.
        finally:
            process.kill()


def test_a_child_inherits_the_programs_own_handler() -> None:
    code = """
import os, signal, covey.bus.rpc.services.child_signals
signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
pid = os.fork() or signal.raise_signal(signal.SIGTERM)
os._exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 7
