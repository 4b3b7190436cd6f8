"""Finds out whether a plugin that was just restarted works."""

import asyncio

from covey.bus.polling import Poll
from covey.components.dcm.lifecycle.driver import JOINED_STATES
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.plugins.status import PluginList
from covey.components.interfaces.resources import call_resources
from covey.errors import CoveyError, Retry

from .controllers import ControllerProcesses
from .host import ComponentHost

START_WAIT_SECONDS = 120.0
"""The limit for a plugin that neither starts nor fails. Its import, `__init__` and discovery have shorter ones."""

STEADY_SECONDS = 1.0
"""How long a result must last if it may be premature. A component counts as running before its first line has run."""

CHECK_INTERVAL_SECONDS = 0.05


class _NotStarted(Exception):
    """The plugin has failed, or has taken too long."""


class StartCheck:
    """Waits for the controller and the component of one name. One that this node does not enable counts as started."""

    def __init__(
        self, rpc: RpcContext, plugins: PluginList, host: ComponentHost, controllers: ControllerProcesses
    ) -> None:
        self._bus = rpc.local_node.bus
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._host = host
        self._controllers = controllers

    async def find_problem(self, name: str) -> str:
        """Return why the plugin has not started and discovered, or "". Raises Retry if the node leaves meanwhile."""
        deadline = asyncio.get_running_loop().time() + START_WAIT_SECONDS
        try:
            await self._wait_for_controller(name, deadline)
            await self._wait_for_component(name, deadline)
        except _NotStarted as error:
            return str(error)
        return ""

    async def _wait_for_controller(self, name: str, deadline: float) -> None:
        now, failing_since = asyncio.get_running_loop().time, None
        async for _ in Poll(CHECK_INTERVAL_SECONDS, timeout=deadline - now()):
            self._require_joined()
            if name not in self._plugins.controller_names() or not self._plugins.has_work(name):
                return
            state, reason = await self._read_controller_state(name)
            if state == "done":
                return
            if state != "failed":
                failing_since = None
            elif failing_since is None:  # The Resource Manager may still be reporting the exit of the former process.
                failing_since = now()
            elif now() - failing_since > STEADY_SECONDS:
                raise _NotStarted(reason)
        raise _NotStarted(f"its first discovery was not stored within {START_WAIT_SECONDS:g} s")

    async def _read_controller_state(self, name: str) -> tuple[str, str]:
        """Return whether the first discovery is `done`, has `failed` or is `late`, and why. Raises _NotStarted."""
        if crash := self._daemon.crashed.get(self._plugins.process_of(name)):
            raise _NotStarted(f"its process ended: {crash}")
        try:
            discoveries = await call_resources(self._bus).discover(wait=0)
            status = await self._controllers.methods_of(name).status()
        except CoveyError:
            return "late", ""
        if status.state == "failed":
            raise _NotStarted(status.reason)
        return next(((each.state, each.reason) for each in discoveries if each.name == name), ("late", ""))

    async def _wait_for_component(self, name: str, deadline: float) -> None:
        now, machine, reason = asyncio.get_running_loop().time, self._host.machine, ""
        async for _ in Poll(CHECK_INTERVAL_SECONDS, timeout=deadline - now()):
            self._require_joined()
            hosted = machine.plugins.get(name)
            if hosted is None:
                return
            if hosted.outdated or hosted.removed or hosted.phase == "inspecting":
                continue
            state, reason = machine.status(name)
            if state in ("failed", "incompatible"):
                raise _NotStarted(reason)
            if not hosted.enabled or hosted.inspection.declaration is None:
                return
            if hosted.running_since is None:
                continue
            # A component counts as running until its process has ended, which may take seconds.
            if exit_reason := self._host.exit_reason(hosted.declared.name):
                raise _NotStarted(exit_reason)
            if now() - hosted.running_since > STEADY_SECONDS:
                return
        raise _NotStarted(f"it was not running within {START_WAIT_SECONDS:g} s: {reason or 'it is still loading'}")

    def _require_joined(self) -> None:
        if self._daemon.machine.state not in JOINED_STATES:
            raise Retry(f"this node is {self._daemon.machine.state}")
