"""Inspects and restarts the systemd unit that runs a node."""

from pathlib import Path

from covey.bus.threads import run_detached
from covey.cli.config.commands import load_or_fail
from covey.cli.config.daemon_view import as_daemon, node_file_of
from covey.components.system.systemd import RESTART_PROPERTIES, check_restartable, show_unit, systemctl
from covey.errors import CoveyError, Failed, Refused


def check_unit(unit: str) -> Path:
    """Return the state directory of a unit's node. Raises a CoveyError unless the unit runs and could start again."""
    if (properties := show_unit(unit, RESTART_PROPERTIES)) is None:
        raise Refused("systemd is not available", "this command restarts a node that runs as a systemd unit")
    check_restartable(unit, properties)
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
