"""Boot steps 17 to 24 and the component's background tasks.

Broker events identify processes, not services. A process connects before it has loaded its controllers, so each
controller's service is awaited separately.
"""

import asyncio
import logging
import random
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from covey.bus.messages import CLIENT_TOPIC, GOODBYE
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.interfaces.dcm import call_dcm
from covey.errors import CoveyError
from covey.plugins import debugger

from .classes.builtin import builtin_class_versions, builtin_controller_names
from .classes.class_publisher import ClassPublisher
from .classes.version_exchange import Member, VersionExchange
from .host import ResourcesHost
from .messages import (
    BuiltinClassesLoaded,
    ControllerAppeared,
    ControllerEntry,
    ControllerGone,
    ControllerRemoved,
    ControllersListed,
    ControllerStarted,
    IntervalsConfigured,
    RegistryOpened,
)
from .settings import settings_from_node_config

log = logging.getLogger(__name__)

CONTROLLERS_START_TIMEOUT_SECONDS = 60.0
"""Timeout in seconds for the DCM to start the controllers, allowing for a hung import."""

SERVICE_TIMEOUT_SECONDS = 30.0
"""Seconds allowed between a process connecting and serving its controllers."""

DEDICATED_PROCESS_PREFIX = "controller:"
"""Name prefix of a process dedicated to one controller."""

BLOCK_TOPIC = "dcm.controller"
"""The DCM event `{name, process, blocked, removed}`, published when a controller may or may not run."""

BUILTIN_CLASSES_CACHE_KEY = "shipped"
"""The key in `context.kept` that caches the built-in classes."""

RETRY_SECONDS = (1.0, 2.0)
"""Back-off in seconds."""

ALWAYS_SWEEP_MAX_NODES = 16
"""Finding the resources of undefined nodes reads all resources. In a larger cluster, a node without a registry server
does so only with a probability that keeps the average cost of a start at that of this size."""


