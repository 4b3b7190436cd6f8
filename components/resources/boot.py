"""Boot steps 17 to 24 and the component's background tasks.

Broker events identify processes, not services. A process connects before it has loaded its controllers, so each
controller's service is awaited separately.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Iterable
from typing import Any

from ...bus.messages import CLIENT_TOPIC, GOODBYE
from ...bus.rpc.component_context import ComponentContext
from ...bus.rpc.driver import Background
from ...errors import CoveyError
from .classes.builtin import shipped_names, shipped_versions
from .classes.class_publisher import ClassPublisher
from .classes.version_exchange import VersionExchange
from .conditions.definition_watch import follow
from .effects import EffectRunner
from .machine import ResourcesMachine
from .messages import (
    ClassesKnown,
    ControllerAppeared,
    ControllerGone,
    ControllerRemoved,
    ControllersListed,
    Entry,
    Opened,
)
from .rpc.cluster_queries import ClusterQueries

log = logging.getLogger(__name__)

CONTROLLERS_TIMEOUT = 60.0
"""Timeout in seconds for the DCM to start the controllers, allowing for a hung import."""

LOOK_TIMEOUT = 30.0
"""Seconds allowed between a process connecting and serving its controllers."""

ONE_CONTROLLER = "controller:"
"""Name prefix of a process dedicated to one controller."""

BLOCK_TOPIC = "dcm.controller"
"""The DCM event `{name, process, blocked, removed}`, published when a controller may or may not run."""

SHIPPED = "shipped"
"""The key in `context.kept` that caches the built-in classes."""

PAUSE = 1.0
"""Retry delay in seconds."""

SMALL_CLUSTER = 16
"""Looking for the resources of undefined nodes reads all resources. In a larger cluster, a node without a registry
server does it only by chance, so that the average cost of a start stays that of this size."""


class Boot:
    """Runs the boot steps, then reports controller starts and exits to the state machine."""

    def __init__(
        self,
        context: ComponentContext,
        machine: ResourcesMachine,
        orders: EffectRunner,
        cluster: ClusterQueries,
        background: Background,
    ) -> None:
        self._context = context
        self._machine = machine
        self._feed = orders.feed
        self._cluster = cluster
        self._background = background
        self._agreement = VersionExchange(context.bus, context.local.node, orders.feed)
        self._describing = ClassPublisher(context.bus, context.local.node, machine)
        self._loaded = asyncio.Event()
        self._sought: set[str] = set()  # controllers whose service is awaited
        self._processes: dict[str, list[str]] = {}  # those that run controllers, each with its own
        self._told: asyncio.Queue[tuple[str, dict[str, Any]]] = asyncio.Queue()
        orders.on("loaded", lambda _: self._loaded.set())
        orders.on("tell_classes", self._agreement.tell)
        orders.on("describe_classes", lambda _: self._describing.changed.set())
        orders.on("boot_step", lambda body: self._told.put_nowait(("boot_step", body)))
        orders.on("plugin_state", lambda body: self._told.put_nowait(("plugin_state", body)))

    async def run(self) -> None:
        """Run steps 17 to 21, then track controllers until cancelled. The state machine reports steps 22 to 24."""
        context = self._context
        await context.step(17, f"read the local configuration of node {context.local.node}")
        await context.need("registry.writes")
        self._feed(Opened())
        await self._loaded.wait()
        await context.step(18, "loaded this node's resources from the registry")
        self._background.start(self._agreement.follow(), "following sys.resources")
        self._background.start(self._agreement.broadcast(), "broadcasting class versions")
        self._background.start(self._describing.run(), "publishing classes to the broker")
        if SHIPPED not in context.kept:  # the files are those of this process's code, in every life of it
            context.kept[SHIPPED] = await context.run_blocking(shipped_versions, context.local.settings)
        self._feed(ClassesKnown(context.kept[SHIPPED]))
        await self._agreement.agreed.wait()
        differences = [found for found in self._machine.versions.differences() if found.startswith("class ")]
        await context.step(19, "; ".join(differences) or "class versions announced, no known differences")
        await context.ready("resources")
        await context.step(20, "ready")
        if (
            random.random() * len(context.local.nodes) <= SMALL_CLUSTER
            or context.local.node in context.local.registry_servers
        ):
            self._background.start(self._sweep(), "sweeping")
        async with context.bus.subscribe(CLIENT_TOPIC) as parties:
            self._background.start(self._follow_blocks(), "watching blocked controllers")
            self._processes, stopped = await self._start_controllers()
            names = sorted(name for each in self._processes.values() for name in each)
            await context.step(21, f"started the controllers: {', '.join(names) or 'none'}")
            self._background.start(self._tell(), "reporting to the DCM")
            self._feed(ControllersListed(tuple(Entry(name, "starting") for name in names)))
            for name in sorted(stopped.keys() - names):
                self._feed(ControllerGone(name, stopped[name]))
            self._await(names)
            self._background.start(follow(context.bus, self._feed), "following the conditions")
            async for event in parties:
                if event.welcome:
                    continue  # from before the controllers were started
                names = self._processes.get(event.body.get("party", ""), [])
                if event.body.get("state") == "gone":
                    how = event.body.get("reason", "")
                    for name in names:
                        self._feed(ControllerGone(name, "its process exited" + ("" if how == GOODBYE else f": {how}")))
                else:
                    self._await(names)

    async def _sweep(self) -> None:
        try:
            swept = await self._cluster.sweep()
        except CoveyError as problem:
            log.info("cannot delete resources of undefined nodes: %s", problem)
            return
        if swept:
            log.info("deleted %d resources of nodes that are no longer defined", swept)

    async def _start_controllers(self) -> tuple[dict[str, list[str]], dict[str, str]]:
        """Return the controllers of each process that the DCM started, and why it did not start the other ones."""
        settings = self._context.local.settings
        while True:
            try:
                found = await self._context.bus.call("dcm", "controllers_start", timeout=CONTROLLERS_TIMEOUT)
                break
            except CoveyError as problem:
                log.warning("cannot start the controllers: %s", problem)
                await asyncio.sleep(PAUSE)
        shipped = await self._context.run_blocking(shipped_names, settings)
        processes = {
            process: [process.removeprefix(ONE_CONTROLLER)] if process.startswith(ONE_CONTROLLER) else shipped
            for process in found["processes"]
        }
        return processes, found["stopped"]

    async def _follow_blocks(self) -> None:
        """Expect a controller that may run again, and no more one that may not."""
        async for event in self._context.bus.subscribe(BLOCK_TOPIC):
            if event.welcome:
                continue  # the DCM started what may run now
            name = event.body["name"]
            if event.body.get("removed"):
                for names in self._processes.values():
                    names[:] = [each for each in names if each != name]
                self._feed(ControllerRemoved(name))
                continue
            if event.body["blocked"]:
                self._feed(ControllerGone(name, "it is blocked"))
                continue
            names = self._processes.setdefault(event.body["process"], [])
            if name not in names:
                names.append(name)
            self._await([name])

    def _await(self, names: Iterable[str]) -> None:
        for name in names:
            if name not in self._sought:
                self._sought.add(name)
                self._background.start(self._look_out(name), f"waiting for {name}")

    async def _look_out(self, name: str) -> None:
        try:
            await self._context.bus.wait_for_service(f"controller.{name}", timeout=LOOK_TIMEOUT)
        except CoveyError as problem:
            log.info("controller %s: %s", name, problem)  # the machine misses it in its own time
            return
        finally:
            self._sought.discard(name)
        self._feed(ControllerAppeared(name))

    async def _tell(self) -> None:
        """Tell the DCM the boot's steps and the controllers' states, in their order, each until it was heard."""
        while True:
            what, body = await self._told.get()
            while True:
                try:
                    if what == "boot_step":
                        await self._context.step(body["step"], body["event"], body["how"], heard=True)
                    else:
                        await self._context.bus.call("dcm", "plugin_state", **body)
                    break
                except CoveyError as problem:
                    log.warning("cannot report %s to the DCM: %s", what, problem)
                    await asyncio.sleep(PAUSE)
