"""The `Service` controller, which manages systemd units through `systemctl`.

Start times are derived from the monotonic clock, so they are late by any time the host has spent suspended since.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

from pydantic import AfterValidator, Field

from ....config.fields.quantities import Duration, between
from ....config.loading.error_messages import validation_error
from ....config.loading.findings import quoted
from ....config.node import as_written
from ....errors import Gone, Unsupported
from ...api.base import Controller, Failed, Found, Resource, action
from ...commands.command_options import CommandOptions
from ...runtime.lifecycle import discovery_deadline

RUNS = Path("/run/systemd/system")
"""Exists if the system was booted with systemd (see sd_booted(3))."""

FRESH = 2.0
"""Seconds for which unit states are cached, enough to poll several hundred units."""

REPLY = 0.5
"""Seconds before an action's deadline at which the command is killed, leaving time to report the error."""

PROPERTIES = {
    "Id": "Name",
    "Description": "Description",
    "LoadState": "LoadState",
    "ActiveState": "ActiveState",
    "SubState": "SubState",
    "UnitFileState": "Enabled",
    "MainPID": "MainPid",
    "MemoryCurrent": "Memory",
    "NRestarts": "Restarts",
    "ActiveEnterTimestampMonotonic": "StartTime",
}
"""The attribute for each systemd property."""

ENABLED = ("enabled", "enabled-runtime")
"""Unit file states in which a unit is listed even while it is inactive."""

_UNSET = 2**64 - 1  # what systemd prints for a number that is not set, besides "[not set]"


def _unit(written: str) -> str:
    if written.startswith("-") or any(letter.isspace() or letter == "/" for letter in written):
        raise validation_error(
            "bad_value", f"invalid unit name {quoted(written)}", "write ssh.service, or a pattern: nginx*"
        )
    return written if written.endswith((".service", "*")) else f"{written}.service"


class ServiceOptions(CommandOptions):
    """Options of the `service` controller."""

    units: tuple[Annotated[str, Field(min_length=1, max_length=255), AfterValidator(_unit)], ...] = Field(
        default=(),
        description="Unit names, which need not exist, or shell patterns that match loaded units. Default: all loaded "
        "services that are enabled or not inactive.",
        examples=[["ssh.service", "nginx*"]],
    )
    timeout: Annotated[Duration, between("100ms", "1h")] = Field(
        default=as_written("30s"),
        description="How long `systemctl show` may take for all units together, 100ms to 1h. Default 30s.",
    )


