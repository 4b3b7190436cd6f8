"""Plugin status for `plugin ls` and `plugin why`, from the installed packages and reports of their processes."""

import dataclasses
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
from covey.components.dcm.definitions import BlockRecord
from covey.components.interfaces.plugins import ExplainedPlugin, PluginRow
from covey.config.hints.suggestions import closest_match
from covey.config.loading.error_messages import suggestion_hint
from covey.controllers.runtime.options import has_work
from covey.errors import NotFound, Refused
from covey.plugins.discovery import CORE, Candidate, is_same_package
from covey.plugins.manager import PluginManager, PluginStatus
from covey.plugins.middleware import Offer

from .loaded_code import LoadedCode

COMPONENTS = "covey.components"
CONTROLLERS = "covey.controllers"
HOOKS = "covey"
"""The entry point group of plugins that only implement hooks and have no process of their own."""
BUILTIN_PROCESS = "controllers"
DISABLED_REASON = "`enabled: false` in this node's YAML"
MISSING_REASON = "this node's YAML has settings for it, but it is not installed"
REPLACED_REASON = "the version that the cluster ships is used"
MISSING_ADVICE = "  Install it or remove its settings, and run `covey reload`."


class PluginReport(msgspec.Struct, frozen=True):
    """A plugin's state as reported by its process."""

    state: str
    reason: str = ""
    classes: tuple[str, ...] = ()
    detail: str = ""
    exited: bool = False
    """Whether a controller has failed only because its process exited a moment ago."""
    has_trouble: bool = False
    """Whether a component runs, but has lately blocked its event loop or lost a task."""


