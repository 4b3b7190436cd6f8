"""Runs `systemctl`."""

import logging
import time
from collections.abc import Iterable, Mapping

from covey.controllers.api.base import Failed

from .units import PROPERTIES, Unit, parse_units

log = logging.getLogger(__name__)


class Systemctl:
    """Runs commands that must together finish within `timeout` seconds. Each method raises Failed or Cancelled."""

    def __init__(self, environment: Mapping[str, str], max_output: int, timeout: float) -> None:
        self._environment = {**environment, "SYSTEMD_COLORS": "0"}
        self._max_output = max_output
        self._deadline = time.monotonic() + timeout

    def run(self, verb: str, *arguments: str) -> str:
        """Run a command and return its output."""
        from covey.controllers.commands.systemctl import run_systemctl

        timeout = round(max(self._deadline - time.monotonic(), 0.0), 1)
        return run_systemctl(verb, *arguments, env=self._environment, timeout=timeout, max_output=self._max_output)

    def show(self, names: Iterable[str]) -> dict[str, Unit]:
        """Return the units with these names or patterns. Without `--all`, a pattern would skip inactive ones."""
        return parse_units(self.run("show", "--all", f"--property={','.join(PROPERTIES)}", "--", *sorted(names)))

    def show_one(self, name: str) -> Unit:
        """Return the unit with this name or alias."""
        if (unit := self.show([name]).get(name)) is None:
            raise Failed(f"systemd does not know the unit {name}")
        return unit

    def load(self, name: str) -> Unit:
        """Return a unit, after making systemd read its files again if they have changed."""
        unit = self.show_one(name)
        if unit["NeedDaemonReload"] != "yes":
            return unit
        try:
            self.run("daemon-reload")
        except Failed as error:  # A user who may manage a unit need not have this permission too.
            log.warning("%s has changed on disk, but systemd keeps the old version: %s", name, error.message)
        return self.show_one(name)

    def add_parts(self, units: Mapping[str, Unit]) -> dict[str, Unit]:
        """Return `units` together with their parts, and with the sockets and timers that start them."""
        result, requested = dict(units), set(units)
        while missing := {name for unit in result.values() for name in _parts_and_triggers(unit)} - requested:
            requested |= missing
            result |= self.show(missing)
        return result


def _parts_and_triggers(unit: Unit) -> list[str]:
    return unit.parts + unit.unit_names("TriggeredBy")
