"""The DCM's entry point: wires up its parts and serves the `dcm` RPC methods."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ...bus.rpc.client import Client
from ...plugins.discovery import CORE
from ...plugins.hookspecs import Component
from ...plugins.manager import PluginManager
from .apply.network_sections import NetworkSections
from .enrolment.driver import Enroller
from .enrolment.local_state import LocalState
from .enrolment.sponsor import SponsorHandlers
from .hosting.controllers import ControllerProcesses
from .hosting.host import ComponentHost
from .identity.sources import installed_sources
from .lifecycle.adapter_monitor import AdapterMonitor
from .lifecycle.driver import Daemon
from .lifecycle.relocator import Relocator
from .lifecycle.watcher import Watcher
from .membership.define_driver import Definer
from .membership.undefine import Undefiner
from .model import dependencies
from .move.driver import Mover
from .node import lifecycle_events
from .node.plugin_status import PluginList
from .node.spawner import Spawner
from .node.state import LocalNode
from .rpc.balance import BalanceHandlers
from .rpc.cluster_file import ClusterFileHandlers
from .rpc.clusters import ClusterHandlers
from .rpc.components import ComponentHandlers
from .rpc.context import RpcContext
from .rpc.denial_audit import Denials
from .rpc.doctor import DoctorHandlers
from .rpc.logs import LogHandlers
from .rpc.modify import ModifyHandlers
from .rpc.networks import NetworkHandlers
from .rpc.nodes import NodeHandlers
from .rpc.plugins import PluginHandlers
from .rpc.registry_servers import ServerHandlers
from .rpc.reload import ReloadHandlers
from .rpc.trust import TrustHandlers
from .settings import SHUTDOWN_TIME, STOP_TIME

log = logging.getLogger(__name__)


@dataclass
class DcmContext:
    """The DCM's dependencies."""

    config: Any
    state_dir: Path
    spawner: Spawner
    bus: Client
    plugins: PluginManager
    shutdown: asyncio.Event


async def main(context: DcmContext) -> None:
    """Run the DCM until the node has shut down gracefully or one of its tasks fails."""
    sources = installed_sources(context.plugins)
    core = core_components(context.plugins)
    graphs = dependencies.build(core)
    home = await asyncio.to_thread(LocalNode, context.config, context.state_dir, context.bus, sources)
    await _recover(home, context.spawner)

    order = tuple(name for name in graphs.order if name != "dcm")
    daemon = Daemon(home, context.spawner, lifecycle_events.Plan(order, dict(graphs.offered_by)))
    definer = Definer(home, daemon)
    plugins = PluginList(context.plugins, home.settings["controllers"], home.settings["components"])
    plugins.blocked = home.blocked
    daemon.hosted = host = ComponentHost(home, daemon, plugins, core)
    daemon.retired = lambda process: process not in order and process not in plugins.processes()
    controllers = ControllerProcesses(home, daemon, plugins)
    watcher = Watcher(home, daemon)
    mover = Mover(home, daemon)
    section = getattr(context.config, "cluster", None)
    relocator = Relocator(home, daemon, watcher, section.endpoints(home.port) if section else ())
    adapters = AdapterMonitor(home, relocator.host_changed)
    rpc, undefiner = RpcContext(home, daemon), Undefiner(home, daemon)
    enrolment = LocalState(home, daemon)
    nodes = NodeHandlers(rpc, definer, undefiner, watcher, mover)
    networks = NetworkHandlers(rpc, watcher, host.graphs)
    plugin_handlers = PluginHandlers(rpc, plugins, host, controllers)
    reload = ReloadHandlers(rpc, plugins, host, controllers, plugin_handlers.lock)
    verbs = rpc_methods(
        nodes,
        networks,
        relocator,
        plugin_handlers,
        reload,
        BalanceHandlers(rpc, mover),
        ClusterFileHandlers(rpc, host, NetworkSections(home, watcher, networks.services)),
        ClusterHandlers(rpc, undefiner),
        ComponentHandlers(rpc, plugins, host),
        DoctorHandlers(rpc, plugins, nodes.cluster_status, networks.network_measure, lambda: host.machine.functions),
        LogHandlers(home),
        ModifyHandlers(rpc, watcher),
        ServerHandlers(rpc),
        SponsorHandlers(rpc, enrolment, definer, watcher),
        TrustHandlers(rpc, definer, undefiner, enrolment),
    )
    mover.start()  # before anybody can ask whether a move is under way
    denials = Denials(home)
    async with context.bus.serve("dcm", verbs) as served:
        served.on_denied = denials.note
        works = (
            daemon.run(),
            host.run(),
            definer.run(),
            watcher.run(),
            mover.run(),
            relocator.run(),
            adapters.run(),
            reload.reload_when_told(context.spawner.reload),
            Enroller(rpc, enrolment, definer).run(),
        )
        tasks: list[asyncio.Task[None]] = [asyncio.ensure_future(work) for work in works]
        ended: asyncio.Task[Any] = asyncio.ensure_future(context.shutdown.wait())
        try:
            daemon.start()
            await asyncio.wait([*tasks, ended], return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done():
                    task.result()
            daemon.feed(lifecycle_events.OfflineAsked("the daemon is shutting down", operator=False))
            async with daemon.stop_extensions.timeout(SHUTDOWN_TIME):
                await daemon.settled(("undefined", "offline", "failed"))
        except TimeoutError:
            log.error("the node did not leave within %g s", SHUTDOWN_TIME)
        finally:
            for task in (*tasks, ended):
                task.cancel()
            await asyncio.gather(*tasks, ended, return_exceptions=True)
            await denials.close()
            await definer.close()
            await daemon.close()


async def _recover(home: LocalNode, spawner: Spawner) -> None:
    """Load the local state, and clean up after an earlier DCM or daemon that crashed."""
    for cluster_id in await asyncio.to_thread(_look_around, home):
        await home.audit("dcm", "local_erased", "done", cluster=cluster_id, reason="cleanup after a crash")
    await home.tell_repairs()
    await home.tell_broker(again=True)
    for name in sorted(getattr(spawner, "running", ()), reverse=True):
        await spawner.stop(name, STOP_TIME)


def rpc_methods(*groups: object) -> dict[str, Callable[..., Any]]:
    """Return the `@verb` methods of the handler groups by name. Raises ValueError for a duplicate name."""
    methods: dict[str, Callable[..., Any]] = {}
    for group in groups:
        for name, _ in inspect.getmembers(type(group), lambda member: hasattr(member, "__covey_role__")):
            if name in methods:
                raise ValueError(f"duplicate RPC method {name!r}")
            methods[name] = getattr(group, name)
    return methods


def core_components(plugins: PluginManager) -> list[Component]:
    """Return the declarations of the core components. Hook wrappers see them, but cannot change them."""

    def declared_by(manager: PluginManager) -> list[Component]:
        manager.load("covey.components", CORE)
        return [component for plugin, component in manager.call("covey_component") if plugin in CORE]

    core = declared_by(PluginManager(safe=True))
    wrapped = declared_by(plugins)
    if changed := [one.name for one in core if one not in wrapped]:
        log.warning("ignoring a hook wrapper's changes to the core components %s", ", ".join(changed))
    return core


def _look_around(home: LocalNode) -> list[str]:
    """Finish what a crash left, then read who this node is. A damaged file stops the sweep, not the daemon."""
    home.load()
    swept: list[str] = []
    if not home.problem:
        swept = home.store.sweep()
        home.load()
    if home.replica is not None:
        home.store.mend_spares(home.replica)
        home.selection = home.scan()
    home.read_original()
    return swept
