"""Runs a whole node in one process (`isolation: inline`), with tasks in place of child processes."""

import asyncio
import logging
import signal
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

from covey.bus.loop import run
from covey.bus.rpc.client import connect
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.server.broker_service import run_broker
from covey.components.dcm.node.spawner import Exit
from covey.components.dcm.storage.layout import Layout
from covey.components.system.hangup import sighup_reloads
from covey.components.system.thread_reserve import PoolWithReserve
from covey.config.priority import drop_priority
from covey.controllers.commands.orphans import kill_descendants_at_exit
from covey.errors import CoveyError
from covey.plugins import log_handlers
from covey.plugins.discovery import CORE
from covey.plugins.manager import PluginManager

from . import printed_output, systemd_notify
from .child import (
    TERMINATION_SIGNALS,
    broker_settings,
    bus_endpoint_of,
    flatten_exceptions,
    is_plugin,
    is_third_party,
    run_connected,
    set_up_logging,
    summarize_failure,
)
from .component_thread import ComponentThreads

log = logging.getLogger(__name__)


class TaskSpawner:
    """A `Spawner` that runs tasks, each with its own bus connection.

    If `socket` names the broker's local socket, plugin components run on threads and connect to it.
    """

    def __init__(self, endpoint: str, plugins: PluginManager, reload: asyncio.Event, socket: str = "") -> None:
        self._socket = socket
        self._threads = ComponentThreads()
        self.reload = reload
        self._endpoint = endpoint
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._exits: asyncio.Queue[Exit] = asyncio.Queue()
        self._plugins = plugins
        self._stop_deadlines: dict[str, float] = {}

    async def start(self, name: str) -> None:
        """Start a task unless it runs."""
        if name not in self._tasks:
            self._tasks[name] = asyncio.get_running_loop().create_task(self._run(name), name=name)

    async def stop(self, name: str, deadline: float) -> None:
        """Cancel a task and wait for its end, at most `deadline` seconds."""
        task = self._tasks.pop(name, None)
        if task:
            task.cancel()
            now = asyncio.get_running_loop().time
            self._stop_deadlines[name] = now() + deadline
            while not task.done() and now() < self._stop_deadlines[name]:
                await asyncio.wait([task], timeout=self._stop_deadlines[name] - now())

    def extend_stop(self, name: str, seconds: float) -> None:
        """Wait at least `seconds` from now for a cancelled task, and have systemd wait too."""
        deadline = asyncio.get_running_loop().time() + seconds
        self._stop_deadlines[name] = max(self._stop_deadlines.get(name, 0.0), deadline)
        systemd_notify.extend_timeout(seconds)

    def configure(self, config: Any) -> None:
        """Apply the log level. Tasks get their other settings from the DCM."""
        log_handlers.set_node_level(config.log.level)

    async def exits(self) -> AsyncIterator[Exit]:
        """Yield every unexpected exit."""
        while True:
            yield await self._exits.get()

    async def close(self) -> None:
        """Stop all tasks."""
        for name in list(self._tasks):
            await self.stop(name, 5.0)

    async def _run(self, name: str) -> None:
        reason = "it returned"
        try:
            if self._socket and is_third_party(name, self._plugins):  # Without a socket, the process is a test's.
                kill_descendants_at_exit(owns_group=False)
            if self._socket and is_plugin(name) and not name.startswith("controller:"):
                await self._threads.run(name, partial(run_connected, self._socket, self._plugins, name, own_loop=True))
            else:
                await run_connected(self._endpoint, self._plugins, name)
        except Exception as error:
            expected = all(isinstance(cause, CoveyError) for cause in flatten_exceptions(error))
            reason = summarize_failure(error)
            log.error("%s: %s", name, reason, exc_info=None if expected else error)
        # A task that was asked to stop has already been removed.
        if self._tasks.get(name) is asyncio.current_task():
            del self._tasks[name]
            self._exits.put_nowait(Exit(name, 1, reason))


async def run_node(
    config: Any,
    shutdown: asyncio.Event,
    listening: asyncio.Future[str] | None = None,
    reload: asyncio.Event | None = None,
    *,
    threads: bool = False,
    on_serving: Callable[[], None] = lambda: None,
) -> None:
    """Run a node until `shutdown` is set and it has left its cluster.

    `listening` receives the in-process bus endpoint. Setting `reload` reloads the node file. With `threads`, each
    plugin component has its own event loop, which a virtual clock does not control.
    """
    from covey.components.daemon import dcm_service

    plugins = PluginManager()
    plugins.load("covey.components", CORE)
    async with run_broker(await asyncio.to_thread(broker_settings, config, plugins)) as (broker, _):
        if listening is not None:
            listening.set_result(broker.endpoint)
        spawner = TaskSpawner(
            broker.endpoint, plugins, reload or asyncio.Event(), bus_endpoint_of(config) if threads else ""
        )
        try:
            async with connect(endpoint=broker.endpoint, name="dcm", component=True) as bus:
                # The DCM gets its own manager, which shows the reported state of controllers without loading any.
                await dcm_service.main(config, bus, PluginManager(), spawner, shutdown, on_serving)
        finally:
            await spawner.close()


async def _notify_systemd(serving: asyncio.Event, shutdown: asyncio.Event) -> None:
    """Report readiness, watchdog pings and shutdown to systemd."""
    await serving.wait()
    if not shutdown.is_set():
        systemd_notify.notify_systemd("READY=1")
    while not shutdown.is_set():
        interval = systemd_notify.watchdog_interval()
        if interval is not None:
            systemd_notify.notify_systemd("WATCHDOG=1")
        await wait_for_event(shutdown, interval)
    systemd_notify.notify_systemd("STOPPING=1")


def run_inline(config: Any) -> int:
    """Run a node in the foreground until SIGTERM or SIGINT; returns the exit code."""

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(PoolWithReserve())
        serving, shutdown, reload = asyncio.Event(), asyncio.Event(), asyncio.Event()
        for number in TERMINATION_SIGNALS:
            asyncio.get_running_loop().add_signal_handler(number, shutdown.set)
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, (reload if sighup_reloads() else shutdown).set)
        notifier = asyncio.ensure_future(_notify_systemd(serving, shutdown))
        try:
            await run_node(config, shutdown, reload=reload, threads=True, on_serving=serving.set)
        finally:
            notifier.cancel()

    drop_priority()  # The controllers run in this process, and what they start would inherit it.
    set_up_logging("node", Layout(config.node.state_dir).node_log, queued=True)
    with printed_output.redirect_to_log():
        run(main())
    return 0
