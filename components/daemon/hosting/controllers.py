"""Restarts the processes of controllers without interrupting their actions."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.plugins.inspector import call_in_new_process
from covey.components.dcm.plugins.installed_classes import InstalledClasses, read_installed_classes
from covey.components.dcm.plugins.status import BUILTIN_PROCESS, CONTROLLERS, PluginList
from covey.components.dcm.settings import CONTROLLER_STATUS_TIMEOUT_SECONDS, DRAIN_TIMEOUT_SECONDS, STOP_TIMEOUT_SECONDS
from covey.components.interfaces.plugins import ControllerAction
from covey.components.interfaces.resources import call_resources
from covey.config.hints.suggestions import format_some
from covey.controllers.runtime.interface import ControllerMethods, RunningOperation, call_controller
from covey.errors import Busy, CoveyError, PluginError
from msgspec.structs import asdict

CONTROLLER_TOPIC = "dcm.controller"
"""Event `{name, process, blocked, removed}`, published when a controller may start or must not run any more."""

MAX_MISFIT_WARNINGS = 20
"""The declarations and conditions that a reload or a restart names for one controller."""

Operations = dict[str, list[RunningOperation]]
"""The running operations by controller."""


class ControllerProcesses:
    """Operations on the processes that run controllers."""

    def __init__(self, local_node: LocalNode, daemon: Daemon, plugins: PluginList) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self._plugins = plugins

    def methods_of(self, name: str, wait: float = 0.0) -> ControllerMethods:
        """Return a controller's methods. Their timeout allows for a method that waits for `wait` seconds."""
        timeout = wait + CONTROLLER_STATUS_TIMEOUT_SECONDS
        return call_controller(self._local_node.bus, service=f"controller.{name}", timeout=timeout)

    def sharing_process(self, names: Iterable[str]) -> list[str]:
        """Return the controllers that stop when the processes of these are restarted."""
        processes = {self._plugins.process_of(name) for name in names}
        return sorted(
            {name for name in self._plugins.controller_names() if self._plugins.process_of(name) in processes}
        )

    async def running_actions(self, names: Iterable[str]) -> list[ControllerAction]:
        return _flatten_actions(await self._call_each(names, lambda controller: controller.running()))

    @asynccontextmanager
    async def drained(self, names: Iterable[str], *, force: bool = False) -> AsyncIterator[None]:
        """Wait for the actions of these controllers and hold off new ones, unless `force`. Raises Busy."""
        # Only controllers that answer a quick call are drained, so that a hung one does not cost the whole wait.
        responding = [] if force else list(await self._call_each(names, lambda controller: controller.running()))
        try:
            wait = DRAIN_TIMEOUT_SECONDS
            remaining = await self._call_each(responding, lambda controller: controller.drain(wait=wait), wait)
            if unfinished := _flatten_actions(remaining):
                raise Busy(
                    f"still running after {DRAIN_TIMEOUT_SECONDS:g} s: {describe_actions(unfinished)}; "
                    "nothing was changed",
                    "retry when it has finished, cancel it with `covey resource cancel ID`, or use --force",
                )
            yield
        finally:
            # Let the controllers that were not restarted accept actions again.
            await self._call_each(responding, lambda controller: controller.drain(wait=0, hold=0))

    async def _call_each(
        self,
        names: Iterable[str],
        request: Callable[[ControllerMethods], Awaitable[list[RunningOperation]]],
        wait: float = 0.0,
    ) -> Operations:
        """Call a method of each controller. Those that are down or hung are omitted, so that they can be stopped."""
        return without_errors(await call_each(names, lambda name: request(self.methods_of(name, wait))))

    async def announce(self, name: str) -> None:
        """Tell the Resource Manager whether it may expect a controller."""
        plugins = self._plugins
        removed = name not in plugins.controller_names()
        blocked = removed or not plugins.has_work(name)
        body = {"name": name, "process": plugins.process_of(name), "blocked": blocked, "removed": removed}
        await self._local_node.bus.publish(CONTROLLER_TOPIC, body)

    async def restart_process(self, process: str) -> None:
        """Restart a process with the current settings, or start or stop it as they require."""
        runs, machine = self._daemon.runs, self._daemon.machine
        self._daemon.crashed.pop(process, None)
        if process in machine.running:
            # The built-in controllers are covey's own code, so a new run in the same process is enough to apply the
            # settings. A third-party controller needs a new process, which imports the code that is on disk now.
            await runs.end(process, STOP_TIMEOUT_SECONDS, keep=process == BUILTIN_PROCESS)
            # `running` is tested again because the node may have left its cluster during the wait. A process whose
            # controllers are now blocked, disabled or uninstalled stays stopped.
            if process in machine.running and process in self._plugins.processes():
                await runs.begin(process, self._local_node.boot_id)
        # The state machine does not know this process yet. It must start it, so that it also stops it later.
        elif machine.running and process in self._plugins.processes():
            self._daemon.feed(lifecycle_events.ControllersRequested((process,)))  # ignored until controllers may run

    async def predict_warnings(self, name: str) -> list[str]:
        """Name what would break if a controller ran the code that is installed now."""
        try:
            directory = self._plugins.shipped_directory(CONTROLLERS, name)
            planned = await call_in_new_process(read_installed_classes, name, directory)
        except (PluginError, OSError) as error:
            planned = InstalledClasses(problem=str(error))
        if planned.problem:
            return [f"controller {name} would fail: {planned.problem}"]
        if planned.classes is None:
            return [f"controller {name} describes its classes when it starts, so they are checked only then"]
        return [f"after the change, {warning}" for warning in await self.misfit_warnings(name, planned.classes)]

    async def misfit_warnings(self, name: str, planned: list[dict[str, Any]] | None = None) -> list[str]:
        """Name the declarations and conditions that do not fit the `planned` classes, or else the running ones."""
        try:
            resources = call_resources(self._local_node.bus, timeout=CONTROLLER_STATUS_TIMEOUT_SECONDS)
            misfits = await resources.misfits(controller=name, planned=planned)
        except CoveyError as error:
            misfits = [f"its declarations and conditions could not be checked: {error.message}"]
        if len(misfits) > MAX_MISFIT_WARNINGS:
            more = len(misfits) - MAX_MISFIT_WARNINGS
            misfits[MAX_MISFIT_WARNINGS:] = [f"{more} more do not fit; see `covey cluster drift` and `covey doctor`"]
        return [f"controller {name}: {misfit}" for misfit in misfits]

    async def wait_until_started(
        self, name: str, seconds: float = CONTROLLER_STATUS_TIMEOUT_SECONDS
    ) -> tuple[str, str]:
        """Wait for a controller to start; return its state (`running`, `failed` or `found`) and the reason."""
        try:
            await self._local_node.bus.wait_for_service(f"controller.{name}", timeout=seconds)
            status = await self.methods_of(name).status()
        except CoveyError:
            crash = self._daemon.crashed.get(self._plugins.process_of(name))
            return ("failed", f"its process ended: {crash}") if crash else ("found", "it has not started yet")
        return ("failed", status.reason) if status.state == "failed" else ("running", "")


def describe_actions(actions: list[ControllerAction]) -> str:
    """Name some running actions in one line."""
    names = [f"{action.cls}.{action.action} {action.id}".rstrip() + f" ({action.seconds:.0f} s)" for action in actions]
    return f"the action{'s' * (len(actions) > 1)} {format_some(names, 3)}"


def _flatten_actions(responses: Operations) -> list[ControllerAction]:
    return [ControllerAction(name, **asdict(each)) for name, running in sorted(responses.items()) for each in running]
