"""Decides when plugin components are loaded, started and stopped. Pure: no I/O.

Callers report what happened, then call `advance` for the effects. A plugin passes through *new*, *inspecting* (its
declaration is read) and *idle*, and then repeats *starting*, *running*, *stopping* and *idle*.

Invariants: 1. A component starts only while the node has joined, and only when the needs of one of its functions are
ready. 2. A component is stopped when another that it needs fails or stops, and before that one is asked to stop. 3. A
failure is retried with back-off, without limit, and never affects the node's state. 4. When the node leaves, the queue
stops after every component that it does not need.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

import msgspec
from covey.bus.backoff import backoff
from covey.components.dcm.plugins.declaration import (
    YIELDING_SECTIONS,
    Declaration,
    Inspection,
    unmet_dependencies,
    without_yielded_sections,
)
from covey.components.dcm.settings import CRASH_WINDOW_SECONDS, PLUGIN_BACKOFF_SECONDS
from covey.components.interfaces.queue import SERVICE as QUEUE_SERVICE
from covey.plugins.hookspecs import Component

Phase = Literal["new", "inspecting", "idle", "starting", "running", "stopping"]
State = Literal["found", "running", "blocked", "failed", "incompatible"]

DEFAULT_NEED = "registry.writes"
"""The function that a component waits for if it offers none."""

KEPT_THROUGH_REJOIN = ("failover", "covey-apps")
"""Failover's leases run down during a rejoin, so there is no time for a new process of it, nor for apps to stop."""

START_TIMEOUT_SECONDS = 30.0
"""Seconds to report needed functions ready, for a component that declares no `start_timeout`."""

READY_GRACE_SECONDS = 5.0
"""Seconds after which such a component counts as running, if no other needs the functions that it has not reported."""


class PluginSettings(msgspec.Struct, frozen=True):
    """The operator's settings. `disabled_reason` is "" if the plugin may run. `listed`: the node file names it."""

    disabled_reason: str = ""
    listed: bool = False


class Inspect(msgspec.Struct, frozen=True):
    """Read a plugin's declaration and validate its options; report `inspected`."""

    plugin: str


class Start(msgspec.Struct, frozen=True):
    """Start a component; report `started`, `ready` and `exited`."""

    name: str


class Stop(msgspec.Struct, frozen=True):
    """Stop a component; report `stopped`. With `keep`, its process may stay for the next cluster."""

    name: str
    deadline: float
    keep: bool = False


class Failure(msgspec.Struct, frozen=True):
    """Record that a component crashed or did not become ready."""

    name: str
    status: int
    reason: str


Effect = Inspect | Start | Stop | Failure


@dataclass
class HostedPlugin:
    """One plugin. `outdated` means that it must be stopped and inspected again."""

    settings: PluginSettings
    phase: Phase = "new"
    inspection: Inspection = field(default_factory=Inspection)
    outdated: bool = False
    removed: bool = False
    woken: bool = False  # whether an `on_demand` component has been needed
    must_stop: bool = False  # set from the decision to stop it, which may wait for dependants, until it has stopped
    process_kept: bool = False  # whether its process was kept through a move or a rejoin
    ready: set[str] = field(default_factory=set)
    start_order: int = 0  # rises with each start on this node
    failure: str = ""
    detail: str = ""
    failures: int = 0
    retry_at: float | None = None
    main_called: bool = False  # whether its `main` was called
    expected_since: float | None = None  # when it last stopped waiting for other components
    ready_by: float | None = None  # when it fails, or counts as running, unless it has reported its functions ready
    running_since: float | None = None

    @property
    def declared(self) -> Declaration:
        assert self.inspection.declaration is not None
        return self.inspection.declaration

    @property
    def unreported(self) -> list[str]:
        required = [each for each in self.declared.offers if YIELDING_SECTIONS.get(each) != self.declared.name]
        return [function for function in required if function not in self.ready]

    @property
    def active(self) -> bool:
        return self.phase in ("starting", "running", "stopping")

    @property
    def enabled(self) -> bool:
        declaration = self.inspection.declaration
        unlisted = declaration is not None and declaration.opt_in and not self.settings.listed
        return not (self.removed or self.settings.disabled_reason or unlisted or self.dormant)

    @property
    def dormant(self) -> bool:
        """Whether it is valid, and only waits to be needed."""
        declaration = self.inspection.declaration
        if declaration is None or not declaration.on_demand or declaration.opt_in or self.inspection.problem:
            return False
        return not (self.woken or self.settings.listed or self.settings.disabled_reason or self.removed)


