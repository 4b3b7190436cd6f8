"""The throwaway node of `covey plugin dev`."""

import json
import subprocess
import sys
from collections.abc import AsyncIterator, Collection
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

from covey.bus.rpc.client import Client, connect
from covey.cli.core.throwaway_node import check_daemon, define_cluster, find_free_ports, running_daemon
from covey.controllers.kit.temporary_install import install_for_test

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
        if self._process is not None:
            check_daemon(self._process)

    @asynccontextmanager
    async def running(self, package: Path, components: Collection[str], config: Path | None) -> AsyncIterator[Client]:
        """Run the node with a package as if it were installed; yield a connection once it is online."""
        with ExitStack() as stack:
            stack.callback(install_for_test(package))
            file = self._write_node_file(components, config)
            self._process = stack.enter_context(running_daemon(file, sys.stderr, debug=self._debug))
            await define_cluster(self._process, self.state, "dev")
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
        port = json.loads(file.read_text())["node"]["port"] if file.exists() else find_free_ports()
        node = {"name": "dev", "state_dir": str(self.state), "identity": "generated", "adapters": ["127.0.0.1/8"]}
        settings = {"node": {**node, "port": port}, "security": {"mode": "open"}}
        file.write_text(json.dumps({**settings, "components": {name: {} for name in components}}))
        return file
