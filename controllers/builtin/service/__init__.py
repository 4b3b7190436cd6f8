"""The `Service` controller, which manages systemd units through `systemctl`.

Start times are derived from the monotonic clock, so they are late by any time the host has spent suspended since.
"""

import math
import re
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any

from covey.config.fields.quantities import Duration, between
from covey.config.loading.error_messages import validation_error
from covey.config.loading.findings import quoted
from covey.config.node import as_written
from covey.controllers.api.abilities import Preview, Previewable, Proposal
from covey.controllers.api.base import MAX_DEADLINE_SECONDS, Controller, Failed, Found, Resource, action
from covey.controllers.api.progress import cancelled
from covey.controllers.api.reporter import Reporter
from covey.controllers.commands.command_options import CommandOptions
from covey.controllers.runtime.lifecycle import discovery_deadline, task
from covey.controllers.schema.key_notation import UNIT_NAME_PATTERN, UNIT_SUFFIXES
from covey.errors import Cancelled, Gone, ResourceNotFound, Retry, Unsupported
from pydantic import AfterValidator, Field

from . import bus_activation, cgroups, changes, shutdown_order
from .systemctl import Systemctl
from .units import Unit, find_starters, with_parts

CACHE_SECONDS = 2.0
"""How long unit states are cached, which is enough to poll several hundred units."""

WATCH_SECONDS = 3.0
"""The interval at which declared units are checked."""

CHANGE_SECONDS = 900.0
"""The `change_deadline` in `service.yaml`."""

REPLY_MARGIN_SECONDS = 0.5
"""How long before its deadline an action gives up, which leaves time to report the error."""

MIN_ACTION_SECONDS = {"Start": 120.0, "Stop": 120.0, "Restart": 240.0, "Reload": 120.0}
"""The deadlines in `service.yaml`. A unit's own timeouts can only raise them."""

JOB_QUEUE_SECONDS = 30.0
"""Added to a unit's own timeouts for the time that its job waits for other jobs."""

STOP_POLL_SECONDS = (0.005, 0.25)
"""The shortest and the longest interval at which a stop is checked."""

EXIT_GRACE_SECONDS = 0.5
"""How long processes may outlive a unit's stop, such as children that are following their parent."""

ENABLED_STATES = ("enabled", "enabled-runtime")
"""Unit file states in which a unit is listed even while it is inactive."""


def _normalize_unit_name(name: str) -> str:
    if name.startswith("-") or any(character.isspace() or character == "/" for character in name):
        raise validation_error(
            "bad_value", f"invalid unit name {quoted(name)}", "write ssh.service, or a pattern: nginx*"
        )
    return name if name.endswith((*UNIT_SUFFIXES, "*")) else f"{name}.service"


UnitName = Annotated[str, Field(min_length=1, max_length=255), AfterValidator(_normalize_unit_name)]


class ServiceOptions(CommandOptions):
    """Options of the `service` controller."""

    units: tuple[UnitName, ...] = Field(
        default=(),
        description="Unit names or aliases, which need not exist, or shell patterns that match loaded services. A "
        "socket, mount or timer needs its full name. Default: all loaded services that are enabled or not inactive.",
        examples=[["ssh.service", "nginx*"]],
    )
    timeout: Annotated[Duration, between("100ms", "1h")] = Field(
        default=as_written("30s"),
        description="How long `systemctl show` may take for all units together, 100ms to 1h. Default 30s.",
    )
    supervised: bool = Field(
        default=False,
        description="Set by failover for its own instance. Reads bypass the cache, `Stop` fails if any process is left "
        "whatever the unit's `KillMode`, and at shutdown systemd leaves the units named in `units` to covey.",
    )


