"""Switches the plugins that the cluster ships from one version to another, for the built-in controller `plugin`.

A version becomes *current*, on disk and in `plugins_shipped`, only once it has started. So a switch that fails or is
killed leaves the former version, and the declaration still differs from the resource.
"""

import asyncio
import logging
import re
from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path

from covey.bus.messages import Role
from covey.bus.polling import Poll
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.lifecycle.driver import JOINED_STATES
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.plugins.shipped import ShippedVersion, read_current_versions, read_version
from covey.components.dcm.plugins.status import CONTROLLERS, PluginList
from covey.components.dcm.settings import STOP_TIMEOUT_SECONDS
from covey.controllers.builtin.dcm_interface import ShippedPlugin
from covey.controllers.packages.manifest import PLUGIN_CLASS
from covey.controllers.packages.store import delete_unused
from covey.controllers.packages.usage import list_used, mark_used
from covey.errors import Busy, Failed, Retry, UsageError

from .controllers import ControllerProcesses
from .host import ComponentHost
from .start_check import StartCheck

log = logging.getLogger(__name__)

ACTIONS_WAIT_SECONDS = 180.0
"""How long a switch waits for the plugin's running actions."""

CLEANUP_INTERVAL_SECONDS = 300.0

_REFERENCE_PATTERN = re.compile(r"sha256:[0-9a-f]{64}")


