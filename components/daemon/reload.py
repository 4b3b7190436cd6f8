"""Reload, by RPC or on SIGHUP: apply a changed node file and changes in the installed plugins.

A reload applies all changes or none. Only the section `cluster`, plugins, middleware, roles, labels and the log level
are reloadable.

`node/crash_points.py` defines the labels f1 to f5, which are logged steps and crash-injection points.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node import config_file
from covey.components.dcm.node.cluster_controllers import ControllerEntries, with_cluster_controllers
from covey.components.dcm.node.cluster_section import ListedNodeFinder, enrolment_only_settings
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.plugins.clashes import describe_clashes, describe_takeovers, refuse_takeovers
from covey.components.dcm.plugins.requirements import describe_unmet_requirements
from covey.components.dcm.plugins.status import COMPONENTS, CONTROLLERS, HOOKS, PluginList
from covey.components.dcm.settings import DRAIN_TIMEOUT_SECONDS, PLUGIN_RESTART_WAIT_SECONDS, STOP_TIMEOUT_SECONDS
from covey.components.interfaces.plugins import PluginChange, Reload, SettingChange
from covey.errors import CoveyError, InvalidFile, Refused
from covey.plugins import discovery
from covey.plugins.discovery import Candidate
from covey.plugins.imported_code import is_outdated
from covey.plugins.manager import PluginManager
from covey.plugins.middleware import Offer
from msgspec import UNSET
from msgspec.structs import replace

from .hosting.controllers import ControllerProcesses, describe_actions
from .hosting.host import ComponentHost
from .hosting.middleware import check_creation, find_installed_middleware
from .hosting.plugin_handlers import INLINE_CODE_WARNING

log = logging.getLogger(__name__)

LABELS_PREFIX = "node.labels."
LABELS_WAIT_SECONDS = 5.0
"""How long a reload waits for changed labels to be stored."""

RELOADABLE_PREFIXES = (
    "cluster",
    "components.",
    "controllers.",
    "log.level",
    "middleware",
    LABELS_PREFIX,
    "security.roles.",
)
"""Prefixes of reloadable settings."""

POLLING_SUFFIXES = (".poll", ".discover")
"""Suffixes of the controller settings that the Resource Manager uses."""


@dataclass(frozen=True)
class _Changes:
    """The changed settings by dotted name, and `added`, `removed` or `updated` by plugin group and name."""

    settings: list[str]
    plugins: dict[tuple[str, str], str]
    with_new_middleware: Sequence[Candidate] = ()
    """The plugins that must restart because their middleware changes."""

    def affected(self, group: str) -> list[str]:
        """Return the plugins of a group that are affected."""
        section = group.removeprefix("covey.") + "."
        configured = {name.split(".")[1] for name in self.settings if name.startswith(section)}
        configured |= {plugin.name for plugin in self.with_new_middleware if plugin.group == group}
        return sorted(configured | {name for kind, name in self.plugins if kind == group})

    @property
    def affects_polling(self) -> bool:
        """Whether the Resource Manager must restart."""
        return any(name.startswith("controllers.") and name.endswith(POLLING_SUFFIXES) for name in self.settings)


class ReloadHandlers:
    """Reloads the node file and the list of plugins. `lock` is held by whatever else restarts plugins."""

    def __init__(
        self,
        rpc: RpcContext,
        plugins: PluginList,
        host: ComponentHost,
        controllers: ControllerProcesses,
        lock: asyncio.Lock,
        find_listed_nodes: ListedNodeFinder,
    ) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._settings = rpc.local_node.settings
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._host = host
        self._controllers = controllers
        self._lock = lock
        self._find_listed_nodes = find_listed_nodes

    @verb(Role.ADMIN, routine="checks")
    async def reload(
        self, request: Request, *, plan: bool = False, force: bool = False, predict: bool = False
    ) -> Reload:
        """Apply the changes in the node file and in the installed plugins, or with `plan` only list them.

        With `predict`, a plan imports the updated controllers in another process, and warns of what they would break.
        A setting with `enrolment_only` does not change the cluster that this node is in, and has a warning.
        Raises InvalidFile, Refused if a change requires a restart or another package would replace a plugin, or Busy
        if running actions do not finish in time and `force` is not set; nothing is applied in these cases.
        """
        if plan:
            return await self._reread_file(plan=True, predict=predict)
        async with self._rpc.audited(request, "reload") as record:
            result = await self._reload(force)
            record["changed"] = _changed_names(result)
            return result

    async def reload_on_request(self, requested: asyncio.Event) -> None:
        """Reload each time the event is set."""
        while True:
            await requested.wait()
            requested.clear()
            try:
                result = await self._reload()
            except (CoveyError, OSError) as error:
                await self._local_node.audit("dcm", "reload", getattr(error, "code", "core.error"))
            else:
                await self._local_node.audit("dcm", "reload", "done", changed=_changed_names(result))

    async def switch_to_cluster_settings(self) -> list[str]:
        """Apply the cluster's newest controller settings, and return the names of those that changed. Raises Busy."""
        local_node = self._local_node
        async with self._lock:
            boot_id, entries = local_node.boot_id, self._settings.newest_controllers
            changes = _Changes(await self.changed_controller_settings(self._settings.config, entries), {})
            async with self._controllers.drained(self._stopping_controllers(changes)):
                # A join during the wait has read the settings by itself, possibly those of another cluster.
                if local_node.boot_id == boot_id:
                    await local_node.save_controllers(entries)
                    await self._apply_or_roll_back(self._settings.config, entries, changes, self._plugins.installed())
        return changes.settings

    async def changed_controller_settings(self, config: Any, entries: ControllerEntries) -> list[str]:
        """Return the controller settings that would change with this node file and this section of the cluster."""
        effective = with_cluster_controllers(config, entries)
        flat = await asyncio.to_thread(config_file.flatten_settings, effective, "controllers")
        return config_file.changed_settings(self._settings.flat_controllers, flat)

    def _stopping_controllers(self, changes: _Changes) -> list[str]:
        """Return the controllers whose running actions these changes would interrupt."""
        # New polling intervals restart the Resource Manager, through which every controller's actions pass.
        if changes.affects_polling:
            return self._plugins.controller_names()
        return self._controllers.sharing_process(changes.affected(CONTROLLERS))

    async def _reload(self, force: bool = False) -> Reload:
        """Apply the changes and log the result."""
        try:
            result = await self._reread_file(force=force)
        except (CoveyError, OSError) as error:
            log.warning("reload failed, keeping the current settings: %s", error)
            raise
        result = await self._confirm_labels(result)
        log.info("configuration reloaded; changed: %s", ", ".join(_changed_names(result)) or "nothing")
        # After a SIGHUP there is no caller to show the warnings to.
        for warning in result.warnings or ():
            log.warning("%s", warning)
        return result

    async def _reread_file(self, *, plan: bool = False, force: bool = False, predict: bool = False) -> Reload:
        """Apply the changes in the node file and the installed plugins, or with `plan` only report them."""
        file = self._require_file()
        async with self._lock:
            previous = self._settings.config
            installed = self._plugins.with_shipped(await asyncio.to_thread(discovery.rescan))
            new, warnings = await asyncio.to_thread(
                config_file.load_node_file, file, PluginManager(), self._local_node.host.sources
            )
            emptied = config_file.describe_emptied_drop_ins(previous, new)
            names = config_file.changed_settings(self._settings.flat, config_file.flatten_settings(new))
            entries = self._settings.cluster_controllers
            # Controller settings are also compared as they take effect, merged with those of the cluster.
            names = sorted({*names, *await self.changed_controller_settings(new, entries)})
            warnings += await self._check_packages(installed, plan=plan)
            changes = _Changes(names, await self._find_plugin_changes(installed))
            needs_restart = [name for name in names if not name.startswith(RELOADABLE_PREFIXES)]
            if needs_restart and not plan:
                raise Refused(
                    "; ".join([f"{', '.join(needs_restart)}: changed in {file}, but requires a restart", *emptied]),
                    "restart the node to apply the file; nothing was changed",
                )
            await self._check_options(new, changes, installed)
            offers = await self._check_middleware(new, changes)
            if _changes_middleware(changes, new.middleware, [*self._plugins.middleware_offers, *offers]):
                third_party = [plugin for plugin in installed if not (plugin.is_built_in or plugin.shadowed)]
                changes = _Changes(names, changes.plugins, third_party)
            outdated = await asyncio.to_thread(self._find_outdated, changes, installed)
            stopping = self._stopping_controllers(changes)
            actions = await self._controllers.running_actions(stopping)
            if applied := bool(names or changes.plugins) and not plan:
                async with self._controllers.drained(stopping, force=force):
                    await self._apply_or_roll_back(new, entries, changes, installed)
            elif not plan:
                # The file may now spell out a default, which overrides what the cluster sets later.
                self._daemon.spawner.configure(new)
                self._settings.configure(new)
                self._plugins.update(installed)  # A shadowed plugin may have come or gone.
            if not plan:
                self._plugins.middleware_offers = offers
                self._plugins.middleware_in_use = new.middleware
                self._settings.labels = new.node.labels
                self._daemon.wake()
        if applied:
            warnings += await self._start_warnings(changes)
        elif actions:
            warnings.append(
                f"reload waits up to {DRAIN_TIMEOUT_SECONDS:g} s for {describe_actions(actions)}, and is then refused"
            )
        if predict:
            warnings += await self._predict_warnings(changes)
        warnings += [*emptied, *(f"{name}: {INLINE_CODE_WARNING}" for name in sorted(outdated))]
        notes = await enrolment_only_settings(
            previous.cluster, new.cluster, self._local_node.replica, self._find_listed_nodes
        )
        warnings += [f"{name}: {note}" for name, note in notes.items()]
        changed = [
            SettingChange(name, at_once=False, enrolment_only=True)
            if name in notes
            else SettingChange(name, at_once=name not in needs_restart)
            for name in names
        ]
        plugins = [
            PluginChange(name, group, change, at_once=name not in outdated)
            for (group, name), change in changes.plugins.items()
        ]
        labels = UNSET if new.node.labels == previous.node.labels else new.node.labels
        return Reload(str(file), applied, changed, plugins, actions, warnings, labels)

    def _require_file(self) -> Path:
        file: Path | None = getattr(self._settings.config, "file", None)
        if file is None:
            raise Refused("this node was not started from a file", "there is nothing to reload")
        if file.exists() and not file.is_file():
            # Reading a pipe could block forever.
            raise Refused(f"{file} is no longer a regular file", "restore the file")
        return file

    async def _check_packages(self, installed: list[Candidate], *, plan: bool) -> list[str]:
        """Return warnings of clashing names and unmet requirements. Raises Refused, except for a plan."""
        known = self._plugins.installed()
        if not plan:
            refuse_takeovers(known, installed)
        clashes = [f"reload is refused: {takeover}" for takeover in describe_takeovers(known, installed)]
        unmet = await asyncio.to_thread(describe_unmet_requirements, installed)
        return [*(clashes or describe_clashes(installed)), *unmet]

    async def _find_plugin_changes(self, installed: list[Candidate]) -> dict[tuple[str, str], str]:
        """Return how each plugin has changed, in its metadata or in its files and libraries."""
        with_new_code = dict.fromkeys(await self._plugins.code.find_changed(installed), "updated")
        return with_new_code | _plugin_differences(self._plugins.installed(), installed)

    def _find_outdated(self, changes: _Changes, installed: list[Candidate]) -> set[str]:
        """Return the changed plugins of which an inline node keeps running the code that it has imported. Blocks."""
        if self._settings.config.isolation != "inline":
            return set()
        outdated = set()
        for plugin in installed:
            change = changes.plugins.get((plugin.group, plugin.name))
            if change == "updated" or (change == "added" and is_outdated(plugin.value.partition(":")[0])):
                outdated.add(plugin.name)
        return outdated

    async def _confirm_labels(self, result: Reload) -> Reload:
        """Wait until the labels are stored, and add to the result whatever keeps them from taking effect."""
        warnings = list(result.warnings or ())
        if not await self._daemon.wait_for_labels(LABELS_WAIT_SECONDS):
            warnings.append("the cluster keeps this node's previous labels until the node is online with a quorum")
            changed = [
                replace(each, at_once=False, pending=True) if each.setting.startswith(LABELS_PREFIX) else each
                for each in result.changed
            ]
            return replace(result, changed=changed, warnings=warnings)
        return replace(result, warnings=warnings)

    async def _check_options(self, config: Any, changes: _Changes, installed: list[Candidate]) -> None:
        """Raise InvalidFile if the new settings of an enabled component have invalid options."""
        # A plugin that was only installed or updated is left out, since this check is about the file.
        edited = _Changes(changes.settings, {}).affected(COMPONENTS)
        for plugin in installed:
            is_edited = plugin.group == COMPONENTS and plugin.name in edited
            if not is_edited or plugin.shadowed or plugin.name in self._settings.blocked:
                continue
            section = config.components.get(plugin.name)
            if section is None or section.enabled:
                inspection = await self._host.inspect(plugin, section and section.model_dump(mode="json"))
                if inspection.invalid_options:
                    hint = "nothing was changed; `covey config check` shows the positions"
                    raise InvalidFile(f"{config.file}: components.{plugin.name}: {inspection.problem}", hint)

    async def _check_middleware(self, config: Any, changes: _Changes) -> Sequence[Offer]:
        """Check that each middleware in `config` can be created, and return all middleware that plugins offer.

        Raises InvalidFile if a middleware in `config` is unusable. The reload then fails, instead of stopping the
        plugins that would use that middleware.
        """
        # Middleware is supplied by the plugins of the entry point group `HOOKS`.
        may_have_changed = "middleware" in changes.settings or changes.affected(HOOKS)
        if not may_have_changed:
            return self._plugins.middleware_offers
        if not config.middleware:
            try:
                return (await find_installed_middleware()).offers
            except CoveyError as error:  # A hook that hangs must not prevent switching its middleware off.
                log.warning("cannot list the installed middleware: %s", error.message)
                return self._plugins.middleware_offers
        installed = await find_installed_middleware()
        try:
            for name in config.middleware:
                installed.find(name)  # Raises if no plugin offers this name.
            await check_creation(config.middleware, is_inline=self._settings.config.isolation == "inline")
        except CoveyError as error:
            # The list can come from a file in conf.d, so the error does not name the node file.
            message = f"{error.message}; nothing was changed"
            raise InvalidFile(message, error.hint, listed_middleware=config.middleware) from None
        return installed.offers

    async def _apply_or_roll_back(
        self, config: Any, entries: ControllerEntries, changes: _Changes, installed: list[Candidate]
    ) -> None:
        """Switch to the new settings. On any failure, even a cancellation, switch the same plugins back."""
        before = self._settings.config, self._settings.cluster_controllers, changes, self._plugins.installed()
        try:
            await self._switch_to(config, entries, changes, installed)
        except BaseException:
            log.error("cannot apply the new settings; rolling back")
            await self._switch_to(*before)
            raise

    async def _switch_to(
        self, config: Any, entries: ControllerEntries, changes: _Changes, installed: list[Candidate]
    ) -> None:
        """Switch to these settings and plugins, and restart what `changes` affects."""
        reach_step("f1", self._local_node)
        # Do this first, so that a process that restarts now gets all the new settings.
        self._daemon.spawner.configure(config)
        if config.isolation == "inline":
            self._plugins.remember_imported()
        self._plugins.update(installed)
        self._plugins.code.note(each for each in installed if (each.group, each.name) in changes.plugins)
        self._settings.cluster_controllers = entries
        self._settings.configure(config)
        for notify in self._rpc.on_reload:
            notify()
        self._host.configure(restart=changes.affected(COMPONENTS))
        reach_step("f2", self._local_node)
        if any(name.startswith("security.") for name in changes.settings):
            await self._local_node.broker.send_roles()
        reach_step("f3", self._local_node)
        if changes.affects_polling:
            await self._restart_run("resources")
        reach_step("f4", self._local_node)
        changed = changes.affected(CONTROLLERS)
        for process in sorted({self._plugins.process_of(name) for name in changed}):
            await self._controllers.restart_process(process)
        for name in changed:
            switched = f"controllers.{name}.enabled" in changes.settings or (CONTROLLERS, name) in changes.plugins
            # A controller also starts when it gets its first options.
            if switched or self._plugins.has_work(name):
                await self._controllers.announce(name)
        reach_step("f5", self._local_node)

    async def controller_warnings(self, names: list[str]) -> list[str]:
        """Wait for these controllers to start; return a warning for each that does not, and for what they break."""
        names = [name for name in names if name in self._plugins.controller_names()]
        # Do not wait for a controller that will not start: it has no work, or the node is offline.
        names = [name for name in names if self._plugins.has_work(name) and self._daemon.machine.running]
        warnings = []
        states = await asyncio.gather(*map(self._controllers.wait_until_started, names))
        for name, (state, reason) in zip(names, states, strict=True):
            if state == "failed":
                warnings.append(_describe_failure("controller", name, reason))
            elif state != "running":
                warnings.append(f"controller {name} has not started yet; see `covey plugin why {name}`")
            else:
                warnings += await self._controllers.misfit_warnings(name)
        return warnings

    async def _predict_warnings(self, changes: _Changes) -> list[str]:
        """Return what would break because of the controllers that were updated or removed."""
        names = [name for name in self._plugins.controller_names() if (CONTROLLERS, name) in changes.plugins]
        # The code of a blocked controller must not run, and a node that is offline knows no declarations.
        names = [name for name in names if self._plugins.has_work(name) and self._daemon.machine.running]
        predictions = await asyncio.gather(*map(self._controllers.predict_warnings, names))
        return [warning for warnings in predictions for warning in warnings]

    async def _start_warnings(self, changes: _Changes) -> list[str]:
        """Wait for the affected plugins to start; return a warning for each that does not."""
        warnings = await self.controller_warnings(changes.affected(CONTROLLERS))
        components = changes.affected(COMPONENTS)
        await self._host.wait_for_restart(PLUGIN_RESTART_WAIT_SECONDS / 2, components)
        for name in components:
            report = self._plugins.hosted.get(name)
            if report is not None and report.state in ("failed", "incompatible"):
                warnings.append(_describe_failure("component", name, report.reason))
            elif self._host.machine.is_busy(name):
                warnings.append(f"component {name} has not started yet; see `covey plugin why {name}`")
        return warnings

    async def _restart_run(self, component: str) -> None:
        """Restart a core component within its process, so that it reads its settings again."""
        daemon = self._daemon
        if component in daemon.machine.running:
            await daemon.runs.end(component, STOP_TIMEOUT_SECONDS, keep=True)
            await daemon.runs.begin(component, self._local_node.boot_id)


