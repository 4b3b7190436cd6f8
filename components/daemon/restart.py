"""Restarts the daemon on request. The caller makes that safe: see `operations/restart.py`.

Under systemd, the unit is restarted. Otherwise the supervisor stops the node and replaces itself with a new daemon.
"""

import asyncio
import json
import os
import subprocess
from pathlib import Path
from typing import Any

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node.spawner import RestartingSpawner
from covey.components.dcm.node.state import new_id
from covey.components.system.systemd import RESTART_PROPERTIES, check_restartable, show_own_unit, systemctl
from covey.config.hints.install_hints import covey_command
from covey.errors import Refused

SYSTEMCTL_TIMEOUT_SECONDS = 10.0
FILE_CHECK_TIMEOUT_SECONDS = 120.0

COMMAND_HINT = "run `covey node restart` as root on the node's host"
BY_HAND_HINT = "run `covey failover pause`, restart the daemon on its host, and run `covey failover resume`"


class RestartHandlers:
    """The methods behind `bus.nodes.restart`."""

    def __init__(self, rpc: RpcContext) -> None:
        self._rpc = rpc
        self._id = new_id()

    @verb(Role.ADMIN)
    async def restart_check(self) -> None:
        """Raise Refused unless the daemon can restart itself, and the installed covey accepts its node file."""
        config = self._rpc.local_node.settings.config
        if await asyncio.to_thread(_find_unit, config.file) is None:
            self._require_supervisor()  # Without a systemd unit, only the supervisor can restart the daemon.
        await asyncio.to_thread(_check_node_file, config.file, config.node.state_dir)

    @verb(Role.ADMIN)
    async def restart_begin(self, request: Request) -> None:
        """Restart the daemon now, without regard to the quorum or to failover. `bus.nodes.restart` does it safely."""
        async with self._rpc.audited(request, "node_restart"):
            if unit := await asyncio.to_thread(_find_unit, self._rpc.local_node.settings.config.file):
                arguments = ("restart", "--no-block", "--", unit)
                await asyncio.to_thread(systemctl, *arguments, timeout=SYSTEMCTL_TIMEOUT_SECONDS)
            else:
                self._require_supervisor().restart_daemon()

    @verb(Role.ADMIN, read_only=True)
    async def daemon_id(self) -> str:
        """Return an id that changes when the daemon restarts. Unlike a boot id, an offline node has one too."""
        return self._id

    def _require_supervisor(self) -> RestartingSpawner:
        spawner = self._rpc.daemon.spawner
        if not isinstance(spawner, RestartingSpawner):
            raise Refused("a daemon with `isolation: inline` can restart itself only through systemd", BY_HAND_HINT)
        return spawner


def _find_unit(file: Path | None) -> str | None:
    """Return the daemon's systemd unit, or None. Raises Refused if it cannot be restarted with `file`. Blocks."""
    properties = show_own_unit(f"ExecStart,{RESTART_PROPERTIES}", SYSTEMCTL_TIMEOUT_SECONDS)
    if properties is None:
        if "NOTIFY_SOCKET" in os.environ:  # That manager would take a restart behind its back for a hang.
            raise Refused("a service manager runs the daemon, but systemd does not show its unit", BY_HAND_HINT)
        return None
    unit = properties["Id"]
    if os.geteuid() != 0:
        raise Refused(f"the daemon does not run as root, so it cannot restart {unit}", COMMAND_HINT)
    check_restartable(unit, properties)
    if f" {file} " not in properties["ExecStart"]:  # The unit may start a file that has not been checked.
        raise Refused(f"ExecStart of {unit} does not name the running daemon's file {file}", COMMAND_HINT)
    return unit


def _check_node_file(file: Path | None, state_directory: Path) -> None:
    """Raise Refused unless a new daemon could load the file, and would be the same node. Blocks."""
    if file is None or not file.is_file():
        raise Refused("the node file is missing, or is not a regular file", "the daemon could not start again")
    new_directory = Path(_load_with_installed_release(file)["node"]["state_dir"])
    if new_directory.resolve() != state_directory.resolve():
        message = f"{file} now has the state directory {new_directory}, so the node would start without its state"
        raise Refused(message, f"set node.state_dir to {state_directory} again")


def _load_with_installed_release(file: Path) -> Any:
    """Return a node file's settings as read by the installed covey, which may differ from the running one. Blocks."""
    command = [*covey_command(), "config", "show", str(file), "--output", "json"]
    hint = f"run `covey config check {file}` on the node's host"
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=FILE_CHECK_TIMEOUT_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Refused(f"cannot check the node file: {error}", hint) from None
    try:
        output = json.loads(result.stdout.splitlines()[-1])  # A plugin may print lines while it is imported.
    except IndexError, ValueError:
        raise Refused(f"the installed covey gave no result, and exited with code {result.returncode}", hint) from None
    if result.returncode:
        first_problem = output["error"]["message"].partition("\n")[0]
        raise Refused(f"the daemon could not start again: {first_problem}", hint)
    return output["data"]
