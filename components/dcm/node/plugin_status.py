"""Plugin status for `plugin ls` and `plugin why`, from the installed packages and reports of their processes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ....config.loading.error_messages import suggestion_hint
from ....config.suggestions import closest_match
from ....controllers.runtime.options import has_work
from ....errors import NotFound, Refused
from ....plugins.discovery import CORE, Candidate
from ....plugins.manager import PluginManager, PluginStatus
from ..definitions import Blocked

COMPONENTS = "covey.components"
CONTROLLERS = "covey.controllers"
ALL_SHIPPED = "controllers"
DISABLED = "`enabled: false` in this node's YAML"


class PluginReport(msgspec.Struct, frozen=True):
    """A plugin's state as reported by its process."""

    state: str
    reason: str = ""
    classes: tuple[str, ...] = ()
    detail: str = ""
    exited: bool = False
    """Whether a controller has failed only because its process exited a moment ago."""


class PluginList:
    """All plugins of a node."""

    def __init__(self, manager: PluginManager, settings: dict[str, Any], components: Mapping[str, Any] = {}) -> None:
        self._manager = manager
        self._told: dict[str, PluginReport] = {}
        self.blocked: Mapping[str, Blocked] = {}
        """Plugins that an administrator blocked."""
        self.hosted: Mapping[str, PluginReport] = {}
        """The states of the plugin components."""
        self._shipped = {one.name for one in manager.candidates(CONTROLLERS) if one.shipped}
        self.configure(settings, components)

    def installed(self) -> list[Candidate]:
        """Return the plugins that were found at startup or by the last reload."""
        return self._manager.candidates()

    def update(self, installed: Iterable[Candidate]) -> None:
        """Replace the third-party plugins."""
        ours = [one for one in self.installed() if one.shipped]
        self._manager.update([*ours, *(one for one in installed if not one.shipped)])
        self._told = {name: told for name, told in self._told.items() if name in self.names()}

    def configure(self, settings: dict[str, Any], components: Mapping[str, Any]) -> None:
        """Apply the `controllers` and `components` sections of the node file."""
        self._disabled_components = {name for name, each in components.items() if each.get("enabled") is False}
        self._disabled = {name for name, each in settings.items() if each.get("enabled") is False}
        ours = [one for one in self._manager.candidates(CONTROLLERS) if one.shipped]
        self._idle = {one.name for one in ours if not has_work(one, settings)}

    def may_run(self, name: str) -> bool:
        """Return whether a controller is neither blocked nor disabled."""
        return name not in self._disabled and name not in self.blocked

    def has_work(self, name: str) -> bool:
        """Return whether a controller will run; some built-in ones run only with options."""
        return self.may_run(name) and name not in self._idle

    def processes(self) -> list[str]:
        """Return the names of the processes that run controllers: one for all of covey's own, one for each other."""
        found = [each for each in self._manager.loadable(CONTROLLERS) if self.may_run(each.name)]
        return list(dict.fromkeys(self.process_of(each.name) for each in found))

    def stopped(self) -> dict[str, str]:
        """Return why each controller that is blocked, disabled or cannot be loaded does not run."""
        loadable = {each.name for each in self._manager.loadable(CONTROLLERS) if self.may_run(each.name)}
        return {
            line["name"]: f"its controller is {line['state']}: {line['reason']}"
            for line in self.lines({}, [])
            if line["group"] == CONTROLLERS and line["state"] != "shadowed" and line["name"] not in loadable
        }

    def process_of(self, name: str) -> str:
        """Return the name of the process that runs a controller."""
        return ALL_SHIPPED if name in self._shipped else f"controller:{name}"

    def names(self) -> list[str]:
        """Return the names of the controllers that are installed."""
        return [each.name for each in self._manager.candidates(CONTROLLERS)]

    def components(self) -> list[Candidate]:
        """Return the installed components that are not core components."""
        found = self._manager.candidates(COMPONENTS)
        return [one for one in found if one.name not in CORE and not (one.problem or one.shadowed)]

    def declaration_wrappers(self) -> tuple[str, ...]:
        """Return the hook plugins that wrap the declarations of components."""
        return tuple(self._manager.wrappers("covey_component"))

    def component_off(self, name: str) -> str:
        """Return why a plugin component must not run, or ""."""
        if name in self.blocked:
            return _blocked(self.blocked[name])
        return DISABLED if name in self._disabled_components else ""

    def is_shipped(self, name: str) -> bool:
        """Return whether a plugin is part of covey."""
        return any(one.shipped and one.name == name and one.group != "covey" for one in self.installed())

    def must_be_managed(self, name: str, what: str) -> None:
        """Raise NotFound or Refused unless this is a controller or a plugin component. `what` is to be done to it."""
        names = [*self.names(), *(one.name for one in self.components())]
        if name in names:
            return
        if name in CORE:
            raise Refused(f"{name} is a core component and cannot be {what}", "take the node offline or restart it")
        if name in [each.name for each in self.installed()]:
            raise Refused(
                f"{name} has no process, so it cannot be {what}",
                "commands are loaded on each use; for other hooks, change the package and restart the node",
            )
        hint = "; ".join(filter(None, (suggestion_hint(name, names), "`covey reload` finds newly installed plugins")))
        raise NotFound(f"no controller or component {name!r} is installed here", hint)

    def tell(self, name: str, told: PluginReport) -> None:
        """Record a plugin's reported state."""
        self._told[name] = told

    def lines(self, crashed: dict[str, str], running: list[str]) -> list[dict[str, Any]]:
        """Return the rows of `plugin ls`. `crashed` and `running` are by process name."""
        found = []
        for status in self._manager.status():
            state: str = status.state
            reason, classes = status.reason, tuple[str, ...]()
            told = self._told.get(status.name) if status.group == CONTROLLERS else None
            process = f"controller:{status.name}"
            if told is not None and told.exited and self.process_of(status.name) not in crashed:
                told = None  # it was stopped on purpose, as by `plugin restart`
            if status.group == COMPONENTS and status.name in self.hosted and status.state != "shadowed":
                state, reason = self.hosted[status.name].state, self.hosted[status.name].reason
            elif status.group == CONTROLLERS and status.name in self.blocked and status.state != "shadowed":
                state, reason = "blocked", _blocked(self.blocked[status.name])
            elif status.group == CONTROLLERS and status.name in self._disabled:
                state, reason = "blocked", DISABLED
            elif status.group == CONTROLLERS and status.name in self._idle and status.state == "found":
                reason = "nothing to do: this node's YAML has no options for it"
            elif told is not None and status.state in ("found", "running"):
                state, reason, classes = told.state, told.reason, told.classes
                if state == "failed" and process in crashed:
                    reason += f" (last process exit: {crashed[process]})"
            elif status.group == CONTROLLERS and process in crashed:
                state, reason = "failed", f"its process ended: {crashed[process]}"
            elif status.group == CONTROLLERS and status.state == "found":
                started = process in running or ALL_SHIPPED in running
                reason = "waiting for its first status report" if started else "not started: the node is not online"
            found.append(
                {
                    "name": status.name,
                    "group": status.group,
                    "package": status.package,
                    "version": status.version,
                    "state": state,
                    "classes": list(classes),
                    "reason": reason,
                }
            )
        return found

    def line(self, name: str, crashed: dict[str, str], running: list[str]) -> dict[str, Any] | None:
        """Return the most relevant row of this name: a component's or controller's, and of these a failed one."""
        found = [line for line in self.lines(crashed, running) if line["name"] == name]
        return min(
            found,
            key=lambda line: (line["state"] == "shadowed", line["group"] == "covey", line["state"] != "failed"),
            default=None,
        )

    def why(self, name: str, crashed: dict[str, str], running: list[str]) -> dict[str, Any]:
        """Return a plugin's row with its load history."""
        lines = self.lines(crashed, running)
        found = self.line(name, crashed, running)
        if found is None:
            near = closest_match(name, [line["name"] for line in lines])
            meant = f"did you mean {near}? " if near else ""
            raise NotFound(
                f"this node has no plugin {name!r}",
                f"{meant}see `covey plugin ls`; `covey reload` finds newly installed plugins",
            )
        detail = self.hosted[name].detail if name in self.hosted else ""
        observed = [
            PluginStatus(
                **{key: value for key, value in line.items() if key != "classes"},
                detail=detail if line["group"] == COMPONENTS else "",
            )
            for line in lines
            if line["name"] == name and line["group"] != "covey" and line["state"] != "shadowed"
        ]
        return {**found, "story": self._manager.why(name, observed).splitlines()}


def _blocked(found: Blocked) -> str:
    who = "somebody" if found.uid is None else f"user {found.uid}"
    return f"{found.reason} (blocked by {who})"
