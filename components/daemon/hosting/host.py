"""Performs the effects of `HostMachine`, and reports the state of plugin components."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

from covey.bus.rpc.driver import Background
from covey.bus.rpc.timing.wakeups import Signal, Timer
from covey.components.dcm.lifecycle.driver import JOINED_STATES, Daemon
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.plugins import dependencies
from covey.components.dcm.plugins.declaration import Declaration, Inspection, contributions_of
from covey.components.dcm.plugins.inspector import ThreadInspector, inspect_in_new_process
from covey.components.dcm.plugins.loading import InspectionRequest, built_in_components
from covey.components.dcm.plugins.status import COMPONENTS, CONTROLLERS, PluginList, PluginReport
from covey.components.interfaces.cluster_file import Contributions
from covey.errors import CoveyError, NotFound
from covey.plugins import debugger
from covey.plugins.discovery import CORE, Candidate
from covey.plugins.hookspecs import Component

from .demand import Prefixes, find_key, group_prefixes, wait_for_key
from .leadership import HAND_OVER_TIMEOUT_SECONDS, LeadershipRelease
from .machine import Effect, Failure, HostMachine, Inspect, PluginSettings, Start, Stop

log = logging.getLogger(__name__)

PLUGIN_TOPIC = "dcm.plugin"
"""Event `{name, state, reason}`, published when the state of a plugin component changes."""

MAX_CONCURRENT_INSPECTIONS = 4
"""Plugins that are inspected at the same time."""

TROUBLE_SECONDS = 30.0
"""How long a blocked event loop or a dead task is shown after its last report."""


class ComponentHost:
    """Runs the plugin components of a node."""

    def __init__(self, local_node: LocalNode, daemon: Daemon, plugins: PluginList, core: Sequence[Component]) -> None:
        self.machine = HostMachine(core, debugger.min_deadline())
        self._local_node = local_node
        self._settings = local_node.settings
        self._daemon = daemon
        self._plugins = plugins
        self._core = core
        self._background = Background()
        self._thread_inspector = ThreadInspector()
        self._inspectors = asyncio.Semaphore(MAX_CONCURRENT_INSPECTIONS)
        # Effects run concurrently, and the lock keeps a component's stop from overtaking its start.
        self._process_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._raised: dict[str, tuple[str, str]] = {}  # by component: the reason and traceback that it reported
        self._troubles: dict[str, tuple[str, asyncio.TimerHandle]] = {}  # by component: the reason and its expiry
        self._offered: set[str] = set()
        self._reported: dict[str, PluginReport] = {}
        self._timer = Timer(self._advance)
        self._demand_watches: dict[Prefixes, asyncio.Task[None]] = {}  # for dormant plugins, while the node has joined
        self._is_held = False
        self._leadership = LeadershipRelease(local_node.bus, self._advance)
        self._changed = Signal()
        self._now = asyncio.get_running_loop().time

    async def run(self) -> None:
        """Follow the node's state until cancelled."""
        try:
            self._background.start(self._leadership.run(), "release the registry's leadership")
            self.configure()
            while True:
                await self._daemon.wait_for_change()
                self._advance()
        finally:
            self._watch_demand({})
            await self._background.close()
            self._timer.cancel()

    # --- for operators ----------------------------------------------------------------------------------------

    def configure(self, restart: Iterable[str] = ()) -> None:
        """Apply the installed plugins, the node file and the blocks, and load the plugins in `restart` again."""
        listed = self._settings.sections["components"]
        names = [candidate.name for candidate in self._plugins.components()]
        self.machine.configure(
            {name: PluginSettings(self._plugins.component_disabled_reason(name), name in listed) for name in names}
        )
        for plugin in set(restart) & set(names):
            self.machine.restart(plugin)
        self._advance()

    async def inspect(self, candidate: Candidate, settings: dict[str, Any] | None) -> Inspection:
        """Load a plugin and validate it with these settings, without starting it."""
        wrappers = () if candidate.is_built_in else self._plugins.declaration_wrappers()
        request = InspectionRequest(candidate.name, settings, self._settings.sections["folder"], wrappers)
        try:
            # covey's own plugins are trusted, and an inline node runs every plugin in this process anyway.
            if candidate.is_built_in or self._settings.config.isolation == "inline":
                return await self._thread_inspector(request)
            async with self._inspectors:
                return await inspect_in_new_process(request, candidate.directory)
        except Exception as error:
            return Inspection(problem=f"it cannot be loaded: {error}")

    async def settled(self, seconds: float, plugins: Iterable[str] | None = None) -> None:
        """Wait up to `seconds` until none of `plugins` (default: all) is loading, starting or stopping."""
        names = list(self.machine.plugins if plugins is None else plugins)
        await self._wait_until(lambda: not any(map(self.machine.is_busy, names)), asyncio.timeout(seconds))

    async def wait_for_restart(self, seconds: float, plugins: Sequence[str]) -> None:
        """Wait like `settled`, without counting the time by which components extend their stop."""
        limit = self._daemon.stop_extensions.timeout(seconds)
        await self._wait_until(lambda: not any(map(self.machine.is_busy, plugins)), limit)

    def dormant(self) -> dict[str, Declaration]:
        """Return the components that start on demand and have not been needed yet, by plugin."""
        return {plugin: hosted.declared for plugin, hosted in self.machine.plugins.items() if hosted.dormant}

    def contributions(self) -> list[Contributions]:
        """Return the contributions of covey's own components, even if blocked, and of the plugins that have loaded."""
        by_name = {component.name: contributions_of(component) for component in built_in_components()}
        for hosted in self.machine.plugins.values():
            if declaration := hosted.inspection.declaration:
                by_name.setdefault(declaration.name, contributions_of(declaration))
        return list(by_name.values())

    async def loaded(self, seconds: float | None = None) -> None:
        """Wait up to `seconds` until no plugin is being inspected."""
        plugins = self.machine.plugins
        await self._changed.until(lambda: all(hosted.phase != "inspecting" for hosted in plugins.values()), seconds)

    async def wait_for_change(self) -> None:
        """Wait until the state of the node or of a plugin component may have changed."""
        await self._changed.wait()

    def wake(self, plugin: str) -> None:
        """Let a dormant component start."""
        if plugin in self.dormant():
            self.machine.wake(plugin)
            self._advance()

    async def wake_needed(self) -> None:
        """Wake the components whose keys exist, without waiting for the watches to notice."""
        for plugin, declaration in self.dormant().items():
            if await find_key(self._local_node.bus, (declaration.on_demand,)):
                self.wake(plugin)

    def graphs(self) -> dependencies.DependencyGraphs:
        """Return the graphs of the core components and of the plugin components that may run."""
        return dependencies.build_graphs(
            [*self._core, *(declaration.to_component() for declaration in self.machine.admitted())]
        )

    def plugin_offering(self, function: str) -> str:
        """Return the plugin that declares a function, whether or not it runs, or ""."""
        for plugin, hosted in self.machine.plugins.items():
            declaration = hosted.inspection.declaration
            if declaration and function in declaration.offers:
                return plugin
        return ""

    def process_of(self, plugin: Candidate) -> str:
        """Return the name of the process in which a plugin runs when it does, or "" if it has none."""
        if plugin.group == CONTROLLERS:
            return self._plugins.process_of(plugin.name)
        if plugin.group != COMPONENTS:
            return ""
        if plugin.name in CORE:
            return plugin.name
        hosted = self.machine.plugins.get(plugin.name)
        declaration = hosted.inspection.declaration if hosted else None
        return declaration.name if declaration else ""

    def ready_functions(self) -> Collection[str]:
        """Return the functions that the running components have reported as ready."""
        return self.machine.functions

    def is_starting(self, plugin: str, is_running: bool) -> bool:
        """Return whether a component is loading, starting or stopping, or is enabled although it does not run."""
        hosted = self.machine.plugins.get(plugin)
        should_start = hosted is not None and hosted.enabled and not is_running
        return should_start or self.machine.is_busy(plugin)

    def exit_reason(self, name: str) -> str:
        """Return the exception with which a component's process is about to exit, or ""."""
        reason, _ = self._raised.get(name, ("", ""))
        return reason

    def running(self) -> list[str]:
        """Return the components that have a process, in start order."""
        active = [hosted for hosted in self.machine.plugins.values() if hosted.active]
        return [hosted.declared.name for hosted in sorted(active, key=lambda hosted: hosted.start_order)]

    # --- for the components -----------------------------------------------------------------------------------

    def assignment(self, name: str) -> tuple[Declaration, dict[str, Any]]:
        """Return the declaration and the options of a component that is starting. Raises NotFound."""
        for plugin, hosted in self.machine.plugins.items():
            if hosted is self.machine.active(name):
                section = self._settings.sections["components"].get(plugin) or {}
                return hosted.declared, section.get("options") or {}
        raise NotFound(f"the component {name!r} is not started")

    def started(self, name: str) -> None:
        """Note that a component's `main` was called."""
        if self.runs(name):
            self.machine.started(self._now(), name)
            self._advance()

    def ready(self, name: str, functions: Iterable[str]) -> None:
        """Mark a component's functions as ready."""
        self.machine.ready(self._now(), name, functions)
        self._advance()

    def raised(self, name: str, reason: str, detail: str) -> None:
        """Keep the exception with which a component is about to exit."""
        if self.runs(name):
            self._raised[name] = reason, detail

    def troubled(self, name: str, reason: str) -> None:
        """Show a problem that a running component has reported, for `TROUBLE_SECONDS`."""
        if self.runs(name):
            self._take_trouble(name)
            self._troubles[name] = reason, asyncio.get_running_loop().call_later(TROUBLE_SECONDS, self._expire, name)
            self._advance()

    def _expire(self, name: str) -> None:
        self._take_trouble(name)
        self._publish_reports()

    def _take_trouble(self, name: str) -> str:
        """Forget a component's problem, and return it."""
        if name not in self._troubles:
            return ""
        reason, expiry = self._troubles.pop(name)
        expiry.cancel()
        return reason

    def extend_stop(self, name: str, seconds: float) -> None:
        """Give a component at least `seconds` from now, if it is stopping."""
        hosted = self.machine.active(name)
        if hosted is not None and hosted.phase == "stopping":
            self._daemon.stop_extensions.extend(name, seconds)

    # --- for the daemon ---------------------------------------------------------------------------------------

    def runs(self, name: str) -> bool:
        """Return whether a process is a plugin component's."""
        return self.machine.active(name) is not None

    def shipped_directory(self, name: str) -> str:
        """Return the directory of the shipped plugin whose component is starting under this name, or ""."""
        for plugin, hosted in self.machine.plugins.items():
            if hosted is self.machine.active(name):
                return self._plugins.shipped_directory(COMPONENTS, plugin)
        return ""

    def exited(self, name: str, status: int, reason: str) -> bool:
        """Handle the unexpected exit of a process; return False unless it is a plugin component's."""
        if not self.runs(name):
            return False
        if trouble := self._take_trouble(name):
            reason = f"{reason}; {trouble}"
        # The exception that the component reported says more than the way in which its process ended.
        self.machine.exited(self._now(), name, status, *self._raised.pop(name, (reason, "")))
        self._advance()
        return True

    def hold(self, is_held: bool) -> None:
        """Keep the components stopped although the node is online, because it is about to move; or let them run."""
        self._is_held = is_held
        self._advance()

    async def stopped(self) -> None:
        """Wait until a node that is leaving has handed over the leadership, and its components have stopped."""
        limit = self._daemon.stop_extensions.timeout(self._daemon.machine.leave_delay + 1.0)
        await self._wait_until(lambda: not self._leadership.is_pending and not self.running(), limit)

    # --- effects ----------------------------------------------------------------------------------------------

    async def _wait_until(self, condition: Callable[[], bool], limit: AbstractAsyncContextManager[object]) -> None:
        self._advance()
        with suppress(TimeoutError):
            async with limit:
                await self._changed.until(condition)

    def _advance(self) -> None:
        """Give the state machine the node's current state, start its effects, and report what changed."""
        daemon, node, machine = self._daemon, self._daemon.machine, self.machine
        # A rejoin has no time for a hand-over, because the node's leases are running out.
        self._leadership.set_leaving(self._is_held or (node.state == "leaving" and not node.is_rejoining))
        is_staying = node.state in JOINED_STATES and not self._is_held
        # The node's state machine runs ahead of its effects. The boot id and `dcm.join` show that the daemon has caught
        # up, so that no component starts with the previous boot's configuration.
        joined = (
            (is_staying or self._leadership.is_pending)
            and node.boot_id == self._local_node.boot_id
            and "dcm.join" in daemon.open_functions
        )
        machine.set_node_state(
            joined=joined,
            functions=daemon.open_functions,
            moving=node.moving or self._is_held,
            rejoining=node.is_rejoining,
        )
        for effect in machine.advance(self._now(), daemon.waiting()):
            self._background.start(self._perform(effect), repr(effect))
        self._watch_demand(self.dormant() if joined and "registry.writes" in daemon.open_functions else {})
        # Components that depend on each other stop one after another, so their timeouts add up.
        stop_seconds = sum(hosted.declared.stop_timeout for hosted in machine.plugins.values() if hosted.active)
        node.leave_delay = HAND_OVER_TIMEOUT_SECONDS + stop_seconds
        deadline = machine.deadline
        # The margin keeps a timer that fires slightly early from finding nothing due.
        self._timer.set(None if deadline is None else deadline + 0.002)
        # Waking the daemon makes `run` call this method again, so it must happen only on a change.
        if self._offered != machine.functions:
            self._offered = machine.functions
            daemon.wake()
        self._publish_reports()
        self._clear_crash_records()
        self._changed.notify()

    def _watch_demand(self, dormant: dict[str, Declaration]) -> None:
        needed = group_prefixes(dormant.values())
        for prefixes in self._demand_watches.keys() - needed:
            self._demand_watches.pop(prefixes).cancel()
        for prefixes in needed - self._demand_watches.keys():
            self._demand_watches[prefixes] = asyncio.create_task(self._wake_on_first_key(prefixes))

    async def _wake_on_first_key(self, prefixes: Prefixes) -> None:
        """Wake the components that the first key concerns. `_advance` then starts a watch for the remaining ones."""
        key = await wait_for_key(self._local_node.bus, prefixes)
        if key is None:
            return
        for plugin, declaration in self.dormant().items():
            if key.startswith(declaration.on_demand):
                self.wake(plugin)

    async def _perform(self, effect: Effect) -> None:
        match effect:
            case Inspect(plugin):
                candidate = next(
                    (component for component in self._plugins.components() if component.name == plugin), None
                )
                settings = self._settings.sections["components"].get(plugin)
                inspection = await self.inspect(candidate, settings) if candidate else Inspection()
                self.machine.inspected(self._now(), plugin, inspection)
            case Start(name):
                self._raised.pop(name, None)
                self._take_trouble(name)
                async with self._process_locks[name]:
                    try:
                        await self._local_node.broker.reserve_names([name])
                        await self._daemon.runs.begin(name, self._local_node.boot_id)
                    except (CoveyError, OSError) as error:
                        self.exited(name, 0, str(error))
            case Stop(name, deadline, keep):
                async with self._process_locks[name]:
                    try:
                        await self._daemon.runs.end(name, deadline, keep=keep)
                    except (CoveyError, OSError) as error:
                        log.error("%s cannot be stopped: %s", name, error)
                self._daemon.stop_extensions.remove(name)
                self.machine.stopped(name)
            case Failure(name, status, reason):
                await self._daemon.record_crash(lifecycle_events.RecordCrash(name, status, reason))
        self._advance()

    def _publish_reports(self) -> None:
        """Log and publish each change of a component's state, and update the states that `plugin ls` shows."""
        reports = {}
        for plugin, hosted in self.machine.plugins.items():
            state, reason = self.machine.status(plugin)
            detail = (hosted.inspection.detail or hosted.detail) if state == "failed" else ""
            trouble = self._troubles.get(hosted.declared.name) if hosted.active and state != "failed" else None
            reason = trouble[0] if trouble else reason
            reports[plugin] = PluginReport(state, reason, detail=detail, has_trouble=bool(trouble))
            before = self._reported.get(plugin, PluginReport("found"))
            if before.state != state or (state == "failed" and before.reason != reason):
                level = logging.ERROR if state in ("failed", "incompatible") else logging.INFO
                log.log(level, "component %s: %s%s", plugin, state, f": {reason}" if reason else "")
                body = {"name": plugin, "state": state, "reason": reason}
                self._background.start(self._local_node.bus.publish(PLUGIN_TOPIC, body), PLUGIN_TOPIC)
        if reports != self._reported:
            self._reported = self._plugins.hosted = reports

    def _clear_crash_records(self) -> None:
        """Stop reporting a crash of each loaded component that has no failures counted against it."""
        for hosted in self.machine.plugins.values():
            if hosted.inspection.declaration and not hosted.failures:
                self._daemon.crashed.pop(hosted.declared.name, None)
