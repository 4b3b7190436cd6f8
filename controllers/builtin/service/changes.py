"""Enables, disables and starts units. Each function verifies its result, and raises Failed."""

import os
import time

from covey.controllers.api.base import Failed
from covey.controllers.api.progress import cancelled
from covey.errors import Cancelled

from .systemctl import Systemctl
from .units import LOOP_SECONDS, Unit

SETTLE_SECONDS = 1.0
"""How long a started unit must stay active. systemd reports success as soon as a simple service has been forked."""


def set_start_at_boot(systemctl: Systemctl, name: str, wanted: bool) -> None:
    """Enable or disable a unit, unless it is so already."""
    unit = systemctl.show_one(name)
    if unit.starts_at_boot == wanted:
        return
    if wanted:
        _require_loaded(unit)
    elif name != unit.name:
        raise Failed(f"disabling {unit.name} would remove its alias {name}", f"name it {unit.name}")
    verb = "enable" if wanted else "disable"
    if unit["UnitFileState"] not in ("static", "generated", "transient"):
        file = os.path.realpath(unit["FragmentPath"]) if unit["FragmentPath"] else ""
        systemctl.run(verb, "--", unit.name)
        if not wanted and file and "@" not in name and systemctl.show_one(name)["LoadState"] == "not-found":
            systemctl.run(
                "link", "--", file
            )  # `disable` also removes the link to a file outside systemd's directories.
        unit = systemctl.show_one(name)
    if unit.starts_at_boot != wanted:
        hint = "omit StartAtBoot, or give the unit an [Install] section with WantedBy="
        raise Failed(f"{name} is {unit['UnitFileState']}, so systemctl cannot {verb} it", hint)


def keep_running(systemctl: Systemctl, unit: Unit) -> None:
    """Start a unit or wait for its start, unless it is running. A timeout leaves the start to continue."""
    if unit.is_running(time.monotonic()):
        return
    _require_loaded(unit)
    if unit["Type"] == "oneshot" and unit["RemainAfterExit"] != "yes":
        hint = "give it RemainAfterExit=yes, or declare the timer that starts it"
        raise Failed(f"{unit.name} is a oneshot unit, which does not stay active", hint)
    run_and_settle(systemctl, unit, "start")


def run_and_settle(systemctl: Systemctl, unit: Unit, verb: str) -> None:
    """Start, restart or reload a unit, which must still be running a moment later."""
    if unit["ActiveState"] == "failed":
        systemctl.run("reset-failed", "--", unit.name)  # systemd refuses a unit that has reached its start limit.
    systemctl.run(verb, "--", unit.name)
    if unit["Type"] == "oneshot":  # systemctl has waited for its result.
        return
    started = systemctl.show_one(unit.name)
    if cancelled(LOOP_SECONDS if started.keeps_restarting else SETTLE_SECONDS):
        raise Cancelled(f"the wait for {unit.name} was cancelled")
    unit = systemctl.show_one(unit.name)
    if not unit.is_running(time.monotonic()) or unit["InvocationID"] != started["InvocationID"]:
        state = "is being restarted" if unit["ActiveState"] in ("active", "activating") else f"is {unit['ActiveState']}"
        raise Failed(f"{unit.name} did not stay running: it {state}", f"see `systemctl status {unit.name}`")


def _require_loaded(unit: Unit) -> None:
    if unit["LoadState"] == "not-found":
        raise Failed(f"the unit {unit.name} does not exist", "install it, or name its file's declaration in `after`")
    if unit["LoadState"] == "masked":
        raise Failed(f"{unit.name} is masked", f"covey does not undo that; run `systemctl unmask {unit.name}`")
    if unit["LoadState"] != "loaded":
        raise Failed(f"{unit.name} cannot be loaded: {unit['LoadState']}", f"see `systemctl status {unit.name}`")