class Service(Controller, Previewable):
    """systemd services, and the sockets, mounts and timers that are configured by name."""

    description = "service.yaml"
    options: ServiceOptions
    _define_hint = "a unit is a resource once it is declared or named in `units`, on a host that runs systemd"

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._units: dict[str, Unit] = {}
        self._cached_at = -math.inf
        self._cache_is_stale = False
        """Whether an action has ended since the cache was filled. It is set without waiting for the lock."""
        self._failure: Failed | None = None
        """Why the last `systemctl show` of a read failed, so that the other reads of that poll need not wait."""
        self._listed: set[str] = set()
        """Units that stay resources while they exist, so that a condition sees them stop and recover."""
        self._declared: dict[str, Mapping[str, Any]] = {}
        """The declared values by unit. Those that only `on_change` names have none."""
        self._reported: dict[str, dict[str, bool]] = {}
        """The writable attributes of each declared unit, as last discovered or read."""
        self._failed_after_change: set[str] = set()
        """Units whose restart or reload after a change has failed. The next change restarts them if they are down."""
        self._action_seconds: dict[str, dict[str, float]] = {}
        self._own_unit = cgroups.find_own_unit() if self.options.supervised else ""

    @discovery_deadline
    def _query_deadline(self) -> float:
        """Allow for the queries of a discovery, its drop-in and a read, since each can wait for the others."""
        return 3 * self.options.timeout + REPLY_MARGIN_SECONDS

    def discover(self) -> Iterator[Found]:
        """Yield the selected units and those that were selected before. Raises Unsupported without systemd."""
        if not shutdown_order.RUNTIME_UNIT_DIRECTORY.is_dir():
            hint = "to hide this notice, add `controllers: {service: {enabled: false}}` to the node file"
            raise Unsupported("systemd is not running on this host", hint)
        with suppress(Retry):  # A discovery follows when the declarations arrive. Failover's instance has none.
            declared = {resource.key["Name"]: resource.attributes for resource in self.node.declared("Service")}
            self._declared = {name: declared[name] for name in declared if UNIT_NAME_PATTERN.fullmatch(name)}
        with self._lock:
            systemctl = self._systemctl(self.options.timeout)
            units = systemctl.show(self.options.units or ("*.service",))
            if unloaded := self._listed - units.keys():
                units |= systemctl.show(unloaded)
            names = [name for name, unit in units.items() if self._is_resource(name, unit)]
            # An instance of a template exists whatever its name, and some templates have one for each connection.
            self._listed = {name for name in names if "@" not in name}
            if unknown := self._declared.keys() - units.keys():
                units |= systemctl.show(unknown)
            names += sorted((self._declared.keys() & units.keys()) - set(names))
            for name in self._reported.copy().keys() - self._declared.keys():
                del self._reported[name]
            units = systemctl.add_parts(units)
            self._units = {name: units[name] for name in names}
            members = {part.name: part for name in names for part in with_parts(units, name)}
            triggers = {name for unit in members.values() for name in unit.unit_names("TriggeredBy")}
            self._units |= members | {name: units[name] for name in triggers & units.keys()}
            self._failure, self._cached_at = None, time.monotonic()
            self._action_seconds = deadlines = {name: _action_seconds(with_parts(units, name)) for name in names}
        if self._own_unit:
            supervised = [unit for name in names if name in self.options.units for unit in with_parts(units, name)]
            shutdown_order.order_after(self._systemctl(self.options.timeout), self._own_unit, supervised)
        for name in names:
            state = self._attributes(units, name) if name in self._declared else {}
            found = Found("Service", key={"Name": name}, Description=units[name]["Description"] or None, **state)
            yield found.with_deadlines(read=self._query_deadline(), actions=deadlines[name])

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the unit's current state. Raises Gone if it was removed, unless it is configured by name."""
        name = resource.key["Name"]
        units = self._current_units(name)
        unit = units.get(name)
        is_kept = unit is not None and (name in self._declared or self._is_resource(name, unit))
        if unit is None or (unit["LoadState"] == "not-found" and not is_kept):
            raise Gone(f"systemd unit {name} not found")
        return self._attributes(units, name)

    def preview(self, resource: Resource, proposal: Proposal) -> Preview:
        """Tell a plan about a unit that is not listed. A discovery omits most of the units that are not declared."""
        if not proposal.wants_attributes:
            return Preview()
        try:
            attributes = self.read(resource)
        except Gone:
            return Preview(attributes=None)
        return Preview(attributes=None if attributes.get("LoadState") == "not-found" else attributes)

    def set(self, resource: Resource, values: dict[str, Any]) -> None:
        """Start or stop the unit, and enable or disable it. What is already so is left alone."""
        name = resource.key["Name"]
        systemctl = self._systemctl(CHANGE_SECONDS - REPLY_MARGIN_SECONDS)
        try:
            unit = systemctl.load(name)
            self._refuse_conflicts(name, unit, values)
            if values.get("ShouldRun"):
                changes.keep_running(systemctl, unit)
            elif "ShouldRun" in values and not unit.is_stopped:
                self.stop(resource)
            if "StartAtBoot" in values:
                changes.set_start_at_boot(systemctl, name, values["StartAtBoot"])
        finally:
            self._cache_is_stale = True

    @task
    def watch_declared(self, reporter: Reporter) -> None:
        """Have a declared unit read as soon as it has changed. One that has a job, such as a restart, is left alone."""
        while not cancelled(WATCH_SECONDS):
            names = {name for name, values in self._declared.items() if values}
            with suppress(Failed):  # The next poll reports a failing `systemctl`.
                units = self._systemctl(self.options.timeout).show(names) if names else {}
                for name in names & units.keys():
                    has_changed = self._writable_attributes(name, units[name]) != self._reported.get(name)
                    if has_changed and not units[name]["Job"]:
                        self._cache_is_stale = True
                        reporter.changed("Service", {"Name": name})

    def _writable_attributes(self, name: str, unit: Unit) -> dict[str, bool]:
        """A unit that is starting, stopping or in a restart loop satisfies neither value of `ShouldRun`."""
        should_stop = self._declared.get(name, {}).get("ShouldRun") is False
        runs = not unit.is_stopped if should_stop else unit.is_running(time.monotonic())
        return {"StartAtBoot": unit.starts_at_boot, "ShouldRun": runs}

    def _refuse_conflicts(self, name: str, unit: Unit, values: Mapping[str, Any]) -> None:
        """Raise Failed for a change that would stop covey, or that the declaration of an alias would undo."""
        names = {unit.name, *unit.unit_names("Names")}
        stopped_too = unit.unit_names("ConsistsOf", "RequiredBy", "BoundBy", "Triggers")
        if values.get("ShouldRun") is False and cgroups.find_own_unit() in {*names, *stopped_too}:
            raise Failed(f"stopping {name} would stop covey itself", "use `covey node offline`, or systemctl")
        for alias in sorted(names - {name}):
            for attribute, value in self._declared.get(alias, {}).items():
                if values.get(attribute, value) != value:
                    raise Failed(f"{name} is also declared as {alias}, with another {attribute}", "declare it once")

    def _attributes(self, units: Mapping[str, Unit], name: str) -> dict[str, Any]:
        unit, members = units[name], with_parts(units, name)
        writable = self._writable_attributes(name, unit)
        if name in self._declared:
            self._reported[name] = writable
        paths = [path for member in members if (path := cgroups.cgroup_path(member))]
        populated = [cgroups.is_populated(member) for member in members]
        return unit.attributes(time.time() - time.monotonic()) | {
            **writable,
            "ControlGroups": paths if cgroups.find_v2_mount() else [],
            "Populated": any(populated) or (None if None in populated else False),
            "Aliases": sorted({unit.name, *unit.unit_names("Names")} - {name}),
            "Umbrella": _grouped_services(unit),
            "StartedBy": find_starters(units, members),
            "BusActivation": bus_activation.find_file(unit),
            "Daemons": [member.name for member in members if member.is_daemon],
            "Where": unit["Where"] or None,
        }

    @action("Service", "Start")
    def start(self, resource: Resource) -> None:
        """Start the unit. If the action is cancelled or times out, so is the start."""
        with self._acting("Start", resource) as (systemctl, name):
            try:
                systemctl.run("start", "--", name)
            except (Cancelled, Failed) as error:
                if isinstance(error, Cancelled) or error.details.get("timed_out"):
                    self._abort_start(name)
                raise

    @action("Service", "Stop")
    def stop(self, resource: Resource) -> None:
        """Stop the unit and the services that it consists of, and verify that they have stopped."""
        with self._acting("Stop", resource) as (systemctl, name):
            if name in self._declared:  # The action may come from `on_change`.
                _refuse_ending_covey(systemctl, name, "stopping")
            self._failed_after_change.discard(name)
            systemctl.run("stop", "--no-block", "--", name)
            if not name.endswith(".service"):
                self._stop_triggered(systemctl, name)
            members = self._wait_for_stop_jobs(name)
        for unit in members:
            if unit["ActiveState"] not in ("inactive", "failed"):
                hint = f"{unit['Where']} may be busy" if unit["Where"] else "something has started it again"
                raise Failed(f"{unit.name} is {unit['ActiveState']} after its stop", hint)
        # With any other KillMode, processes are meant to survive, like the sessions of an SSH server.
        checked = [
            unit for unit in members if self.options.supervised or unit["KillMode"] in ("control-group", "mixed")
        ]
        give_up_at = time.monotonic() + EXIT_GRACE_SECONDS
        while populated := [unit for unit in checked if cgroups.is_populated(unit)]:
            if time.monotonic() >= give_up_at:
                unit = populated[0]
                raise Failed(
                    f"{unit.name} is {unit['ActiveState']}, but processes are left in its control group",
                    f"see `systemctl status {unit.name}`, and check the unit's KillMode and SendSIGKILL",
                )
            time.sleep(STOP_POLL_SECONDS[0])

    @action("Service", "Restart")
    def restart(self, resource: Resource, *, UnlessStopped: bool = False) -> None:
        """Stop and start the unit."""
        self._restart_or_reload("Restart", resource, UnlessStopped)

    @action("Service", "Reload")
    def reload(self, resource: Resource, *, UnlessStopped: bool = False) -> None:
        """Reload the unit's configuration."""
        self._restart_or_reload("Reload", resource, UnlessStopped)

    def _restart_or_reload(self, action_name: str, resource: Resource, follows_change: bool) -> None:
        """After a change, a stopped unit is left alone and any other must keep running. A restart repairs a failure."""
        verb = action_name.lower()
        with self._acting(action_name, resource) as (systemctl, name):
            if not follows_change:
                if verb == "restart" and name in self._declared:  # `on_change` may have set UnlessStopped to false.
                    _refuse_ending_covey(systemctl, name, "restarting")
                systemctl.run(verb, "--", name)
                return
            unit = systemctl.show_one(name)
            if unit["LoadState"] == "not-found":
                raise ResourceNotFound(f"the unit {name} does not exist")
            if name in self._failed_after_change and not unit.is_running(time.monotonic()):
                verb = "restart"
            elif unit["ActiveState"] == "inactive" or (verb == "reload" and unit.is_stopped):
                return
            if verb == "restart":
                _refuse_ending_covey(systemctl, name, "restarting")
            self._failed_after_change.add(name)
            changes.run_and_settle(systemctl, unit, verb)
            self._failed_after_change.discard(name)

    def _is_resource(self, name: str, unit: Unit) -> bool:
        """Decide for one name of a unit. A configured alias takes the place of the primary name."""
        if name in self.options.units:
            return True
        if name != unit.name or not name.endswith(".service"):
            return False
        if any(alias in self.options.units for alias in unit.unit_names("Names")):
            return False
        if unit["ActiveState"] != "inactive":
            return True
        if unit["LoadState"] == "not-found":
            return False
        return bool(self.options.units) or unit["UnitFileState"] in ENABLED_STATES or name in self._listed

    def _current_units(self, name: str) -> dict[str, Unit]:
        """Return the state of all known units, refreshing the cache unless it can answer for `name`."""
        with self._lock:
            expired = self._cache_is_stale or time.monotonic() - self._cached_at >= CACHE_SECONDS
            if expired or self.options.supervised or not (self._failure or name in self._units):
                self._cache_is_stale = False
                systemctl = self._systemctl(self.options.timeout)
                try:
                    # Units are requested by name, because systemd unloads an inactive unit until it is named again.
                    self._units, self._failure = systemctl.add_parts(systemctl.show({*self._units, name})), None
                except Failed as error:
                    self._failure = error
                self._cached_at = time.monotonic()
            if self._failure is not None:
                raise Failed(self._failure.message, self._failure.hint)
            return self._units

    @contextmanager
    def _acting(self, action_name: str, resource: Resource) -> Iterator[tuple[Systemctl, str]]:
        """Yield a `Systemctl` that is limited to the action's deadline, and the unit's name."""
        name = resource.key["Name"]
        systemctl = self._systemctl(self._time_limit(action_name, name))
        try:
            if action_name != "Stop" and not self.options.supervised:  # A takeover must not wait for a reload.
                systemctl.load(name)
            yield systemctl, name
        finally:
            self._cache_is_stale = True

    def _time_limit(self, action_name: str, name: str) -> float:
        return self._action_seconds.get(name, MIN_ACTION_SECONDS)[action_name] - REPLY_MARGIN_SECONDS

    def _abort_start(self, name: str) -> None:
        """Replace a start in progress with a stop. Killing `systemctl` would leave the start job to finish later."""
        systemctl = self._systemctl(self.options.timeout)
        if any(unit["Job"] or unit["ActiveState"] == "activating" for unit in systemctl.show([name]).values()):
            systemctl.run("stop", "--no-block", "--", name)

    def _stop_triggered(self, systemctl: Systemctl, name: str) -> None:
        """systemd would leave the services of a socket or a timer running."""
        parts = with_parts(systemctl.add_parts(systemctl.show([name])), name)[1:]
        if running := [part.name for part in parts if not part.is_stopped]:
            systemctl.run("stop", "--no-block", "--", *running)

    def _wait_for_stop_jobs(self, name: str) -> list[Unit]:
        """Wait until a unit and its parts have finished stopping, and return them.

        This polls, because `systemctl stop` does not wait for the parts, and could wait forever for covey's own unit.
        """
        started_at, limit = time.monotonic(), self._time_limit("Stop", name)
        names = {name, self._own_unit} - {""}
        while True:
            systemctl = self._systemctl(self.options.timeout)
            units = systemctl.add_parts(systemctl.show(names))
            names |= units.keys()
            members = with_parts(units, name)
            stopping = [unit.name for unit in members if unit.is_stopping]
            if not stopping:
                return members
            if self._own_unit and units[self._own_unit]["Job"]:
                shutdown_order.release_stop_jobs(systemctl, members)
            elapsed = time.monotonic() - started_at
            if elapsed >= limit:
                raise Failed(f"{stopping[0]} is still stopping after {limit:g} s", timed_out=True)
            if cancelled(min(max(elapsed / 10, STOP_POLL_SECONDS[0]), STOP_POLL_SECONDS[1])):
                raise Cancelled(f"the wait for {stopping[0]} was cancelled", "systemd continues to stop it")

    def _systemctl(self, timeout: float) -> Systemctl:
        from covey.controllers.commands import subprocesses

        return Systemctl(subprocesses.environment(self.node), self.options.max_output, timeout)


