"""Reload, by RPC or on SIGHUP: apply a changed node file and changes in the installed plugins.

A reload applies all changes or none. Only the settings of plugins and the roles are reloadable.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from ....bus.messages import Role
from ....bus.rpc.service import Request, verb
from ....errors import CoveyError, InvalidFile, Refused
from ....plugins import discovery
from ....plugins.discovery import Candidate
from ....plugins.manager import PluginManager
from ..hosting.controllers import ControllerProcesses, described
from ..hosting.host import ComponentHost
from ..node import config_file
from ..node.crash_points import reached
from ..node.plugin_status import COMPONENTS, CONTROLLERS, PluginList
from ..settings import DRAIN_TIME, PLUGIN_SETTLE_TIME, STOP_TIME
from .context import RpcContext
from .plugins import OLD_CODE

log = logging.getLogger(__name__)

LIVE = ("cluster", "components.", "controllers.", "security.roles.")
"""Prefixes of reloadable settings."""

POLLING = (".poll", ".discover")
"""Suffixes of the controller settings that the Resource Manager uses."""


@dataclass(frozen=True)
class _Changes:
    """The changed settings by dotted name, and `added`, `removed` or `updated` by plugin group and name."""

    settings: list[str]
    plugins: dict[tuple[str, str], str]

    def of(self, group: str) -> list[str]:
        """Return the plugins of a group that are affected."""
        section = group.removeprefix("covey.") + "."
        configured = {name.split(".")[1] for name in self.settings if name.startswith(section)}
        return sorted(configured | {name for kind, name in self.plugins if kind == group})

    @property
    def polling(self) -> bool:
        """Whether the Resource Manager must restart."""
        return any(name.startswith("controllers.") and name.endswith(POLLING) for name in self.settings)


class ReloadHandlers:
    """Reloads the node file and the list of plugins. `lock` is held by whatever else restarts plugins."""

    def __init__(
        self,
        rpc: RpcContext,
        plugins: PluginList,
        host: ComponentHost,
        controllers: ControllerProcesses,
        lock: asyncio.Lock,
    ) -> None:
        self._rpc = rpc
        self._home = rpc.home
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._host = host
        self._controllers = controllers
        self._lock = lock

    @verb(Role.ADMIN)
    async def reload(self, request: Request, *, plan: bool = False, force: bool = False) -> dict[str, Any]:
        """Apply the changes in the node file and in the installed plugins, or with `plan` only list them.

        Returns `{file, applied, changed: [{setting, at_once}], plugins: [{name, group, change}], actions, warnings}`.
        Raises InvalidFile, Refused if a change requires a restart, or Busy if running actions do not finish in time
        and `force` is not set; nothing is applied in these cases.
        """
        if plan:
            return await self._read_again(plan=True)
        async with self._rpc.audited(request, "reload") as about:
            found = await self._reload(force)
            about["changed"] = _names(found)
            return found

    async def reload_when_told(self, told: asyncio.Event) -> None:
        """Reload each time the event is set."""
        while True:
            await told.wait()
            told.clear()
            try:
                found = await self._reload()
            except (CoveyError, OSError) as why:
                await self._home.audit("dcm", "reload", getattr(why, "code", "core.error"))
            else:
                await self._home.audit("dcm", "reload", "done", changed=_names(found))

    async def _reload(self, force: bool = False) -> dict[str, Any]:
        """Apply the changes and log the result."""
        try:
            found = await self._read_again(force=force)
        except (CoveyError, OSError) as why:
            log.warning("reload failed, keeping the current settings: %s", why)
            raise
        log.info("configuration reloaded; changed: %s", ", ".join(_names(found)) or "nothing")
        for warning in found["warnings"]:  # after a SIGHUP there is no caller to show them
            log.warning("%s", warning)
        return found

    async def _read_again(self, *, plan: bool = False, force: bool = False) -> dict[str, Any]:
        file = getattr(self._home.config, "file", None)
        if file is None:
            raise Refused("this node was not started from a file", "there is nothing to reload")
        if file.exists() and not file.is_file():
            raise Refused(f"{file} is no longer a regular file", "restore the file")  # a pipe would never end
        async with self._lock:
            installed = await asyncio.to_thread(discovery.rescan)
            new, warnings = await asyncio.to_thread(config_file.load, file, PluginManager(), self._home.sources)
            names = config_file.changed(self._home.written, config_file.written(new))
            changes = _Changes(names, _differences(self._plugins.installed(), installed))
            later = [name for name in names if not name.startswith(LIVE)]
            if later and not plan:
                raise Refused(
                    f"{', '.join(later)}: changed in {file}, but requires a restart",
                    "restart the node to apply the file; nothing was changed",
                )
            await self._check_options(new, changes, installed)
            stopping = self._plugins.names() if changes.polling else self._controllers.sharing(changes.of(CONTROLLERS))
            actions = await self._controllers.actions(stopping)
            if applied := bool(names or changes.plugins) and not plan:
                async with self._controllers.drained(stopping, force=force):
                    await self._apply(new, changes, installed)
        if applied:
            warnings += await self._failures(changes)
        elif actions:
            warnings.append(f"reload waits up to {DRAIN_TIME:g} s for {described(actions)}, and is then refused")
        if self._home.config.isolation == "inline":
            warnings += [f"{name}: {OLD_CODE}" for (_, name), how in changes.plugins.items() if how == "updated"]
        return {
            "file": str(file),
            "applied": applied,
            "changed": [{"setting": name, "at_once": name not in later} for name in names],
            "plugins": [{"name": name, "group": kind, "change": how} for (kind, name), how in changes.plugins.items()],
            "actions": actions,
            "warnings": warnings,
        }

    async def _check_options(self, config: Any, changes: _Changes, installed: list[Candidate]) -> None:
        """Raise InvalidFile if the new settings of an enabled component have invalid options."""
        edited = _Changes(changes.settings, {}).of(COMPONENTS)
        for one in installed:
            if one.group != COMPONENTS or one.name not in edited or one.shadowed or one.name in self._home.blocked:
                continue
            section = config.components.get(one.name)
            if section is None or section.enabled:
                found = await self._host.inspect(one, section and section.model_dump(mode="json"))
                if found.invalid_options:
                    hint = "nothing was changed; `covey config check` shows the positions"
                    raise InvalidFile(f"{config.file}: components.{one.name}: {found.problem}", hint)

    async def _apply(self, config: Any, changes: _Changes, installed: list[Candidate]) -> None:
        before = self._home.config, changes, self._plugins.installed()
        try:
            await self._take(config, changes, installed)
        except BaseException:
            log.error("cannot apply the new settings; rolling back")
            await self._take(*before)
            raise

    async def _take(self, config: Any, changes: _Changes, installed: list[Candidate]) -> None:
        """Switch to these settings and plugins, and restart what `changes` affects."""
        reached("f1", self._home)
        self._daemon.spawner.configure(config)  # first, so that a process that restarts now gets all of it
        self._home.configure(config)
        self._rpc.on_reload()
        self._plugins.update(installed)
        self._plugins.configure(self._home.settings["controllers"], self._home.settings["components"])
        self._host.configure(restart=changes.of(COMPONENTS))
        reached("f2", self._home)
        if any(name.startswith("security.") for name in changes.settings):
            await self._home.tell_roles()
        reached("f3", self._home)
        if changes.polling:
            await self._begin_anew("resources")
        reached("f4", self._home)
        changed = changes.of(CONTROLLERS)
        for process in sorted({self._plugins.process_of(name) for name in changed}):
            await self._controllers.renew(process)
        for name in changed:
            switched = f"controllers.{name}.enabled" in changes.settings or (CONTROLLERS, name) in changes.plugins
            if switched or self._plugins.has_work(name):  # its first options also make a controller start
                await self._controllers.announce(name)
        reached("f5", self._home)

    async def _failures(self, changes: _Changes) -> list[str]:
        """Wait for the affected plugins to start; return a warning for each that does not."""
        names = [name for name in changes.of(CONTROLLERS) if name in self._plugins.names()]
        names = [name for name in names if self._plugins.has_work(name) and self._daemon.machine.running]
        warnings = []
        for name, (state, why) in zip(names, await asyncio.gather(*map(self._controllers.outcome, names)), strict=True):
            if state == "failed":
                warnings.append(f"controller {name} failed: {why}")
            elif state != "running":
                warnings.append(f"controller {name} has not started yet; see `covey plugin why {name}`")
        components = changes.of(COMPONENTS)
        await self._host.wait_for_restart(PLUGIN_SETTLE_TIME / 2, components)
        for name in components:
            report = self._plugins.hosted.get(name)
            if report is not None and report.state in ("failed", "incompatible"):
                warnings.append(f"component {name} failed: {report.reason}")
            elif self._host.machine.busy(name):
                warnings.append(f"component {name} has not started yet; see `covey plugin why {name}`")
        return warnings

    async def _begin_anew(self, component: str) -> None:
        """Have a core component read its settings again, in the process that it has."""
        daemon = self._daemon
        if component in daemon.machine.running:
            await daemon.lives.end(component, STOP_TIME, keep=True)
            await daemon.lives.begin(component, self._home.boot_id)


def _differences(before: Iterable[Candidate], after: Iterable[Candidate]) -> dict[tuple[str, str], str]:
    """Compare the third-party plugins. Built-in ones change only when the node restarts."""
    old, new = ({(one.group, one.name): one for one in each if not one.shadowed} for each in (before, after))
    return {
        key: "added" if key not in old else "removed" if key not in new else "updated"
        for key in sorted(old.keys() | new.keys())
        if old.get(key) != new.get(key) and not (new.get(key) or old[key]).shipped
    }


def _names(found: dict[str, Any]) -> list[str]:
    plugins = [f"plugin {each['name']} ({each['change']})" for each in found["plugins"]]
    return [*(each["setting"] for each in found["changed"]), *dict.fromkeys(plugins)]
