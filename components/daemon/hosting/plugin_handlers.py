"""RPC methods that block, unblock and restart a plugin, and set a controller's log level.

A name stands for the controller and the plugin component of that name. A blocked plugin is treated as disabled: the
built-in controllers restart without it, and any other plugin's process stops.
"""

import asyncio
from contextlib import suppress

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.definitions import BlockRecord
from covey.components.dcm.lifecycle.driver import JOINED_STATES
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.plugins.clashes import refuse_takeovers
from covey.components.dcm.plugins.status import COMPONENTS, PluginList
from covey.components.dcm.settings import CONTROLLER_STATUS_TIMEOUT_SECONDS, PLUGIN_RESTART_WAIT_SECONDS
from covey.components.interfaces.plugins import LogLevel, PluginRow, RestartedPlugin, UnblockedPlugin
from covey.errors import NoService, NotFound, NotOnline, Refused, UsageError
from covey.plugins import discovery
from covey.plugins.log_handlers import Level
from msgspec.structs import asdict, replace

from .controllers import ControllerProcesses
from .host import ComponentHost

MAX_REASON_LENGTH = 500
"""Maximum length of a block reason, in characters."""

INLINE_CODE_WARNING = (
    "with `isolation: inline`, new code cannot be loaded once a plugin is imported, "
    "so it keeps its old code and description; restart the node to load the new ones"
)


