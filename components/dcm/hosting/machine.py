"""Decides when plugin components are loaded, started and stopped. Pure: no I/O.

Callers report what happened, then call `advance` for the effects. A plugin passes through *new*, *inspecting* (its
declaration is read) and *idle*, and then repeats *starting*, *running*, *stopping* and *idle*.

Invariants: 1. A component starts only while the node has joined, and only when the needs of one of its functions are
ready. 2. A component is stopped when another that it needs fails or stops, and before that one is asked to stop. 3. A
failure is retried with back-off, without limit, and never affects the node's state.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

import msgspec

from ....bus.backoff import backoff
from ....plugins.hookspecs import Component
from ..settings import CRASH_WINDOW, PLUGIN_BACK_OFF
from .declaration import Declaration, Inspection, unmet

Phase = Literal["new", "inspecting", "idle", "starting", "running", "stopping"]
State = Literal["found", "running", "blocked", "failed", "incompatible"]

DEFAULT_NEED = "registry.writes"
"""The function that a component waits for if it offers none."""

START_TIMEOUT = 30.0
"""Seconds to report needed functions ready, for a component that declares no `start_timeout`."""

READY_GRACE = 5.0
"""Seconds after which such a component counts as running, if no other needs the functions that it has not reported."""


class Wanted(msgspec.Struct, frozen=True):
    """The operator's settings. `off` is why the plugin must not run, and `listed` whether the node file names it."""

    off: str = ""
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
class Hosted:
    """One plugin. `outdated` means that it must be stopped and inspected again."""

    wanted: Wanted
    phase: Phase = "new"
    inspection: Inspection = field(default_factory=Inspection)
    outdated: bool = False
    removed: bool = False
    woken: bool = False
    must_stop: bool = False
    resting: bool = False  # its process was kept through a move
    ready: set[str] = field(default_factory=set)
    serial: int = 0  # rises with each start on this node
    failure: str = ""
    detail: str = ""
    failures: int = 0
    retry_at: float | None = None
    called: bool = False  # its `main` was called
    expected_since: float | None = None  # since when nothing has kept it from becoming ready
    ready_by: float | None = None
    running_since: float | None = None

    @property
    def declared(self) -> Declaration:
        assert self.inspection.declaration is not None
        return self.inspection.declaration

    @property
    def unreported(self) -> list[str]:
        return [function for function in self.declared.offers if function not in self.ready]

    @property
    def active(self) -> bool:
        return self.phase in ("starting", "running", "stopping")

    @property
    def enabled(self) -> bool:
        declaration = self.inspection.declaration
        unlisted = declaration is not None and declaration.opt_in and not self.wanted.listed
        return not (self.removed or self.wanted.off or unlisted or self.dormant)

    @property
    def dormant(self) -> bool:
        """Whether it is in order, and only waits to be needed."""
        declaration = self.inspection.declaration
        if declaration is None or not declaration.on_demand or declaration.opt_in or self.inspection.problem:
            return False
        return not (self.woken or self.wanted.listed or self.wanted.off or self.removed)