class Service(Controller):
    """systemd services."""

    description = "service.yaml"
    options: ServiceOptions

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._looked = -FRESH
        self._changed = False
        """Whether an action ended since a read last called `systemctl`. Set without waiting for the lock."""
        self._units: dict[str, dict[str, Any]] = {}
        self._failure: Failed | None = None
        """Why the last `systemctl show` of a read failed, so that the other reads of that poll need not wait."""
        self._listed: set[str] = set()
        """Units that stay resources while they exist, so that a condition sees them stop and recover."""

    @discovery_deadline
    def _deadline(self) -> float:
        """Allow for the two commands of a discovery and the one of a read, since each waits for the other."""
        return 3 * self.options.timeout + REPLY

    def discover(self) -> Iterator[Found]:
        """Yield the selected units and those that were selected before. Raises Unsupported without systemd."""
        if not RUNS.is_dir():
            raise Unsupported("systemd is not running on this host", "set `enabled: false` to hide this notice")
        with self._lock:
            shown = self._show(self.options.units or ("*.service",))
            if unloaded := self._listed - shown.keys():
                shown |= self._show(unloaded)
            found = {name: unit for name, unit in shown.items() if self._is_resource(unit)}
            # An instance of a template exists whatever its name, and some templates have one for each connection.
            self._listed = {name for name in found if "@" not in name}
            self._units, self._failure, self._looked = found, None, time.monotonic()
        deadline = self._deadline()
        for name, unit in found.items():
            yield Found("Service", key={"Name": name}, Description=unit["Description"]).with_deadlines(read=deadline)

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the unit's current state. Raises Gone if it was removed, unless it is configured by name."""
        name = resource.key["Name"]
        with self._lock:
            if self._changed or time.monotonic() - self._looked >= FRESH or not (self._failure or name in self._units):
                self._changed = False
                try:  # by name, since systemd unloads an inactive unit and loads it again when it is named
                    self._units, self._failure = self._show({*self._units, name}), None
                except Failed as failure:
                    self._failure = failure
                self._looked = time.monotonic()
            if self._failure is not None:
                raise Failed(self._failure.message, self._failure.hint)
            found = self._units.get(name)
        if found is None or (found["LoadState"] == "not-found" and not self._is_resource(found)):
            raise Gone(f"systemd unit {name} not found")
        return {attribute: value for attribute, value in found.items() if attribute not in ("Name", "Description")}

    @action("Service", "Start")
    def start(self, resource: Resource) -> None:
        """Start the unit."""
        self._tell("start", resource, 120.0)

    @action("Service", "Stop")
    def stop(self, resource: Resource) -> None:
        """Stop the unit."""
        self._tell("stop", resource, 120.0)

    @action("Service", "Restart")
    def restart(self, resource: Resource) -> None:
        """Stop and start the unit."""
        self._tell("restart", resource, 240.0)

    @action("Service", "Reload")
    def reload(self, resource: Resource) -> None:
        """Reload the unit's configuration."""
        self._tell("reload", resource, 120.0)

    # --- inside ---------------------------------------------------------------------------------------------

    def _is_resource(self, unit: dict[str, Any]) -> bool:
        if unit["ActiveState"] != "inactive" or unit["Name"] in self.options.units:
            return True
        if unit["LoadState"] == "not-found":
            return False
        return bool(self.options.units) or unit["Enabled"] in ENABLED or unit["Name"] in self._listed

    def _show(self, names: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return the units with these names or patterns. Without `--all`, a pattern would skip inactive ones."""
        properties = f"--property={','.join(PROPERTIES)}"
        done = self._systemctl("show", "--all", properties, "--", *sorted(names), timeout=self.options.timeout)
        return units(done, time.time() - time.monotonic())

    def _tell(self, verb: str, resource: Resource, deadline: float) -> None:
        try:
            self._systemctl(verb, "--", resource.key["Name"], timeout=deadline - REPLY)
        finally:
            self._changed = True

    def _systemctl(self, verb: str, *words: str, timeout: float) -> str:
        from ...commands import subprocesses

        command = ["systemctl", "--no-pager", "--no-ask-password", verb, *words]
        env = subprocesses.environment(self.node) | {"SYSTEMD_COLORS": "0"}
        done = subprocesses.run(command, env=env, timeout=timeout, max_output=self.options.max_output)
        if done.code != 0:
            raise Failed(f"systemctl {verb}: {done.reason}")
        return done.output


def units(printed: str, began: float) -> dict[str, dict[str, Any]]:
    """Parse `systemctl show` into attributes by unit. `began` is the Unix time at monotonic zero."""
    found: dict[str, dict[str, Any]] = {}
    for block in printed.split("\n\n"):
        said = dict(line.partition("=")[::2] for line in block.split("\n"))
        if not said.get("Id", "").endswith(".service"):
            continue
        values: dict[str, Any] = {name: said.get(theirs) or None for theirs, name in PROPERTIES.items()}
        for name in ("MainPid", "Memory", "Restarts", "StartTime"):
            values[name] = _number(values[name])
        values["MainPid"] = values["MainPid"] or None
        active, since = values["ActiveState"] == "active", values["StartTime"]
        values["StartTime"] = datetime.fromtimestamp(began + since / 1e6, UTC) if active and since else None
        found[values["Name"]] = values
    return found


def _number(written: str | None) -> int | None:
    number = int(written) if written is not None and written.isdecimal() else None
    return None if number == _UNSET else number