class PluginHandlers:
    """Blocks, unblocks and restarts plugins. `lock` serializes this with reloads."""

    def __init__(
        self, rpc: RpcContext, plugins: PluginList, host: ComponentHost, controllers: ControllerProcesses
    ) -> None:
        self.lock = asyncio.Lock()
        self._rpc = rpc
        self._settings = rpc.local_node.settings
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._host = host
        self._controllers = controllers

    @verb(Role.ADMIN)
    async def plugin_block(self, request: Request, *, name: str, reason: str, force: bool = False) -> PluginRow:
        """Block a plugin on this node, across restarts and clusters. Returns its entry in `plugins`.

        Raises Busy if running actions do not finish in time, unless `force` cancels them.
        """
        text = " ".join(reason.split())
        async with self._rpc.audited(request, "plugin_block", plugin=name, reason=text[:MAX_REASON_LENGTH]):
            if not 0 < len(text) <= MAX_REASON_LENGTH:
                raise UsageError(
                    "a reason is required to block a plugin" if not text else "the reason is too long",
                    f"give a reason of 1 to {MAX_REASON_LENGTH} characters",
                )
            self._plugins.require_manageable(name, "blocked")
            uid = request.uid if request.uid >= 0 else None
            await self._change_blocked(name, BlockRecord(text, uid), force)
            return self._require_row(name)

    @verb(Role.ADMIN)
    async def plugin_unblock(self, request: Request, *, name: str, force: bool = False) -> UnblockedPlugin:
        """Unblock a plugin. Returns its entry in `plugins`."""
        async with self._rpc.audited(request, "plugin_unblock", plugin=name):
            if name not in self._settings.blocked:
                names = ", ".join(sorted(self._settings.blocked))
                raise NotFound(
                    f"{name!r} is not blocked", f"blocked on this node: {names}" if names else "nothing is blocked here"
                )
            await self._change_blocked(name, None, force)
            row = self._find_row(name)
            return UnblockedPlugin(**asdict(row)) if row else UnblockedPlugin(name)

    async def _change_blocked(self, name: str, blocked: BlockRecord | None, force: bool) -> None:
        """Store or remove a block, and restart the processes that it affects."""
        async with self.lock, self._controllers.drained(self._affected_controllers(name), force=force):
            others = {key: value for key, value in self._settings.blocked.items() if key != name}
            await self._rpc.local_node.save_blocked(others if blocked is None else {**others, name: blocked})
            self._plugins.blocked = self._settings.blocked
            self._host.configure()
            if name in self._plugins.controller_names():
                await self._controllers.restart_process(self._plugins.process_of(name))
                await self._controllers.announce(name)
        await self._host.wait_for_restart(
            PLUGIN_RESTART_WAIT_SECONDS if blocked else PLUGIN_RESTART_WAIT_SECONDS / 4, [name]
        )

    @verb(Role.ADMIN)
    async def plugin_restart(self, request: Request, *, name: str, force: bool = False) -> RestartedPlugin:
        """Restart a plugin with the code that is installed now, and wait for it to start or fail.

        Returns its entry in `plugins`, with `new_code` and `warnings`. Raises Busy like `plugin_block`.
        """
        async with self._rpc.audited(request, "plugin_restart", plugin=name):
            async with self.lock:
                self._require_restartable(name)
                known = [plugin for plugin in self._plugins.installed() if plugin.name == name]
                refuse_takeovers(known, await asyncio.to_thread(discovery.find_plugins))
                async with self._controllers.drained(self._affected_controllers(name), force=force):
                    self._host.configure(restart=[name])
                    if controller := self._is_enabled_controller(name):
                        await self._controllers.restart_process(self._plugins.process_of(name))
            await self._host.wait_for_restart(PLUGIN_RESTART_WAIT_SECONDS, [name])
            row = self._require_row(name)
            if controller:
                state, reason = await self._controllers.wait_until_started(name, PLUGIN_RESTART_WAIT_SECONDS)
                # If a component has the same name, its entry is returned unless the controller failed.
                if row.group != COMPONENTS or state == "failed":
                    row = replace(await self._wait_for_row(name, state), state=state, reason=reason)
            warnings = self._stale_code_warnings(name)
            has_new_code = not warnings
            if controller and row.state == "running":
                warnings += await self._controllers.misfit_warnings(name)
            return RestartedPlugin(**asdict(row), new_code=has_new_code, warnings=warnings)

    @verb(Role.ADMIN)
    async def plugin_log_level(self, request: Request, *, name: str, level: Level | None = None) -> LogLevel:
        """Return a controller's log level, after changing it to `level` if that is given.

        The level outlasts restarts of the controller, but not of the node.
        """
        self._plugins.require_manageable(name, "given a log level")
        if name not in self._plugins.controller_names():
            raise Refused(f"{name} is a component, and only a controller has a log level")
        if level is None:
            return LogLevel(name, await self._call_log_level(name, None))
        async with self._rpc.audited(request, "plugin_log_level", plugin=name, level=level):
            self._settings.log_levels[name] = level
            return LogLevel(name, await self._call_log_level(name, level))

    async def _call_log_level(self, name: str, level: Level | None) -> str:
        try:
            return await self._controllers.methods_of(name).log_level(level=level)
        except NoService:  # The controller does not run, and gets the level from the settings when it starts.
            return self._settings.log_levels.get(name, "default")

    async def _wait_for_row(self, name: str, state: str) -> PluginRow:
        """Return a controller's entry once the Resource Manager has reported its new state, or after a timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CONTROLLER_STATUS_TIMEOUT_SECONDS):
                # The state "found" means that the controller has not started, so no report is to be expected.
                while state != "found" and self._require_row(name).state != state:
                    await self._daemon.wait_for_change()
        return self._require_row(name)

    def _require_restartable(self, name: str) -> None:
        self._plugins.require_manageable(name, "restarted")
        if self._daemon.machine.state not in JOINED_STATES:
            raise NotOnline(f"this node is {self._daemon.machine.state}, so no plugin is running")
        if name in self._settings.blocked:
            raise Refused(f"{name} is blocked", f"run `covey plugin unblock {name}`")
        hosted = self._host.machine.plugins.get(name)
        if not self._is_enabled_controller(name) and not (hosted and hosted.enabled):
            raise Refused(f"{name} is not enabled on this node", "enable it in the node file and run `covey reload`")

    def _is_enabled_controller(self, name: str) -> bool:
        return name in self._plugins.controller_names() and self._plugins.has_work(name)

    def _stale_code_warnings(self, name: str) -> list[str]:
        """Return why a restart cannot have loaded the plugin's new code, if that is so."""
        if self._plugins.is_built_in(name):
            return [f"{name} is part of covey; restart the node to load a new version"]
        return [INLINE_CODE_WARNING] if self._settings.config.isolation == "inline" else []

    def _affected_controllers(self, name: str) -> list[str]:
        """Return the controllers that stop with this plugin, because they run in its process."""
        return self._controllers.sharing_process([name]) if name in self._plugins.controller_names() else []

    def _find_row(self, name: str) -> PluginRow | None:
        return self._plugins.find_row(name, self._daemon.crashed, self._daemon.machine.running)

    def _require_row(self, name: str) -> PluginRow:
        row = self._find_row(name)
        if row is None:  # A concurrent reload has removed the plugin.
            raise NotFound(f"{name} is no longer installed", "see `covey plugin ls`")
        return row