class PluginList:
    """All plugins of a node."""

    def __init__(self, manager: PluginManager, settings: dict[str, Any], components: Mapping[str, Any] = {}) -> None:
        self._manager = manager
        self._reports: dict[str, PluginReport] = {}
        self.blocked: Mapping[str, BlockRecord] = {}
        """Plugins that an administrator blocked."""
        self.hosted: Mapping[str, PluginReport] = {}
        """The states of the plugin components."""
        self.middleware_offers: Sequence[Offer] = ()
        """The middleware that was found at startup or by the last reload."""
        self.middleware_in_use: Sequence[str] = ()
        """The names in the node file."""
        self.expected: Sequence[tuple[str, str]] = ()
        """The group and the name of each plugin that the node file has settings for."""
        self.code = LoadedCode()
        self.shipped: dict[str, tuple[Candidate, ...]] = {}
        """By name, the controller and the component that run from a package of the cluster."""
        self._imported: dict[tuple[str, str], str] = {}  # Versions, by group and name.
        self._built_in = {plugin.name for plugin in manager.candidates(CONTROLLERS) if plugin.is_built_in}
        self.configure(settings, components)

    def installed(self) -> list[Candidate]:
        """Return the plugins that were found at startup or by the last reload."""
        return self._manager.candidates()

    def remember_imported(self) -> None:
        """Note the versions of the plugins that this process has imported, which it keeps until it ends."""
        for plugin in self.installed():
            if plugin.value.partition(":")[0] in sys.modules and not (plugin.is_built_in or plugin.shadowed):
                self._imported.setdefault((plugin.group, plugin.name), plugin.version)
                self.code.keep_imported(plugin)

    def version_in_use(self, plugin: Candidate | PluginStatus) -> str:
        """Return the version whose code runs. It is the installed one, unless another has been imported."""
        return self._imported.get((plugin.group, plugin.name), plugin.version)

    def ship(self, name: str, candidates: tuple[Candidate, ...]) -> None:
        """Use these plugins instead of any other of that name. Without any, one that pip has installed returns."""
        self.shipped.pop(name, None)
        if candidates:
            self.shipped[name] = candidates
        self.update(self.installed())
        self.code.note(plugin for plugin in self.installed() if plugin.name == name)

    def with_shipped(self, installed: Iterable[Candidate]) -> list[Candidate]:
        """Return the plugins that this node has if pip has installed these."""
        plugins = [plugin for candidates in self.shipped.values() for plugin in candidates]
        return [*(self._mark_replaced(plugin) for plugin in installed if not plugin.directory), *plugins]

    def _mark_replaced(self, plugin: Candidate) -> Candidate:
        if plugin.group == HOOKS or plugin.shadowed not in ("", REPLACED_REASON):
            return plugin
        return dataclasses.replace(plugin, shadowed=REPLACED_REASON if plugin.name in self.shipped else "")

    def find_clash(self, shipped: Candidate) -> Candidate | None:
        """Return an installed plugin that has the name of a shipped one, but another package."""
        namesakes = [plugin for plugin in self.installed() if plugin.name == shipped.name and plugin.group != HOOKS]
        others = [plugin for plugin in namesakes if plugin.is_built_in or not is_same_package(plugin, shipped)]
        return next((plugin for plugin in others if not plugin.directory), None)

    def shipped_directory(self, group: str, name: str) -> str:
        """Return the directory of a plugin's package if the cluster ships it, or ""."""
        return next((plugin.directory for plugin in self.shipped.get(name, ()) if plugin.group == group), "")

    def update(self, installed: Iterable[Candidate]) -> None:
        """Replace the third-party plugins."""
        builtin = [plugin for plugin in self.installed() if plugin.is_built_in]
        taken = {(plugin.group, plugin.name) for plugin in builtin}
        others = [plugin for plugin in self.with_shipped(installed) if not plugin.is_built_in]
        for index, plugin in enumerate(others):
            if (plugin.group, plugin.name) in taken and not plugin.shadowed:
                others[index] = dataclasses.replace(plugin, shadowed="the built-in one is used until the node restarts")
        self._manager.update([*builtin, *others])
        self._reports = {name: report for name, report in self._reports.items() if name in self.controller_names()}

    def configure(self, settings: dict[str, Any], components: Mapping[str, Any]) -> None:
        """Apply the `controllers` and `components` sections of the node file."""
        self._disabled_components = {name for name, options in components.items() if options.get("enabled") is False}
        self._disabled = {name for name, options in settings.items() if options.get("enabled") is False}
        builtin = [plugin for plugin in self._manager.candidates(CONTROLLERS) if plugin.is_built_in]
        self._idle = {plugin.name for plugin in builtin if not has_work(plugin, settings)}

    def may_run(self, name: str) -> bool:
        """Return whether a controller is neither blocked nor disabled."""
        return name not in self._disabled and name not in self.blocked

    def has_work(self, name: str) -> bool:
        """Return whether a controller will run; some built-in ones run only with options."""
        return self.may_run(name) and name not in self._idle

    def processes(self) -> list[str]:
        """Return the names of the controller processes: one for all built-in controllers, and one for each other."""
        runnable = [plugin for plugin in self._manager.loadable(CONTROLLERS) if self.may_run(plugin.name)]
        return list(dict.fromkeys(self.process_of(plugin.name) for plugin in runnable))

    def stopped_controllers(self) -> dict[str, str]:
        """Return why each controller that is blocked, disabled or cannot be loaded does not run."""
        loadable = {plugin.name for plugin in self._manager.loadable(CONTROLLERS) if self.may_run(plugin.name)}
        return {
            row.name: f"its controller is {row.state}: {row.reason}"
            for row in self._list_installed({}, [])
            if row.group == CONTROLLERS and row.state != "shadowed" and row.name not in loadable
        }

    def process_of(self, name: str) -> str:
        """Return the name of the process that runs a controller."""
        return BUILTIN_PROCESS if name in self._built_in else f"controller:{name}"

    def controller_names(self) -> list[str]:
        """Return the names of the controllers that are installed."""
        controllers = self._manager.candidates(CONTROLLERS)
        return [plugin.name for plugin in controllers if plugin.shadowed != REPLACED_REASON]

    def components(self) -> list[Candidate]:
        """Return the installed components that are not core components."""
        candidates = self._manager.candidates(COMPONENTS)
        return [plugin for plugin in candidates if plugin.name not in CORE and not (plugin.problem or plugin.shadowed)]

    def declaration_wrappers(self) -> tuple[str, ...]:
        """Return the hook plugins that wrap the declarations of components."""
        return tuple(self._manager.wrappers("covey_component"))

    def component_disabled_reason(self, name: str) -> str:
        """Return why a plugin component must not run, or ""."""
        if name in self.blocked:
            return _blocked_reason(self.blocked[name])
        return DISABLED_REASON if name in self._disabled_components else ""

    def is_built_in(self, name: str) -> bool:
        """Return whether a plugin is part of covey."""
        return any(plugin.is_built_in and plugin.name == name and plugin.group != HOOKS for plugin in self.installed())

    def require_manageable(self, name: str, action: str) -> None:
        """Raise NotFound or Refused unless this is a controller or a plugin component. `action` is for the message."""
        names = [*self.controller_names(), *(plugin.name for plugin in self.components())]
        if name in names:
            return
        if name in CORE:
            raise Refused(f"{name} is a core component and cannot be {action}", "take the node offline or restart it")
        if name in [plugin.name for plugin in self.installed()]:
            hint = "commands are loaded on each use; for other hooks, change the package and restart the node"
            if name in self._describe_middleware():
                hint = "change `middleware` in the node file and run `covey reload`, or restart the plugins that use it"
            raise Refused(f"{name} has no process, so it cannot be {action}", hint)
        hint = "; ".join(filter(None, (suggestion_hint(name, names), "`covey reload` finds newly installed plugins")))
        raise NotFound(f"no controller or component {name!r} is installed here", hint)

    def record_report(self, name: str, report: PluginReport) -> None:
        """Record a plugin's reported state."""
        self._reports[name] = report

    def list_rows(self, crashed: dict[str, str], running: list[str]) -> list[PluginRow]:
        """Return the rows of `plugin ls`. `crashed` and `running` are by process name."""
        return [*self._list_installed(crashed, running), *self._list_missing()]

    def list_problems(self, crashed: dict[str, str], running: list[str]) -> tuple[tuple[str, str], ...]:
        """Return the name and the reason of each plugin that needs attention."""
        failed = [(row.name, row.reason) for row in self.list_rows(crashed, running) if row.state == "failed"]
        return (*failed, *((name, report.reason) for name, report in self.hosted.items() if report.has_trouble))

    def _list_missing(self) -> list[PluginRow]:
        installed = {(plugin.group, plugin.name) for plugin in self.installed()}
        return [
            PluginRow(name, group, "", "", "failed", [], MISSING_REASON)
            for group, name in self.expected
            if (group, name) not in installed
        ]

    def _list_installed(self, crashed: dict[str, str], running: list[str]) -> list[PluginRow]:
        rows = []
        middleware = self._describe_middleware()
        for status in self._manager.status():
            state: str = status.state
            reason, classes = status.reason, tuple[str, ...]()
            report = self._reports.get(status.name) if status.group == CONTROLLERS else None
            # Unlike `process_of`, this never names the shared process, whose crash no one built-in controller owns.
            process = f"controller:{status.name}"
            if report is not None and report.exited and self.process_of(status.name) not in crashed:
                # It was stopped on purpose, as by `plugin restart`.
                report = None
            if status.group == COMPONENTS and status.name in self.hosted and status.state != "shadowed":
                state, reason = self.hosted[status.name].state, self.hosted[status.name].reason
            elif status.group == CONTROLLERS and status.name in self.blocked and status.state != "shadowed":
                state, reason = "blocked", _blocked_reason(self.blocked[status.name])
            elif status.group == CONTROLLERS and status.name in self._disabled:
                state, reason = "blocked", DISABLED_REASON
            elif status.group == CONTROLLERS and status.name in self._idle and status.state == "found":
                reason = "nothing to do: this node's YAML has no options for it"
            elif report is not None and status.state in ("found", "running"):
                state, reason, classes = report.state, report.reason, report.classes
                if state == "failed" and process in crashed:
                    reason += f" (last process exit: {crashed[process]})"
            elif status.group == CONTROLLERS and process in crashed:
                state, reason = "failed", f"its process ended: {crashed[process]}"
            elif status.group == CONTROLLERS and status.state == "found":
                started = process in running or BUILTIN_PROCESS in running
                reason = "waiting for its first status report" if started else "not started: the node is not online"
            elif status.group == HOOKS and state in ("found", "running") and status.name in middleware:
                state = "running"
                reason = "middleware: " + ", ".join(middleware[status.name])
            idle = status.group == CONTROLLERS and status.name in self._idle and state == "found"
            version = status.version if state == "shadowed" else self.version_in_use(status)
            if version != status.version:
                reason = "; ".join(filter(None, [reason, f"restart the node to load version {status.version}"]))
            rows.append(
                PluginRow(status.name, status.group, status.package, version, state, list(classes), reason, idle)
            )
        return rows

    def _describe_middleware(self) -> dict[str, list[str]]:
        """Return the middleware names by plugin, each marked "(on)" if the node file lists it, or else "(off)"."""
        by_plugin: dict[str, list[str]] = {}
        for offer in self.middleware_offers:
            switch = "on" if offer.name in self.middleware_in_use else "off"
            by_plugin.setdefault(offer.plugin.name, []).append(f"{offer.name} ({switch})")
        return by_plugin

    def find_row(self, name: str, crashed: dict[str, str], running: list[str]) -> PluginRow | None:
        """Return the most relevant row of this name: a component's or controller's, and of these a failed one."""
        matches = [row for row in self.list_rows(crashed, running) if row.name == name]
        return min(matches, key=_relevance_order, default=None)

    def explain(self, name: str, crashed: dict[str, str], running: list[str]) -> ExplainedPlugin:
        """Return a plugin's row with its load history."""
        rows = self.list_rows(crashed, running)
        best = self.find_row(name, crashed, running)
        if best is None:
            similar = closest_match(name, [row.name for row in rows])
            suggested = f"did you mean {similar}? " if similar else ""
            raise NotFound(
                f"this node has no plugin {name!r}",
                f"{suggested}see `covey plugin ls`; `covey reload` finds newly installed plugins",
            )
        if best in self._list_missing():
            story = [f"{name}: failed: {MISSING_REASON}", MISSING_ADVICE]
            return ExplainedPlugin(**msgspec.structs.asdict(best), story=story)
        detail = self.hosted[name].detail if name in self.hosted else ""
        # Components, controllers and middleware run in other processes, so the manager must be given their states.
        process_statuses = [
            PluginStatus(
                **{key: value for key, value in msgspec.structs.asdict(row).items() if key not in ("classes", "idle")},
                detail=detail if row.group == COMPONENTS else "",
            )
            for row in rows
            if row.name == name and row.state != "shadowed"
            if row.group != HOOKS or row.state == "running"
        ]
        story = self._manager.why(name, process_statuses).splitlines()
        return ExplainedPlugin(**msgspec.structs.asdict(best), story=story)


def _relevance_order(row: PluginRow) -> tuple[bool, bool, bool]:
    """Sort rows of one name: shadowed plugins last, hook plugins before those, and failed ones first among equals."""
    is_shadowed = row.state == "shadowed"
    is_hook_plugin = row.group == HOOKS
    has_failed = row.state == "failed"
    return is_shadowed, is_hook_plugin, not has_failed


def _blocked_reason(record: BlockRecord) -> str:
    user = "somebody" if record.uid is None else f"user {record.uid}"
    return f"{record.reason} (blocked by {user})"