class Boot:
    """Runs the boot steps, then reports controller starts and exits to the state machine."""

    def __init__(self, host: ResourcesHost) -> None:
        context, machine, runner = host.context, host.machine, host.runner
        self._host = host
        self._context = context
        self._machine = machine
        self._feed = runner.feed
        self._cluster = host.cluster
        self._background = host.background
        self._version_exchange = VersionExchange(context.bus, context.local.node, runner.feed, self._set_members)
        self._class_publisher = ClassPublisher(context.bus, context.local.node, machine)
        self._registry_loaded = asyncio.Event()
        self._named_nodes_version = ""  # The version of the node table whose names are known.
        self._awaited_controllers: set[str] = set()
        self._controllers_by_process: dict[str, list[str]] = {}
        self._dcm_reports: asyncio.Queue[tuple[str, dict[str, Any]]] = asyncio.Queue()
        runner.on("loaded", lambda _: self._registry_loaded.set())
        runner.on("broadcast_versions", self._version_exchange.queue_broadcast)
        runner.on("publish_classes", lambda _: self._class_publisher.changed.set())
        runner.on("boot_step", lambda body: self._dcm_reports.put_nowait(("boot_step", body)))
        runner.on("plugin_state", lambda body: self._dcm_reports.put_nowait(("plugin_state", body)))

    async def run(self) -> None:
        """Run steps 17 to 21, then track controllers until cancelled. The state machine reports steps 22 to 24."""
        context = self._context
        await context.step(17, f"read the local configuration of node {context.local.node_name}")
        await context.need("registry.writes")
        # `registry.writes` is ready only after the identity check, which fetches the cluster's controller settings.
        settings = settings_from_node_config((await context.refresh()).settings)
        self._feed(IntervalsConfigured(settings.poll_intervals, settings.discovery_intervals))
        self._feed(RegistryOpened())
        await self._registry_loaded.wait()
        await context.step(18, "loaded this node's resources from the registry")
        self._background.start(self._version_exchange.follow(), "following sys.resources")
        self._background.start(self._version_exchange.broadcast(), "broadcasting class versions")
        self._background.start(self._class_publisher.run(), "publishing classes to the broker")
        if BUILTIN_CLASSES_CACHE_KEY not in context.kept:  # The files cannot change while this process runs.
            context.kept[BUILTIN_CLASSES_CACHE_KEY] = await context.run_blocking(
                builtin_class_versions, context.local.settings
            )
        self._feed(BuiltinClassesLoaded(context.kept[BUILTIN_CLASSES_CACHE_KEY]))
        await self._version_exchange.own_broadcast_delivered.wait()
        differences = self._machine.versions.class_differences()
        await context.step(19, "; ".join(differences) or "class versions announced, no known differences")
        await context.ready("resources")
        await context.step(20, "ready")
        is_sampled = random.random() * len(context.local.nodes) <= ALWAYS_SWEEP_MAX_NODES
        if is_sampled or context.local.node in context.local.registry_servers:
            self._background.start(self._delete_undefined_nodes_resources(), "sweeping")
        async with context.bus.subscribe(CLIENT_TOPIC) as client_events:
            self._background.start(self._follow_blocks(), "watching blocked controllers")
            self._controllers_by_process, stopped = await self._start_controllers()
            names = sorted(name for controllers in self._controllers_by_process.values() for name in controllers)
            await context.step(21, f"started the controllers: {', '.join(names) or 'none'}")
            self._background.start(self._send_dcm_reports(), "reporting to the DCM")
            self._feed(ControllersListed(tuple(ControllerEntry(name, "starting") for name in names)))
            for name in sorted(stopped.keys() - names):
                self._feed(ControllerGone(name, stopped[name]))
            self._start_waiting_for(names)
            self._host.on_controllers_listed()
            async for event in client_events:
                if event.welcome:
                    continue  # This retained event predates the start of the controllers.
                names = self._controllers_by_process.get(event.body.get("party", ""), [])
                if event.body.get("state") == "gone":
                    reason = event.body.get("reason", "")
                    message = "its process exited" if reason == GOODBYE else f"its process exited: {reason}"
                    for name in names:
                        self._feed(ControllerGone(name, message))
                else:
                    self._start_waiting_for(names)

    def _set_members(self, members: list[Member]) -> None:
        self._host.on_members(members)
        if any(node not in self._cluster.names for node, _, _ in members):
            self._background.start(self._learn_node_names(), "reading the node names")

    async def _learn_node_names(self) -> None:
        with suppress(CoveyError):  # A failure is harmless, because each listing of resources reads the names too.
            local = await call_dcm(self._context.bus).local(since=self._named_nodes_version)
            self._cluster.names.learn((local.changed_nodes or local.nodes).values())
            self._named_nodes_version = local.nodes_version or ""

    async def _delete_undefined_nodes_resources(self) -> None:
        try:
            count = await self._cluster.delete_undefined_nodes_resources()
        except CoveyError as error:
            log.info("cannot delete resources of undefined nodes: %s", error)
            return
        if count:
            log.info("deleted %d resources of nodes that are no longer defined", count)

    async def _start_controllers(self) -> tuple[dict[str, list[str]], dict[str, str]]:
        """Return the controllers of each process that the DCM started, and why it did not start the other ones."""
        settings = self._context.local.settings
        start = call_dcm(self._context.bus, timeout=CONTROLLERS_START_TIMEOUT_SECONDS).controllers_start
        result = await RetryDelay(*RETRY_SECONDS).until_success(
            start, partial(log.warning, "cannot start the controllers: %s")
        )
        builtin_names = await self._context.run_blocking(builtin_controller_names, settings)
        processes = {
            process: [process.removeprefix(DEDICATED_PROCESS_PREFIX)]
            if process.startswith(DEDICATED_PROCESS_PREFIX)
            else builtin_names
            for process in result.processes
        }
        return processes, result.stopped

    async def _follow_blocks(self) -> None:
        """Track the controllers that are blocked, unblocked or uninstalled while the node runs."""
        async for event in self._context.bus.subscribe(BLOCK_TOPIC):
            if event.welcome:
                continue  # The list of started controllers already reflects this retained event.
            name = event.body["name"]
            if event.body.get("removed"):
                for names in self._controllers_by_process.values():
                    names[:] = [other for other in names if other != name]
                self._feed(ControllerRemoved(name))
                continue
            if event.body["blocked"]:
                self._feed(ControllerGone(name, "it is blocked", is_blocked=True))
                continue
            names = self._controllers_by_process.setdefault(event.body["process"], [])
            if name not in names:
                names.append(name)
            self._feed(ControllerStarted(name))
            self._start_waiting_for([name])

    def _start_waiting_for(self, names: Iterable[str]) -> None:
        for name in names:
            if name not in self._awaited_controllers:
                self._awaited_controllers.add(name)
                self._background.start(self._wait_for_controller(name), f"waiting for {name}")

    async def _wait_for_controller(self, name: str) -> None:
        try:
            timeout = max(SERVICE_TIMEOUT_SECONDS, debugger.min_deadline())
            await self._context.bus.wait_for_service(f"controller.{name}", timeout=timeout)
        except CoveyError as error:
            log.info("controller %s: %s", name, error)  # The state machine has its own timeout.
            return
        finally:
            self._awaited_controllers.discard(name)
        self._feed(ControllerAppeared(name))

    async def _send_dcm_reports(self) -> None:
        """Report boot steps and controller states to the DCM in order, retrying each until it is acknowledged."""

        async def send(kind: str, body: dict[str, Any]) -> None:
            if kind == "boot_step":
                await self._context.step(body["step"], body["event"], body["how"], heard=True)
            else:
                await call_dcm(self._context.bus).plugin_state(**body)

        retry = RetryDelay(*RETRY_SECONDS)
        while True:
            kind, body = await self._dcm_reports.get()
            await retry.until_success(
                partial(send, kind, body), partial(log.warning, "cannot report %s to the DCM: %s", kind)
            )
