"""Runs the daemon of a single-node cluster that a command needs only while it runs."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from covey.bus.polling import Poll
from covey.bus.rpc.client import connect
from covey.components.interfaces.dcm import call_dcm
from covey.errors import CoveyError, NoDaemon
from covey.plugins.debugger import BREAKPOINT_HOOK

START_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 25.0
"""After this time, a node that has not stopped is killed."""


@contextmanager
def running_daemon(file: Path, output: IO[Any], *, debug: bool = False) -> Iterator[subprocess.Popen[bytes]]:
    """Run a daemon that dies with this process, and that Ctrl-C does not reach. With `debug`, it reads the terminal."""
    program = (
        "from covey.cli import run; from covey.components.system.prctl import die_with_parent; "
        f"die_with_parent({os.getpid()}) and run()"
    )
    command = [sys.executable, "-B", "-P", "-c", program, "node", "start", str(file)]
    environment = {**os.environ, "PYTHONBREAKPOINT": BREAKPOINT_HOOK} if debug else None
    stdin = None if debug else subprocess.DEVNULL
    process = subprocess.Popen(
        command, env=environment, stdin=stdin, stdout=output, stderr=output, start_new_session=True
    )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def check_daemon(process: subprocess.Popen[bytes]) -> None:
    """Raise CoveyError if the daemon has exited."""
    if process.poll() is not None:
        raise CoveyError(f"the node exited with code {process.returncode}")


async def define_cluster(process: subprocess.Popen[bytes], state: Path, name: str) -> None:
    """Make the node a cluster unless it is one, and wait until it is online."""
    async for _ in Poll(0.1, timeout=START_TIMEOUT_SECONDS):
        check_daemon(process)
        with suppress(NoDaemon):
            async with connect(state) as bus:
                await bus.wait_for_service("dcm", timeout=START_TIMEOUT_SECONDS)
                node_state = (await call_dcm(bus).cluster_status()).node_state
                if node_state == "online":
                    return
                if node_state == "undefined":
                    await call_dcm(bus, timeout=START_TIMEOUT_SECONDS).cluster_define(name=name)
    raise CoveyError(f"the node did not come online within {START_TIMEOUT_SECONDS:g} s")


def find_free_ports() -> int:
    """Return the first of two consecutive free loopback ports."""
    while True:
        with socket.socket() as first, socket.socket() as second:
            first.bind(("127.0.0.1", 0))
            port: int = first.getsockname()[1]
            with suppress(OSError, OverflowError):
                second.bind(("127.0.0.1", port + 1))
                return port
