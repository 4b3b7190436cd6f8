"""Keeps systemd from stopping a supervised unit at shutdown before covey has stopped it.

A runtime drop-in orders covey's own unit after the supervised one. systemd stops units in reverse order, so it leaves
the supervised unit alone until covey has exited. The drop-in lasts until the next boot.
"""

import logging
from collections.abc import Sequence
from pathlib import Path

from covey.config.atomic_files import write_atomic
from covey.controllers.api.base import Failed

from .systemctl import Systemctl
from .units import Unit

log = logging.getLogger(__name__)

RUNTIME_UNIT_DIRECTORY = Path("/run/systemd/system")
"""Exists if the host was booted with systemd (see sd_booted(3))."""


def order_after(systemctl: Systemctl, own_unit: str, units: Sequence[Unit]) -> None:
    """Order `own_unit` after `units`, unless it is already. A failure is only logged."""
    names = {unit.name for unit in units if unit["LoadState"] == "loaded" and own_unit not in unit.unit_names("Before")}
    if not names:
        return
    try:
        # systemd would break an ordering cycle at shutdown by dropping a stop job, which might be covey's.
        if cyclic := {name for name in names if own_unit in _find_predecessors(systemctl, name)}:
            log.warning("%s starts after %s, so systemd will stop it first at shutdown", min(cyclic), own_unit)
        if not names - cyclic:
            return
        directory = RUNTIME_UNIT_DIRECTORY / f"{own_unit}.d"
        directory.mkdir(exist_ok=True)
        for name in names - cyclic:
            text = f"# covey stops this unit itself at shutdown.\n[Unit]\nAfter={name}\n"
            write_atomic(directory / f"50-after-{name}.conf", text.encode(), mode=0o644, sync=False)
        systemctl.run("daemon-reload")
    except (OSError, Failed) as error:
        log.warning("at shutdown, systemd may stop %s before covey does: %s", ", ".join(sorted(names)), error)


def release_stop_jobs(systemctl: Systemctl, units: Sequence[Unit]) -> None:
    """Let the queued stop jobs of `units` run although covey's own unit has a job, for which they would wait forever.

    The order among `units` is kept, so call this until all have stopped.
    """
    stopping = {unit.name for unit in units if unit.is_stopping}
    ready = [
        unit.name
        for unit in units
        if unit["Job"] and unit["ActiveState"] != "deactivating" and stopping.isdisjoint(unit.unit_names("Before"))
    ]
    if ready:
        systemctl.run("stop", "--no-block", "--job-mode=ignore-dependencies", "--", *ready)


def _find_predecessors(systemctl: Systemctl, name: str) -> set[str]:
    """Return a unit and all that it is ordered after, directly or indirectly."""
    predecessors: set[str] = set()
    new = {name}
    while new:
        predecessors |= new
        new = {other for unit in systemctl.show(new).values() for other in unit.unit_names("After")} - predecessors
    return predecessors