class HostMachine:
    """The plugin components of one node, by plugin name."""

    def __init__(self, core: Sequence[Component]) -> None:
        self.plugins: dict[str, Hosted] = {}
        self._core = core
        self._joined = False
        self._moving = False
        self._open: frozenset[str] = frozenset()
        self._unmet: dict[str, str] = {}
        self._starts = 0
        self._failures: list[Effect] = []

    # --- inputs -----------------------------------------------------------------------------------------------

    def configure(self, wanted: Mapping[str, Wanted]) -> None:
        """Set the installed plugins and their settings."""
        for plugin in self.plugins.keys() - wanted.keys():
            self.plugins[plugin].removed = True
        for plugin, settings in wanted.items():
            one = self.plugins.setdefault(plugin, Hosted(settings))
            if (one.wanted, one.removed) != (settings, False):
                one.wanted, one.removed = settings, False
                self.restart(plugin)

    def restart(self, plugin: str) -> None:
        """Load a plugin again and start it without back-off."""
        self.plugins[plugin].outdated = True

    def wake(self, plugin: str) -> None:
        """Note that an `on_demand` component is needed, which lasts until the daemon stops."""
        self.plugins[plugin].woken = True

    def node(self, *, joined: bool, functions: Iterable[str], moving: bool = False) -> None:
        """Set whether the node is in a cluster, and which core functions are ready."""
        self._joined, self._open, self._moving = joined, frozenset(functions), moving

    def inspected(self, now: float, plugin: str, inspection: Inspection) -> None:
        """Take the result of `Inspect`."""
        one = self.plugins[plugin]
        declaration = inspection.declaration or (one.inspection.declaration if inspection.problem else None)
        one.phase, one.inspection = "idle", msgspec.structs.replace(inspection, declaration=declaration)
        if inspection.problem and not inspection.incompatible:
            self._back_off(now, one)

    def started(self, now: float, name: str) -> None:
        """Note that a component's `main` was called."""
        self.ready(now, name, ())

    def ready(self, now: float, name: str, functions: Iterable[str]) -> None:
        """Note that a component offers these functions."""
        one = self.active(name)
        if one is not None and one.phase != "stopping":
            one.called = True
            one.ready.update(functions)
            if one.phase == "starting" and not one.unreported:
                self._now_running(now, one)

    def exited(self, now: float, name: str, status: int, reason: str, detail: str = "") -> None:
        """Note that a component ended without being asked to."""
        one = self.active(name)
        if one is not None and one.phase != "stopping":
            self._fail(now, one, status, reason, detail)
            self._stop_dependants(one)
            self._ended(one)

    def stopped(self, name: str) -> None:
        """Take the result of `Stop`."""
        one = self.active(name)
        if one is not None:
            self._ended(one)

    # --- queries ----------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When to call `advance` again."""
        times = [one.retry_at if one.phase == "idle" else one.ready_by for one in self.plugins.values()]
        return min((at for at in times if at is not None), default=None)

    @property
    def functions(self) -> set[str]:
        """The functions that plugin components have ready."""
        return {function for one in self.plugins.values() for function in one.ready}

    def active(self, name: str) -> Hosted | None:
        """Return the plugin whose component has this name and a process."""
        return next((one for one in self.plugins.values() if one.active and one.declared.name == name), None)

    def admitted(self) -> list[Declaration]:
        """Return the enabled components whose dependencies are valid."""
        return [one for plugin, one in self._usable().items() if plugin not in self._unmet]

    def busy(self, plugin: str) -> bool:
        """Return whether a plugin is between states, as opposed to running, failed, off or waiting."""
        one = self.plugins.get(plugin)
        return one is not None and (one.must_stop or one.phase in ("inspecting", "starting", "stopping"))

    def status(self, plugin: str) -> tuple[State, str]:
        """Return a plugin's state and the reason for it."""
        one = self.plugins[plugin]
        if one.wanted.off:
            return "blocked", one.wanted.off
        if one.phase == "running":
            return "running", f"it has not reported {_quoted(one.unreported)} ready" if one.unreported else ""
        if one.dormant:
            return "found", "nothing to do: it starts on demand"
        if not one.enabled:
            return "found", "not enabled: this node's YAML does not list it under `components`"
        if one.inspection.problem:
            return "incompatible" if one.inspection.incompatible else "failed", one.inspection.problem
        if one.phase == "idle" and one.inspection.declaration is None:
            return "running", ""
        if plugin in self._unmet and not any(other.phase == "inspecting" for other in self.plugins.values()):
            return "failed", self._unmet[plugin]
        if one.failure:
            return "failed", one.failure
        if not self._joined:
            return "found", "not started: the node is not online"
        if broken := self._broken_need(one, set()):
            return "failed", broken
        waiting = sorted(self._lacks(one)) if one.inspection.declaration else []
        return "found", f"waiting for {', '.join(waiting)}" if waiting else "starting"

    def _broken_need(self, one: Hosted, seen: set[str]) -> str:
        """Name a needed function that is not ready because a component failed, directly or further down."""
        for function in sorted(self._lacks(one) - seen if one.inspection.declaration else ()):
            seen.add(function)
            for plugin, declared in self._usable().items():
                other = self.plugins[plugin]
                if function in declared.offers and (other.failure or self._broken_need(other, seen)):
                    return f"it needs {function!r} from {declared.name}, which failed"
        return ""

    # --- decisions --------------------------------------------------------------------------------------------

    def advance(self, now: float, waiting: Iterable[str] = ()) -> list[Effect]:
        """Return the effects that are due. `waiting` names the components that are blocked in `need`."""
        effects: list[Effect] = []
        for plugin, one in list(self.plugins.items()):
            effects += self._load(now, plugin, one)
        usable = self._usable()
        others = [one.declared for key, one in self.plugins.items() if key not in usable and one.inspection.declaration]
        self._unmet = unmet(self._core, usable, others)
        for plugin, one in self.plugins.items():
            if one.phase in ("starting", "running"):
                self._check_progress(now, one, one.declared.name in waiting)
            if one.active and (one.outdated or not self._may_run(plugin)):
                one.must_stop = True
            if one.must_stop:
                self._stop_dependants(one)
        for plugin, one in self.plugins.items():
            if one.must_stop and one.phase != "stopping":
                effects += self._stop(one)
            elif one.phase == "idle" and one.retry_at is None and self._may_run(plugin) and self._can_start(one):
                self._starts += 1
                one.phase, one.serial, one.resting = "starting", self._starts, False
                self._check_progress(now, one, False)
                effects.append(Start(one.declared.name))
        failures, self._failures = self._failures, []
        return [*failures, *effects]

    def _load(self, now: float, plugin: str, one: Hosted) -> list[Effect]:
        """Inspect a plugin that has no process, if that is due."""
        if one.phase not in ("new", "idle"):
            return []
        if one.resting and (one.removed or one.outdated):
            one.phase, one.resting = "stopping", False
            return [Stop(one.declared.name, one.declared.stop_timeout)]
        if one.removed:
            del self.plugins[plugin]
            return []
        if one.outdated:
            inspection = Inspection(one.inspection.declaration)
            one = self.plugins[plugin] = Hosted(one.wanted, inspection=inspection, woken=one.woken)
        due = one.retry_at is not None and one.retry_at <= now
        if due:
            one.retry_at = None
        if one.wanted.off or not (one.phase == "new" or (due and one.inspection.problem and one.enabled)):
            return []
        one.phase = "inspecting"
        return [Inspect(plugin)]

    def _usable(self) -> dict[str, Declaration]:
        """Return the loaded and enabled components. Those with a process come first, so that none is displaced."""
        return {
            plugin: one.declared
            for plugin, one in sorted(self.plugins.items(), key=lambda item: not item[1].active)
            if one.enabled and one.inspection.declaration and not one.inspection.problem
        }

    def _may_run(self, plugin: str) -> bool:
        return self._joined and plugin in self._usable() and plugin not in self._unmet

    def _lacks(self, one: Hosted) -> set[str]:
        return (one.declared.needs if one.declared.offers else {DEFAULT_NEED}) - self._open - self.functions

    def _can_start(self, one: Hosted) -> bool:
        stable = self._open | {each for other in self.plugins.values() if not other.must_stop for each in other.ready}
        return self.active(one.declared.name) is None and any(
            stable.issuperset(needs) for needs in one.declared.offers.values() or [(DEFAULT_NEED,)]
        )

    def _check_progress(self, now: float, one: Hosted, waiting: bool) -> None:
        """Fail a component that takes too long to start. The time begins anew after it has waited for others."""
        limit = self._start_limit(one)
        if one.must_stop or waiting or self._lacks(one) or (limit is None and one.phase == "running"):
            one.expected_since = one.ready_by = None
            return
        if one.expected_since is None:
            one.expected_since = now
        one.ready_by = one.expected_since + (limit or READY_GRACE)
        if one.ready_by > now:
            return
        if limit is None:
            self._now_running(now, one)
        else:
            what = f"report {_quoted(one.unreported)} ready" if one.unreported else "start"
            self._fail(now, one, 0, f"it did not {what} within {limit:g} s", "")
            one.must_stop, one.ready_by = True, None

    def _start_limit(self, one: Hosted) -> float | None:
        """Return the time that a component has to become ready, or None if it is ready or need not be."""
        if one.called and not one.unreported:
            return None
        needed = any(other.needs.intersection(one.unreported) for other in self.admitted())
        return one.declared.start_timeout or (START_TIMEOUT if needed or not one.called else None)

    def _now_running(self, now: float, one: Hosted) -> None:
        one.phase, one.running_since, one.expected_since, one.ready_by = "running", now, None, None
        one.failure = one.detail = ""

    def _dependants(self, one: Hosted) -> list[Hosted]:
        return [other for other in self.plugins.values() if other.active and other.declared.needs & one.ready]

    def _stop_dependants(self, one: Hosted) -> None:
        for other in self._dependants(one):
            if not other.must_stop:
                other.must_stop = True
                self._stop_dependants(other)

    def _stop(self, one: Hosted) -> list[Effect]:
        for other in self._dependants(one):
            mutual = one.declared.needs & other.ready
            if other.serial > one.serial or (other.phase == "stopping" and not mutual):
                return []
        one.resting = self._moving and one.phase == "running" and one.enabled and not one.outdated
        one.phase, one.ready_by = "stopping", None
        return [Stop(one.declared.name, one.declared.stop_timeout, one.resting)]

    def _ended(self, one: Hosted) -> None:
        one.phase, one.must_stop, one.ready_by, one.running_since = "idle", False, None, None
        one.called, one.expected_since = False, None
        one.ready.clear()

    def _fail(self, now: float, one: Hosted, status: int, reason: str, detail: str) -> None:
        if one.running_since is not None and now - one.running_since >= CRASH_WINDOW:
            one.failures = 0
        one.failure, one.detail = reason, detail
        self._back_off(now, one)
        self._failures.append(Failure(one.declared.name, status, reason))

    def _back_off(self, now: float, one: Hosted) -> None:
        one.retry_at = now + backoff(*PLUGIN_BACK_OFF, one.failures)
        one.failures += 1


def _quoted(functions: Iterable[str]) -> str:
    return ", ".join(map(repr, functions))