def _describe_failure(kind: str, name: str, reason: str) -> str:
    advice = f"`covey plugin why {name}` has details, and `covey plugin restart {name}` tries again"
    return f"{kind} {name} failed: {reason}; {advice}"


def _changes_middleware(changes: _Changes, names: Sequence[str], offers: Iterable[Offer]) -> bool:
    """Return whether a reload changes the setting `middleware`, or a plugin that supplies a middleware in `names`."""
    suppliers = {offer.plugin.name for offer in offers if offer.name in names}
    return "middleware" in changes.settings or not suppliers.isdisjoint(changes.affected(HOOKS))


def _plugin_differences(before: Iterable[Candidate], after: Iterable[Candidate]) -> dict[tuple[str, str], str]:
    """Compare the third-party plugins. Built-in ones change only when the node restarts."""
    old, new = (
        {(plugin.group, plugin.name): plugin for plugin in plugins if not plugin.shadowed}
        for plugins in (before, after)
    )
    return {
        key: "added" if key not in old else "removed" if key not in new else "updated"
        for key in sorted(old.keys() | new.keys())
        if old.get(key) != new.get(key) and not (new.get(key) or old[key]).is_built_in
    }


def _changed_names(result: Reload) -> list[str]:
    plugins = [f"plugin {each.name} ({each.change})" for each in result.plugins or ()]
    return [*(each.setting for each in result.changed), *dict.fromkeys(plugins)]
