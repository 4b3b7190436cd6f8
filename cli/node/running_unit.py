"""Inspects and restarts the systemd unit that runs a node."""

from __future__ import annotations

import os
from pathlib import Path

from ...bus.threads import run_detached
from ...config.host.systemd import show_unit, systemctl
from ...errors import CoveyError, Failed, Refused
from ..config.commands import load_or_fail
from ..config.daemon_view import as_daemon, node_file_of

PROPERTIES = "ActiveState,FragmentPath,KillMode,LoadState,NeedDaemonReload"


def check_unit(unit: str) -> Path:
    """Return the state directory of a unit's node. Raises a CoveyError unless the unit runs and could start again."""
    if (properties := show_unit(unit, PROPERTIES)) is None:
        raise Refused("systemd is not available", "this command restarts a node that runs as a systemd unit")
    if properties["LoadState"] != "loaded":
        raise Refused(f"{unit} is {properties['LoadState']}", "name the node's unit: `covey node restart UNIT`")
    if properties["ActiveState"] not in ("active", "refreshing"):
        raise Refused(f"{unit} is {properties['ActiveState']}", f"see `systemctl status {unit}`")
    if properties["NeedDaemonReload"] == "yes":
        raise Refused(f"{unit} has changed on disk", "run `systemctl daemon-reload`")
    if properties["KillMode"] != "process":
        message = f"{unit} has KillMode={properties['KillMode']}, so stopping it kills the processes of services"
        raise Refused(message, "set KillMode=process, and run `systemctl daemon-reload`")
    if os.geteuid() != 0:
        raise Refused(f"only root can restart {unit}", "run the command as root")
    path = Path(properties["FragmentPath"])
    if (file := node_file_of(path)) is None:
        raise Refused(f"{unit} does not run `covey node start FILE` with an absolute path")
    with as_daemon(str(file), path):
        return Path(load_or_fail(str(file)).node.state_dir)


async def restart_unit(unit: str) -> None:
    """Restart a unit, and wait until its daemon runs."""
    try:
        await run_detached(lambda: systemctl("restart", "--", unit), "restart")
    except Failed as error:
        hint = f"see `journalctl -u {unit}`; services that were paused for the restart resume when the node is online"
        raise CoveyError(f"{unit} did not restart: {error.message}", hint) from None