class HostMachine:
    """The plugin components of one node, by plugin name."""

    def __init__(self, core: Sequence[Component], min_start_timeout: float = 0.0) -> None:
        self._min_start_timeout = min_start_timeout
        self.plugins: dict[str, HostedPlugin] = {}
        self._core = core
        self._joined = False
        self._moving = False
        self._rejoining = False
        # The functions of the core components that are ready now. Those of plugins are in `functions`.
        self._core_functions: frozenset[str] = frozenset()
        # By plugin: why it cannot run (a name collision, a missing provider or a cycle), as of the last `advance`.
        self._unmet: dict[str, str] = {}
        # Counts all starts. It gives each component its `start_order`, from which the order of stopping follows.
        self._starts = 0
        # Inputs return no effects, so their failures wait here for the next `advance`.
        self._failures: list[Effect] = []

    # --- inputs -----------------------------------------------------------------------------------------------

    def configure(self, installed: Mapping[str, PluginSettings]) -> None:
        """Set the installed plugins and their settings."""
        for plugin in self.plugins.keys() - installed.keys():
            self.plugins[plugin].removed = True
        for plugin, settings in installed.items():
            hosted = self.plugins.setdefault(plugin, HostedPlugin(settings))
            if (hosted.settings, hosted.removed) != (settings, False):
                hosted.settings, hosted.removed = settings, False
                self.restart(plugin)

    def restart(self, plugin: str) -> None:
        """Load a plugin again and start it without back-off."""
        self.plugins[plugin].outdated = True

    def wake(self, plugin: str) -> None:
        """Note that an `on_demand` component is needed, which lasts until the daemon stops."""
        self.plugins[plugin].woken = True

    def set_node_state(
        self, *, joined: bool, functions: Iterable[str], moving: bool = False, rejoining: bool = False
    ) -> None:
        """Set whether the node is in a cluster, and which core functions are ready."""
        self._joined, self._core_functions, self._moving = joined, frozenset(functions), moving
        self._rejoining = rejoining

    def inspected(self, now: float, plugin: str, inspection: Inspection) -> None:
        """Handle the result of `Inspect`."""
        hosted = self.plugins[plugin]
        # After a failed load the previous declaration is kept, because it still tells whether the plugin is enabled and
        # which functions the others are missing.
        declaration = inspection.declaration or (hosted.inspection.declaration if inspection.problem else None)
        hosted.phase, hosted.inspection = "idle", msgspec.structs.replace(inspection, declaration=declaration)
        # An incompatible plugin stays so until another version is installed, so a retry would not help.
        if inspection.problem and not inspection.incompatible:
            self._schedule_retry(now, hosted)

    def started(self, now: float, name: str) -> None:
        """Note that a component's `main` was called."""
        self.ready(now, name, ())

    def ready(self, now: float, name: str, functions: Iterable[str]) -> None:
        """Note that a component offers these functions."""
        hosted = self.active(name)
        if hosted is not None and hosted.phase != "stopping":
            hosted.main_called = True
            hosted.ready.update(functions)
            if hosted.phase == "starting" and not hosted.unreported:
                self._mark_running(now, hosted)

    def exited(self, now: float, name: str, status: int, reason: str, detail: str = "") -> None:
        """Note that a component ended without being asked to."""
        hosted = self.active(name)
        if hosted is not None and hosted.phase != "stopping":
            self._fail(now, hosted, status, reason, detail)
            self._stop_dependants(hosted)
            self._mark_stopped(hosted)

    def stopped(self, name: str) -> None:
        """Handle the result of `Stop`."""
        hosted = self.active(name)
        if hosted is not None:
            self._mark_stopped(hosted)

    # --- queries ----------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When to call `advance` again."""
        times = [hosted.retry_at if hosted.phase == "idle" else hosted.ready_by for hosted in self.plugins.values()]
        return min((time for time in times if time is not None), default=None)

    @property
    def functions(self) -> set[str]:
        """The functions that plugin components have ready."""
        return {function for hosted in self.plugins.values() for function in hosted.ready}

    def active(self, name: str) -> HostedPlugin | None:
        """Return the plugin whose component has this name and a process."""
        return next(
            (hosted for hosted in self.plugins.values() if hosted.active and hosted.declared.name == name), None
        )

    def admitted(self) -> list[Declaration]:
        """Return the enabled components whose dependencies are valid."""
        return [declaration for plugin, declaration in self._usable().items() if plugin not in self._unmet]

    def is_busy(self, plugin: str) -> bool:
        """Return whether a plugin is between states, as opposed to running, failed, off or waiting."""
        hosted = self.plugins.get(plugin)
        return hosted is not None and (hosted.must_stop or hosted.phase in ("inspecting", "starting", "stopping"))

    def status(self, plugin: str) -> tuple[State, str]:
        """Return a plugin's state and the reason for it."""
        hosted = self.plugins[plugin]
        if hosted.settings.disabled_reason:
            return "blocked", hosted.settings.disabled_reason
        if hosted.phase == "running":
            return "running", f"it has not reported {_quoted(hosted.unreported)} ready" if hosted.unreported else ""
        if hosted.dormant:
            return "found", "nothing to do: it starts on demand"
        if not hosted.enabled:
            return "found", "not enabled: this node's YAML does not list it under `components`"
        if hosted.inspection.problem:
            return "incompatible" if hosted.inspection.incompatible else "failed", hosted.inspection.problem
        # A plugin that only wraps the hook has no component to start, so it is running once it has loaded.
        if hosted.phase == "idle" and hosted.inspection.declaration is None:
            return "running", ""
        # A plugin that is still being inspected may turn out to offer what is missing.
        if plugin in self._unmet and not any(other.phase == "inspecting" for other in self.plugins.values()):
            return "failed", self._unmet[plugin]
        if hosted.failure:
            return "failed", hosted.failure
        if not self._joined:
            return "found", "not started: the node is not online"
        if broken := self._failed_dependency(hosted, set()):
            return "failed", broken
        waiting = sorted(self._missing_functions(hosted)) if hosted.inspection.declaration else []
        return "found", f"waiting for {', '.join(waiting)}" if waiting else "starting"

    def _failed_dependency(self, hosted: HostedPlugin, seen: set[str]) -> str:
        """Name a needed function that is not ready because a component failed, directly or indirectly."""
        for function in sorted(self._missing_functions(hosted) - seen if hosted.inspection.declaration else ()):
            seen.add(function)
            for plugin, declared in self._usable().items():
                other = self.plugins[plugin]
                if function in declared.offers and (other.failure or self._failed_dependency(other, seen)):
                    return f"it needs {function!r} from {declared.name}, which failed"
        return ""

    # --- decisions --------------------------------------------------------------------------------------------

    def advance(self, now: float, waiting: Iterable[str] = ()) -> list[Effect]:
        """Return the effects that are due. `waiting` names the components that are blocked in `need`."""
        effects: list[Effect] = []
        for plugin, hosted in list(self.plugins.items()):
            effects += self._maybe_inspect(now, plugin, hosted)
        usable = self._usable()
        others = [
            hosted.declared
            for key, hosted in self.plugins.items()
            if key not in usable and hosted.inspection.declaration
        ]
        self._unmet = unmet_dependencies(self._core, usable, others)
        for plugin, hosted in self.plugins.items():
            if hosted.phase in ("starting", "running"):
                self._check_progress(now, hosted, hosted.declared.name in waiting)
            if hosted.active and (hosted.outdated or not self._may_run(plugin)):
                hosted.must_stop = True
            if hosted.must_stop:
                self._stop_dependants(hosted)
        for plugin, hosted in self.plugins.items():
            if hosted.must_stop and hosted.phase != "stopping":
                effects += self._maybe_stop(hosted)
            elif (
                hosted.phase == "idle" and hosted.retry_at is None and self._may_run(plugin) and self._can_start(hosted)
            ):
                self._starts += 1
                hosted.phase, hosted.start_order, hosted.process_kept = "starting", self._starts, False
                self._check_progress(now, hosted, False)
                effects.append(Start(hosted.declared.name))
        failures, self._failures = self._failures, []
        return [*failures, *effects]

    def _maybe_inspect(self, now: float, plugin: str, hosted: HostedPlugin) -> list[Effect]:
        """For a plugin that is not running: apply a removal or restart, end its back-off, and inspect it if due."""
        if hosted.phase not in ("new", "idle"):
            return []
        # The idle process that a move left behind holds the old code, so it must end first.
        if hosted.process_kept and (hosted.removed or hosted.outdated):
            hosted.phase, hosted.process_kept = "stopping", False
            return [Stop(hosted.declared.name, hosted.declared.stop_timeout)]
        if hosted.removed:
            del self.plugins[plugin]
            return []
        if hosted.outdated:
            # A new record drops the failures and the back-off, so that a corrected plugin starts at once.
            inspection = Inspection(hosted.inspection.declaration)
            hosted = self.plugins[plugin] = HostedPlugin(hosted.settings, inspection=inspection, woken=hosted.woken)
        due = hosted.retry_at is not None and hosted.retry_at <= now
        if due:
            hosted.retry_at = None
        # A disabled plugin's code must not run at all. A retry loads a plugin again only if loading was what failed:
        # after a crash, `advance` just starts it.
        if hosted.settings.disabled_reason or not (
            hosted.phase == "new" or (due and hosted.inspection.problem and hosted.enabled)
        ):
            return []
        hosted.phase = "inspecting"
        return [Inspect(plugin)]

    def _usable(self) -> dict[str, Declaration]:
        """Return the loaded and enabled components. Those with a process come first, so that none is displaced."""
        usable = {
            plugin: hosted.declared
            for plugin, hosted in sorted(self.plugins.items(), key=lambda item: not item[1].active)
            if hosted.enabled and hosted.inspection.declaration and not hosted.inspection.problem
        }
        return without_yielded_sections(usable)

    def _may_run(self, plugin: str) -> bool:
        return self._joined and plugin in self._usable() and plugin not in self._unmet

    def _missing_functions(self, hosted: HostedPlugin) -> set[str]:
        return (
            (hosted.declared.needs if hosted.declared.offers else {DEFAULT_NEED})
            - self._core_functions
            - self.functions
        )

    def _can_start(self, hosted: HostedPlugin) -> bool:
        """Return whether the needs of at least one of its functions are ready.

        Waiting for all needs would block two components that each need a function of the other. Functions of a
        component that is about to stop do not count, and a process with the same name must have ended.
        """
        stable = self._core_functions | {
            function for other in self.plugins.values() if not other.must_stop for function in other.ready
        }
        return self.active(hosted.declared.name) is None and any(
            stable.issuperset(needs) for needs in hosted.declared.offers.values() or [(DEFAULT_NEED,)]
        )

    def _check_progress(self, now: float, hosted: HostedPlugin, waiting: bool) -> None:
        """Fail a component that takes too long to start. The time restarts after it has waited for others."""
        limit = self._start_limit(hosted)
        if (
            hosted.must_stop
            or waiting
            or self._missing_functions(hosted)
            or (limit is None and hosted.phase == "running")
        ):
            hosted.expected_since = hosted.ready_by = None
            return
        if hosted.expected_since is None:
            hosted.expected_since = now
        hosted.ready_by = hosted.expected_since + (limit or READY_GRACE_SECONDS)
        if hosted.ready_by > now:
            return
        if limit is None:
            self._mark_running(now, hosted)
        else:
            expected = f"report {_quoted(hosted.unreported)} ready" if hosted.unreported else "start"
            self._fail(now, hosted, 0, f"it did not {expected} within {limit:g} s", "")
            hosted.must_stop, hosted.ready_by = True, None

    def _start_limit(self, hosted: HostedPlugin) -> float | None:
        """Return the time that a component has to become ready, or None if it is ready or need not be.

        Without a `start_timeout`, an unreported function is a failure only if another component needs it.
        """
        if hosted.main_called and not hosted.unreported:
            return None
        needed = any(other.needs.intersection(hosted.unreported) for other in self.admitted())
        limit = hosted.declared.start_timeout or (START_TIMEOUT_SECONDS if needed or not hosted.main_called else None)
        return limit and max(limit, self._min_start_timeout)

    def _mark_running(self, now: float, hosted: HostedPlugin) -> None:
        hosted.phase, hosted.running_since, hosted.expected_since, hosted.ready_by = "running", now, None, None
        hosted.failure = hosted.detail = ""

    def _dependants(self, hosted: HostedPlugin) -> list[HostedPlugin]:
        return [other for other in self.plugins.values() if other.active and other.declared.needs & hosted.ready]

    def _depends_on(self, hosted: HostedPlugin, provider: HostedPlugin) -> bool:
        """Return whether a component needs a function of `provider`, directly or through other components."""
        reached = [provider]
        for component in reached:
            reached += [other for other in self._dependants(component) if not any(other is each for each in reached)]
        return any(hosted is each for each in reached)

    def _stop_dependants(self, hosted: HostedPlugin) -> None:
        for other in self._dependants(hosted):
            if not other.must_stop:
                other.must_stop = True
                self._stop_dependants(other)

    def _maybe_stop(self, hosted: HostedPlugin) -> list[Effect]:
        """Stop a component, unless it must wait for a dependant. `advance` tries again after each change.

        Dependants stop first. Of components that need each other, directly or not, the one that started last stops
        first, so that they never wait for each other.
        """
        for other in self._dependants(hosted):
            if other.start_order > hosted.start_order or not self._depends_on(hosted, other):
                return []
        if hosted.declared.name == QUEUE_SERVICE and self._must_outlast_others(hosted):
            return []
        may_stay = self._moving or (self._rejoining and hosted.declared.name in KEPT_THROUGH_REJOIN)
        # Only a healthy process with current code, which will run again, is worth keeping for the next join.
        hosted.process_kept = may_stay and hosted.phase == "running" and hosted.enabled and not hosted.outdated
        hosted.phase, hosted.ready_by = "stopping", None
        return [Stop(hosted.declared.name, hosted.declared.stop_timeout, hosted.process_kept)]

    def _must_outlast_others(self, queue: HostedPlugin) -> bool:
        """Return whether the queue must keep running, because the node is leaving and others are still stopping.

        A failover service may need jobs while it stops, and a primary without a successor still serves all queues.
        """
        if self._joined or self._rejoining:
            return False
        return any(other.active and not self._depends_on(queue, other) for other in self.plugins.values())

    def _mark_stopped(self, hosted: HostedPlugin) -> None:
        hosted.phase, hosted.must_stop, hosted.ready_by, hosted.running_since = "idle", False, None, None
        hosted.main_called, hosted.expected_since = False, None
        hosted.ready.clear()

    def _fail(self, now: float, hosted: HostedPlugin, status: int, reason: str, detail: str) -> None:
        # After a long healthy run, the back-off starts again from its first delay.
        if hosted.running_since is not None and now - hosted.running_since >= CRASH_WINDOW_SECONDS:
            hosted.failures = 0
        hosted.failure, hosted.detail = reason, detail
        self._schedule_retry(now, hosted)
        self._failures.append(Failure(hosted.declared.name, status, reason))

    def _schedule_retry(self, now: float, hosted: HostedPlugin) -> None:
        hosted.retry_at = now + backoff(*PLUGIN_BACKOFF_SECONDS, hosted.failures)
        hosted.failures += 1


def _quoted(functions: Iterable[str]) -> str:
    return ", ".join(map(repr, functions))
