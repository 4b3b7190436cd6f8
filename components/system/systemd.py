"""Runs `systemctl` for covey itself. Controllers use `controllers/commands/systemctl.py`, which is cancellable."""

import os
import subprocess
from collections.abc import Mapping

from covey.controllers.host.cgroups import read_cgroups
from covey.errors import Failed, Refused

RESTART_PROPERTIES = "ActiveState,FragmentPath,KillMode,LoadState,NeedDaemonReload"


def systemctl(verb: str, *arguments: str, timeout: float | None = None) -> str:
    """Run a command and return its output. Blocks, and raises Failed."""
    command = ["systemctl", verb, "--no-ask-password", *arguments]
    try:
        result = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=timeout, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failed(str(error)) from None
    if result.returncode:
        raise Failed(" ".join(result.stderr.split()) or f"systemctl exited with {result.returncode}")
    return result.stdout


def show_unit(unit: str, properties: str, timeout: float | None = None) -> dict[str, str] | None:
    """Return the comma-separated properties, or None if systemd does not respond. Blocks."""
    try:
        output = systemctl("show", f"--property={properties}", "--", unit, timeout=timeout)
    except Failed:
        return None
    omitted = dict.fromkeys(properties.split(","), "unknown")  # systemctl omits a property that it cannot read.
    return omitted | dict(line.partition("=")[::2] for line in output.splitlines())


def show_own_unit(properties: str, timeout: float) -> dict[str, str] | None:
    """Return `properties` of the systemd unit that runs this node, or None if no such unit is found.

    The result also has `Id`, the unit's name. This function blocks while `systemctl` runs.
    Call it from the process of the DCM, the component that starts the other components.
    """
    units = [name for path in read_cgroups().values() for name in path.split("/") if name.endswith(".service")]
    # systemd sets this variable for a unit's processes. The last unit in the path is the innermost.
    if not units or "INVOCATION_ID" not in os.environ:
        return None
    shown = show_unit(units[-1], f"Id,MainPID,{properties}", timeout) or {}
    # The main process is the supervisor: the DCM's parent, or this process with `isolation: inline`.
    if shown.get("MainPID") not in (str(os.getpid()), str(os.getppid())):
        return None  # The node was started from within an unrelated service.
    return shown


def check_restartable(unit: str, properties: Mapping[str, str]) -> None:
    """Raise Refused unless this process can restart a node's unit without harm, given its `RESTART_PROPERTIES`."""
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
