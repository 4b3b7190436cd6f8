"""Restarts the daemon on request. The caller makes that safe: see `client/operations/restart.py`.

Under systemd, the unit is restarted. Otherwise the supervisor stops the node and replaces itself with a new daemon.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

from ...bus.messages import Role
from ...bus.rpc.service import Request, verb
from ...config.host.systemd import RESTART_PROPERTIES, check_restartable, show_own_unit, systemctl
from ...config.utilities.install_hints import covey_command
from ...errors import Refused
from ..dcm.lifecycle.rpc_context import RpcContext
from ..dcm.node.spawner import RestartingSpawner
from ..dcm.node.state import new_id

SYSTEMCTL_TIMEOUT_SECONDS = 10.0
FILE_CHECK_TIMEOUT_SECONDS = 120.0

BY_HAND_HINT = "run `covey failover pause`, restart the daemon on its host, and run `covey failover resume`"


class RestartHandlers:
    """The methods behind `bus.nodes.restart`."""

    def __init__(self, rpc: RpcContext) -> None:
        self._rpc = rpc
        self._id = new_id()

    @verb(Role.ADMIN)
    async def restart_check(self) -> None:
        """Raise Refused unless the daemon can restart itself, and the installed covey accepts its node file."""
        if await asyncio.to_thread(_find_unit) is None:
            self._require_supervisor()
        await asyncio.to_thread(_check_node_file, self._rpc.local_node.settings.config.file)

    @verb(Role.ADMIN)
    async def restart_begin(self, request: Request) -> None:
        """Restart the daemon now, without regard to the quorum or to failover. `bus.nodes.restart` does it safely."""
        async with self._rpc.audited(request, "node_restart"):
            if unit := await asyncio.to_thread(_find_unit):
                arguments = ("restart", "--no-block", "--", unit)
                await asyncio.to_thread(systemctl, *arguments, timeout=SYSTEMCTL_TIMEOUT_SECONDS)
            else:
                self._require_supervisor().restart_daemon()

    @verb(Role.ADMIN)
    async def daemon_id(self) -> str:
        """Return an id that changes when the daemon restarts. Unlike a boot id, an offline node has one too."""
        return self._id

    def _require_supervisor(self) -> RestartingSpawner:
        spawner = self._rpc.daemon.spawner
        if not isinstance(spawner, RestartingSpawner):
            raise Refused("a daemon with `isolation: inline` can restart itself only through systemd", BY_HAND_HINT)
        return spawner


def _find_unit() -> str | None:
    """Return the daemon's systemd unit, or None if it has none. Raises Refused if it cannot be restarted. Blocks."""
    properties = show_own_unit(RESTART_PROPERTIES, SYSTEMCTL_TIMEOUT_SECONDS)
    if properties is not None:
        check_restartable(properties["Id"], properties)
        return properties["Id"]
    if "NOTIFY_SOCKET" in os.environ:  # That manager would take a restart behind its back for a hang.
        raise Refused("a service manager runs the daemon, but systemd does not show its unit", BY_HAND_HINT)
    return None


def _check_node_file(file: Path | None) -> None:
    """Raise Refused unless a new daemon could load the file. It may be of another release, so run that. Blocks."""
    if file is None or not file.is_file():
        raise Refused("the node file is missing, or is not a regular file", "the daemon could not start again")
    command = [*covey_command(), "config", "check", str(file)]
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=FILE_CHECK_TIMEOUT_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Refused(f"cannot check the node file: {error}") from None
    if result.returncode:
        raise Refused(f"the check of {file} has failed", f"run `covey config check {file}` on the node's host")
