"""The throw-away node on which a recording is replayed."""

import json
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from covey.bus.transport.keys import make_keys
from covey.cli.core.throwaway_node import define_cluster, find_free_ports, running_daemon
from covey.components.daemon.process.test_harness import SHIPPED
from covey.errors import CoveyError


@asynccontextmanager
async def running_node(name: str) -> AsyncIterator[Path]:
    """Run a single-node cluster in a private directory, and yield its state directory. Both end with the context."""
    parent = None if len(tempfile.gettempdir()) <= 60 else "/tmp"  # The length of socket paths is limited.
    with tempfile.TemporaryDirectory(prefix="covey-play-", dir=parent) as directory:
        state = Path(directory, "node")
        with tempfile.TemporaryFile() as log, running_daemon(_write_node_file(name, state), log) as daemon:
            try:
                await define_cluster(daemon, state, "replay")
            except CoveyError as error:
                log.seek(0)
                last_line = "".join(log.read().decode(errors="replace").splitlines()[-1:])
                raise CoveyError(f"cannot start a node for the replay: {error.message}", last_line) from None
            yield state


def _write_node_file(name: str, state: Path) -> Path:
    key = state.with_suffix(".key")
    make_keys(key)  # Without keys, the host's other users could reach the node's ports, and read what is replayed.
    node = {"name": name, "state_dir": str(state), "identity": "generated", "adapters": ["127.0.0.1/8"]}
    settings = {
        "node": {**node, "port": find_free_ports()},
        "security": {"mode": "curve", "key": {"file": str(key)}},
        "isolation": "inline",
        # Their actions would change the real host.
        "controllers": {controller: {"enabled": False} for controller in SHIPPED if controller != "host"},
    }
    file = state.with_suffix(".yaml")
    file.write_text(json.dumps(settings))
    return file