def _refuse_ending_covey(systemctl: Systemctl, name: str, doing: str) -> None:
    """Raise Failed if stopping or restarting a unit would end covey, directly or through units that depend on it.

    covey would never learn the result of such an action of `on_change`, and would run it again at each start.
    """
    own_unit = cgroups.find_own_unit()
    seen: set[str] = set()
    affected = {name}
    while own_unit and affected:
        seen |= affected
        units = systemctl.show(affected).values()
        if any(unit.name == own_unit for unit in units):
            raise Failed(f"{doing} {name} would end covey itself", "use `covey node restart`, or systemctl")
        affected = {each for unit in units for each in unit.unit_names("ConsistsOf", "RequiredBy", "BoundBy")} - seen


def _action_seconds(members: Sequence[Unit]) -> dict[str, float]:
    """Return the deadline of each action for a unit and its parts, which may start and stop one after another."""
    start = sum(unit.max_start_seconds for unit in members if not unit.runs_nothing)
    stop = sum(unit.max_stop_seconds for unit in members)
    needed = {"Start": start, "Stop": stop, "Restart": stop + start, "Reload": start}
    return {
        name: min(max(seconds + JOB_QUEUE_SECONDS, MIN_ACTION_SECONDS[name]), MAX_DEADLINE_SECONDS)
        for name, seconds in needed.items()
    }


def _grouped_services(unit: Unit) -> list[str]:
    """Return the services that a unit groups if it runs nothing itself.

    systemd does not know an instance that is neither running nor wanted, such as a PostgreSQL cluster that is started
    manually. The template that declares itself part of the unit then stands for its instances.
    """
    if not unit.runs_nothing:
        return []
    if services := unit.service_names("ConsistsOf", "Wants", "Requires"):
        return services
    template = unit.name.removesuffix(".service") + "@.service"
    try:
        text = (Path(unit["FragmentPath"]).parent / template).read_text(errors="replace")
    except OSError:
        return []
    return [template] if unit.name in " ".join(re.findall(r"^PartOf\s*=(.*)", text, re.MULTILINE)).split() else []
