"""Parses the output of `systemctl show`. Pure: no I/O."""

import math
import re
import shlex
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

START_COMMANDS = ("ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost")
STOP_COMMANDS = ("ExecStop", "ExecStopPost")

DEPENDENTS = ("WantedBy", "RequiredBy", "BoundBy", "UpheldBy", "OnFailureOf", "OnSuccessOf")
"""The properties that name the units which start a unit when they start, run or end."""

PROPERTIES = (
    *("Id", "Names", "Description", "LoadState", "ActiveState", "SubState", "UnitFileState", "FragmentPath", "Job"),
    *("MainPID", "MemoryCurrent", "NRestarts", "ActiveEnterTimestampMonotonic", "Slice", "ControlGroup", "KillMode"),
    *("ConsistsOf", "Wants", "Requires", "Before", "After", "TimeoutStartUSec", "TimeoutStopUSec", "TimeoutUSec"),
    *("Triggers", "TriggeredBy", "Type", "Restart", "RemainAfterExit", "BusName", "Where"),
    *("NeedDaemonReload", "InvocationID"),
    *DEPENDENTS,
    *START_COMMANDS,
    *STOP_COMMANDS,
)

LOOP_RESTARTS = 2
LOOP_SECONDS = 10.0
"""After `LOOP_RESTARTS` automatic restarts, a unit counts as running only once it has been active for this long."""

_COMMAND = re.compile(r"^Exec\w+=\{ path=.*? ; ignore_errors=(?:yes|no) ; ", re.MULTILINE | re.DOTALL)
"""A command up to the end of its arguments, whose line breaks systemctl prints as they are."""

_UNSET_NUMBER = 2**64 - 1
"""What older versions of systemd print in place of "[not set]"."""

_SECONDS_PER_UNIT = {
    "us": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "min": 60.0,
    "h": 3600.0,
    "d": 86400.0,
    "w": 604800.0,
    "month": 2629800.0,
    "y": 31557600.0,
}


@dataclass(frozen=True)
class Unit:
    """The properties of one unit. A command property has one value per command; all others have one value."""

    properties: Mapping[str, list[str]]

    def __getitem__(self, name: str) -> str:
        return self.properties.get(name, [""])[0]

    @property
    def name(self) -> str:
        """The primary name, as opposed to an alias."""
        return self["Id"]

    @property
    def parts(self) -> list[str]:
        """The services that declare `PartOf=` the unit, and those that a socket or a timer starts."""
        return self.service_names("ConsistsOf", "Triggers")

    @property
    def is_daemon(self) -> bool:
        """Whether the unit consists of processes, or starts some. Others only leave a state that their stop undoes."""
        leaves_state = self["RemainAfterExit"] == "yes" and (self["Type"] == "oneshot" or self["Restart"] == "no")
        return not (leaves_state or self.name.endswith(".mount"))

    @property
    def is_stopping(self) -> bool:
        """Whether a requested stop has yet to finish."""
        return bool(self["Job"]) or self["ActiveState"] == "deactivating"

    @property
    def is_stopped(self) -> bool:
        """Whether the unit is at rest, and not about to start."""
        return self["ActiveState"] in ("inactive", "failed") and not self["Job"]

    @property
    def keeps_restarting(self) -> bool:
        """Whether systemd has had to restart the unit repeatedly."""
        return (self._number("NRestarts") or 0) >= LOOP_RESTARTS

    @property
    def is_active(self) -> bool:
        """Whether the unit is up, which it also is while it reloads or while systemd refreshes its mounts."""
        return self["ActiveState"] in ("active", "reloading", "refreshing")

    def is_running(self, now: float) -> bool:
        """Whether the unit is active, and not just between two crashes. `now` is the monotonic time."""
        active_seconds = now - (self._number("ActiveEnterTimestampMonotonic") or 0) / 1e6
        is_in_loop = self.keeps_restarting and active_seconds < LOOP_SECONDS
        return self.is_active and not is_in_loop

    @property
    def starts_at_boot(self) -> bool:
        """Whether the unit is enabled or, if it cannot be, whether a target pulls it in."""
        if self["UnitFileState"] in ("static", "generated", "indirect"):
            return any(name.endswith(".target") for name in self.unit_names("WantedBy", "RequiredBy"))
        return self["UnitFileState"] == "enabled"

    @property
    def runs_nothing(self) -> bool:
        """Whether the unit is a loaded service without a start command other than `true`."""
        is_loaded = self.name.endswith(".service") and self["LoadState"] == "loaded"
        return is_loaded and all(re.match(r"\{ path=(\S*/)?true ;", text) for text in self._commands(START_COMMANDS))

    @property
    def max_start_seconds(self) -> float:
        """How long systemd lets the start take. Its timeout applies to each command."""
        timeout = _parse_timeout(self["TimeoutStartUSec"] or self["TimeoutUSec"])
        return timeout * max(len(self._commands(START_COMMANDS)), 1)

    @property
    def max_stop_seconds(self) -> float:
        """How long systemd lets the stop take. Its timeout applies to each command, to SIGTERM and to SIGKILL."""
        timeout = _parse_timeout(self["TimeoutStopUSec"] or self["TimeoutUSec"])
        return timeout * (len(self._commands(STOP_COMMANDS)) + 2)

    def unit_names(self, *properties: str) -> list[str]:
        """Return the sorted names in these list properties. systemd quotes a name that contains a backslash."""
        words = {word for name in properties for word in self[name].split()}
        return sorted(shlex.split(word)[0] if word.startswith('"') else word for word in words)

    def service_names(self, *properties: str) -> list[str]:
        """Return the services among `unit_names`."""
        return [name for name in self.unit_names(*properties) if name.endswith(".service")]

    def attributes(self, boot_time: float) -> dict[str, Any]:
        """Return the dynamic attributes that follow from the properties. `boot_time` is the Unix time at boot."""
        active_since = self._number("ActiveEnterTimestampMonotonic") if self.is_active else None
        return {
            **{name: self[name] or None for name in ("LoadState", "ActiveState", "SubState")},
            "Enabled": self["UnitFileState"] or None,
            "WantedBy": self.unit_names("WantedBy"),
            "MainPid": self._number("MainPID") or None,
            "Memory": self._number("MemoryCurrent"),
            "Restarts": self._number("NRestarts"),
            "StartTime": datetime.fromtimestamp(boot_time + active_since / 1e6, UTC) if active_since else None,
        }

    def _number(self, name: str) -> int | None:
        number = int(self[name]) if self[name].isdecimal() else None
        return None if number == _UNSET_NUMBER else number

    def _commands(self, properties: tuple[str, ...]) -> list[str]:
        return [command for name in properties for command in self.properties.get(name, ())]