class ShippingHandlers:
    """Runs the shipped plugins of the node's present cluster. `lock` is held by whatever else restarts plugins."""

    def __init__(
        self,
        rpc: RpcContext,
        plugins: PluginList,
        host: ComponentHost,
        controllers: ControllerProcesses,
        lock: asyncio.Lock,
    ) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._host = host
        self._controllers = controllers
        self._lock = lock
        self._start_check = StartCheck(rpc, plugins, host, controllers)
        self._cluster_dir: Path | None = None  # The cluster whose plugins these are.
        self._current: dict[str, ShippedVersion] = {}
        self._switch_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    @verb(Role.LOOK, read_only=True, routine="checks")
    def plugins_shipped(self) -> list[ShippedPlugin]:
        """Return the current version of each plugin that the cluster has shipped to this node."""
        return [
            ShippedPlugin(name, each.reference, each.candidates[0].version, each.candidates[0].directory)
            for name, each in sorted(self._current.items())
        ]

    @verb(Role.ADMIN)
    async def plugin_switch(self, request: Request, *, name: str, reference: str | None) -> None:
        """Run a plugin from the unpacked package with this reference, or with None stop the shipped one.

        Waits for its running actions, and returns once it has started and discovered. Raises Failed or Retry
        otherwise, after going back to the former version.
        """
        async with self._rpc.audited(request, "plugin_switch", plugin=name, package=reference):
            version = await self._read_version(name, reference) if reference is not None else None
            async with self._switch_locks[name]:
                self._require_joined()
                if version != self._current.get(name):
                    await self._switch(name, version)

    def find_directory(self, process: str) -> str:
        """Return the directory from which a process imports its shipped plugin, or ""."""
        if process.startswith("controller:"):
            return self._plugins.shipped_directory(CONTROLLERS, process.removeprefix("controller:"))
        return self._host.shipped_directory(process)

    async def adopt_cluster(self) -> None:
        """Replace the plugins of a former cluster by those of the present one, before any plugin starts."""
        if self._cluster_dir == self._find_cluster_dir():
            return
        async with self._lock:
            cluster_dir = self._find_cluster_dir()
            if self._cluster_dir == cluster_dir:
                return
            versions = {}
            if cluster_dir is not None and not self._is_inline:
                versions = await asyncio.to_thread(read_current_versions, cluster_dir)
            names = {*self._plugins.shipped, *versions}
            self._current = versions
            for name in names:
                self._plugins.ship(name, versions[name].candidates if name in versions else ())
                # A move keeps the processes, which have the other cluster's code.
                await self._daemon.runs.end(f"controller:{name}", STOP_TIMEOUT_SECONDS, keep=False)
            self._host.configure(restart=names)
            self._cluster_dir = cluster_dir

    async def follow_cluster(self) -> None:
        """Drop the plugins of a cluster that the node no longer belongs to, until cancelled."""
        while True:
            while self._cluster_dir == self._find_cluster_dir():
                await self._daemon.wait_for_change()
            await self.adopt_cluster()

    async def delete_unused_versions(self) -> None:
        """Delete the packages that nothing uses any more, until cancelled."""
        state_dir = self._local_node.layout.state_dir
        while True:
            try:
                await asyncio.to_thread(lambda: delete_unused(state_dir, list_used(state_dir)))
            except OSError as error:
                log.warning("cannot delete unused packages: %s", error)
            await asyncio.sleep(CLEANUP_INTERVAL_SECONDS)

    @property
    def _is_inline(self) -> bool:
        return bool(self._local_node.settings.config.isolation == "inline")

    def _find_cluster_dir(self) -> Path | None:
        return self._local_node.cluster_layout.directory if self._local_node.replica else None

    def _require_joined(self) -> None:
        if self._daemon.machine.state not in JOINED_STATES:
            raise Retry(f"this node is {self._daemon.machine.state}")

    async def _read_version(self, name: str, reference: str) -> ShippedVersion:
        """Return a version that this node may run. Raises Failed."""
        if not _REFERENCE_PATTERN.fullmatch(reference):
            raise UsageError(f"{reference[:80]!r} is not the reference of a package")
        if self._is_inline:
            raise Failed("a node with `isolation: inline` cannot run a shipped plugin", "install it there with pip")
        version = await asyncio.to_thread(read_version, self._local_node.layout.state_dir, name, reference)
        if owner := self._plugins.find_clash(version.candidates[0]):
            hint = "rename the entry point, or uninstall the other package and run `covey reload`"
            raise Failed(f"{owner.package} has a plugin called {name} too", hint)
        return version

    async def _switch(self, name: str, version: ShippedVersion | None) -> None:
        cluster_dir = self._local_node.cluster_layout.directory
        reach_step("p1", self._local_node)
        try:
            await self._restart_when_idle(name, version)
            reach_step("p2", self._local_node)
            problem = await self._start_check.find_problem(name)
            if problem and version is not None:  # A version from pip that fails is no reason to keep a shipped one.
                raise Failed(f"{name} {version.candidates[0].version} did not start: {problem}")
            reach_step("p3", self._local_node)
            await self._make_current(cluster_dir, name, version)
        except BaseException:
            await self._restore_current(name)
            raise
        reach_step("p4", self._local_node)

    async def _restart_when_idle(self, name: str, version: ShippedVersion | None) -> None:
        """Restart a plugin once it runs no action. Between the attempts, actions and reloads may begin."""
        async for _ in Poll(1.0, timeout=ACTIONS_WAIT_SECONDS):
            async with self._lock, AsyncExitStack() as stack:
                self._require_joined()
                try:
                    await stack.enter_async_context(self._controllers.drained(self._list_controllers(name)))
                except Busy:
                    continue
                return await self._restart(name, version)
        hint = "apply again when it has finished, or cancel it with `covey resource cancel ID`"
        raise Failed(f"an action of {name} was still running after {ACTIONS_WAIT_SECONDS:g} s", hint)

    def _list_controllers(self, name: str) -> list[str]:
        return [name] if name in self._plugins.controller_names() else []

    async def _restart(self, name: str, version: ShippedVersion | None) -> None:
        had_controller = bool(self._list_controllers(name))
        for plugin in self._plugins.shipped.get(name, ()):
            process = self._host.process_of(plugin)
            self._daemon.crashed.pop(process, None)
            if plugin.group == CONTROLLERS and process in self._daemon.runs.idle:  # It was kept for the next join.
                await self._daemon.runs.end(process, STOP_TIMEOUT_SECONDS, keep=False)
        self._plugins.ship(name, version.candidates if version else ())
        self._host.configure(restart=[name])
        if had_controller or self._list_controllers(name):
            await self._controllers.restart_process(self._plugins.process_of(name))
            await self._controllers.announce(name)

    async def _make_current(self, cluster_dir: Path, name: str, version: ShippedVersion | None) -> None:
        async with self._lock:
            if cluster_dir != self._cluster_dir:
                raise Retry("this node has left the cluster")
            reference = version.reference if version else None
            try:
                await asyncio.to_thread(mark_used, cluster_dir, PLUGIN_CLASS, name, reference)
            except OSError as error:
                raise Failed(f"cannot record the version of {name} in {cluster_dir}: {error.strerror}") from None
            if version is None:
                del self._current[name]
            else:
                self._current[name] = version

    async def _restore_current(self, name: str) -> None:
        """Go back to the current version, and wait for it, because the undo of other resources needs it next."""
        async with self._lock:
            current = self._current.get(name)
            if self._plugins.shipped.get(name) == (current and current.candidates):
                return
            await self._restart(name, current)
        await self._start_check.find_problem(name)
