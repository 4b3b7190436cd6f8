"""The throwaway node of `covey plugin dev`."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Collection
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

from covey.bus.polling import Poll
from covey.bus.rpc.client import Client, connect
from covey.components.interfaces.dcm import call_dcm
from covey.controllers.kit.temporary_install import install_for_test
from covey.errors import CoveyError, NoDaemon
from covey.plugins.debugger import BREAKPOINT_HOOK

START_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 25.0
"""After this time, a node that has not stopped is killed."""

NODE_FILE = "covey-dev-node.yaml"


class DevNode:
    """A single-node cluster whose files are in the directory `directory`. With `debug`, it reads the terminal."""

    def __init__(self, directory: Path, debug: bool = False) -> None:
        self._debug = debug
        self.state = directory / "node"
        self._config_directory = directory / "etc"
        self._process: subprocess.Popen[bytes] | None = None

    def check(self) -> None:
        """Raise CoveyError if the daemon has exited."""
        if self._process is not None and self._process.poll() is not None:
            raise CoveyError(f"the node exited with code {self._process.returncode}")

    @asynccontextmanager
    async def running(self, package: Path, components: Collection[str], config: Path | None) -> AsyncIterator[Client]:
        """Run the node with a package as if it were installed; yield a connection once it is online."""
        with ExitStack() as stack:
            stack.callback(install_for_test(package))
            process = self._process = _start(self._write_node_file(components, config), self._debug)
            stack.callback(_stop, process)
            await self._wait_online()
            async with connect(self.state) as bus:
                yield bus

    def _write_node_file(self, components: Collection[str], config: Path | None) -> Path:
        """Write the node file. `config` becomes a drop-in, and links to its neighbours keep relative paths valid."""
        drop_ins = self._config_directory / "conf.d"
        drop_ins.mkdir(parents=True, exist_ok=True)
        if config is not None:
            (drop_ins / "dev.yaml").write_bytes(config.read_bytes())
            for path in config.parent.iterdir():
                if path.name != NODE_FILE:
                    with suppress(FileExistsError):
                        (self._config_directory / path.name).symlink_to(path)
        file = self._config_directory / NODE_FILE
        port = json.loads(file.read_text())["node"]["port"] if file.exists() else _free_ports()
        node = {"name": "dev", "state_dir": str(self.state), "identity": "generated", "adapters": ["127.0.0.1/8"]}
        settings = {"node": {**node, "port": port}, "security": {"mode": "open"}}
        file.write_text(json.dumps({**settings, "components": {name: {} for name in components}}))
        return file

    async def _wait_online(self) -> None:
        async for _ in Poll(0.1, timeout=START_TIMEOUT_SECONDS):
            self.check()
            with suppress(NoDaemon):
                async with connect(self.state) as bus:
                    await bus.wait_for_service("dcm", timeout=START_TIMEOUT_SECONDS)
                    state = (await call_dcm(bus).cluster_status()).node_state
                    if state == "online":
                        return
                    if state == "undefined":
                        await call_dcm(bus, timeout=START_TIMEOUT_SECONDS).cluster_define(name="dev")
        raise CoveyError(f"the node did not come online within {START_TIMEOUT_SECONDS:g} s")


def _start(file: Path, debug: bool) -> subprocess.Popen[bytes]:
    """Start a daemon that dies with this process, and that Ctrl-C does not reach."""
    program = (
        "from covey.cli import run; from covey.components.system.prctl import die_with_parent; "
        f"die_with_parent({os.getpid()}) and run()"
    )
    command = [sys.executable, "-B", "-P", "-c", program, "node", "start", str(file)]
    environment = {**os.environ, "PYTHONBREAKPOINT": BREAKPOINT_HOOK} if debug else None
    stdin = None if debug else subprocess.DEVNULL
    return subprocess.Popen(command, env=environment, stdin=stdin, stdout=sys.stderr, start_new_session=True)


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _free_ports() -> int:
    """Return the first of two consecutive free loopback ports."""
    while True:
        with socket.socket() as first, socket.socket() as second:
            first.bind(("127.0.0.1", 0))
            port: int = first.getsockname()[1]
            with suppress(OSError, OverflowError):
                second.bind(("127.0.0.1", port + 1))
                return port