def parse_units(output: str) -> dict[str, Unit]:
    """Return the units by name. A unit with aliases appears under each of its names."""
    units: dict[str, Unit] = {}
    one_line_each = _COMMAND.sub(lambda command: command[0].replace("\n", " "), output)
    for block in one_line_each.split("\n\n"):
        properties: defaultdict[str, list[str]] = defaultdict(list)
        for line in block.split("\n"):
            name, _, value = line.partition("=")
            if value:
                properties[name].append(value)
        unit = Unit(dict(properties))
        if unit.name:
            units |= dict.fromkeys((unit.name, *unit.unit_names("Names")), unit)
    return units


def with_parts(units: Mapping[str, Unit], name: str) -> list[Unit]:
    """Return a unit, followed by its parts and theirs."""
    result = [units[name]]
    for unit in result:
        parts = [units[part] for part in unit.parts if part in units]
        result += [part for part in parts if all(part.name != listed.name for listed in result)]
    return result


def find_starters(units: Mapping[str, Unit], members: list[Unit]) -> list[str]:
    """Return the other units that make systemd start one of `members`. `units` has their triggers."""
    starters = {name for member in members for name in member.unit_names(*DEPENDENTS)}
    triggers = {name for member in members for name in member.unit_names("TriggeredBy")}
    names = {member.name for member in members}
    starters.update(name for name in triggers if name in units and _can_fire(units[name], names))
    return sorted(starters - names)


def _can_fire(trigger: Unit, targets: set[str]) -> bool:
    """Whether a socket or timer is active, or is started by another unit than its targets, for example at boot."""
    return trigger.is_active or not targets.issuperset(trigger.unit_names(*DEPENDENTS))


def _parse_timeout(text: str) -> float:
    """Convert a time span such as `1min 30s` to seconds."""
    if text == "infinity":
        return math.inf
    terms = re.findall(r"([\d.]+)([a-z]+)", text)
    return sum(float(number) * _SECONDS_PER_UNIT.get(suffix, 0.0) for number, suffix in terms)
