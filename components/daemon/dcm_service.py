"""The DCM's entry point: wires up its parts and serves the `dcm` RPC methods."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import rpc_methods
from covey.components.dcm.enrolment.driver import Enroller
from covey.components.dcm.enrolment.local_state import LocalState
from covey.components.dcm.enrolment.member_search import MemberSearch
from covey.components.dcm.enrolment.sponsor import SponsorHandlers
from covey.components.dcm.identity.sources import installed_sources
from covey.components.dcm.lifecycle.adapter_monitor import AdapterMonitor
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.lifecycle.outdated_nodes import OutdatedNodes
from covey.components.dcm.lifecycle.relocator import Relocator
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.lifecycle.watcher import Watcher
from covey.components.dcm.membership.cluster_handlers import ClusterHandlers
from covey.components.dcm.membership.define_driver import DefineDriver
from covey.components.dcm.membership.excluded_hosts import StrandedHostRecorder
from covey.components.dcm.membership.modify_handlers import ModifyHandlers
from covey.components.dcm.membership.removal_handlers import RemovalHandlers
from covey.components.dcm.membership.server_handlers import ServerHandlers
from covey.components.dcm.membership.stopped_cluster import StoppedCluster
from covey.components.dcm.membership.token_handlers import TrustHandlers
from covey.components.dcm.membership.undefine import Undefiner
from covey.components.dcm.move.balance_handlers import BalanceHandlers
from covey.components.dcm.move.driver import Mover
from covey.components.dcm.network_handlers import NetworkHandlers
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.spawner import RestartingSpawner, Spawner
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.node_handlers import NodeHandlers
from covey.components.dcm.plugins import dependencies
from covey.components.dcm.plugins.status import PluginList
from covey.components.dcm.settings import SHUTDOWN_TIMEOUT_SECONDS, STOP_TIMEOUT_SECONDS
from covey.components.dcm.status.handlers import StatusHandlers
from covey.plugins import management
from covey.plugins.discovery import CORE
from covey.plugins.hookspecs import Component
from covey.plugins.manager import PluginManager
from covey.plugins.middleware import InstalledMiddleware

from .denial_audit import DenialAuditor
from .hosting.component_handlers import ComponentHandlers
from .hosting.controllers import ControllerProcesses
from .hosting.feature_handlers import FeatureHandlers
from .hosting.host import ComponentHost
from .hosting.listing import ListingHandlers
from .hosting.plugin_handlers import PluginHandlers
from .hosting.shipping import ShippingHandlers
from .readiness_handlers import ReadinessHandlers
from .reload import ReloadHandlers
from .restart import RestartHandlers

log = logging.getLogger(__name__)


@dataclass
class DcmHost:
    """The argument of the hook `extend_dcm`: parts of the DCM, and the `handlers` and `tasks` that features add."""

    rpc: RpcContext
    plugins: PluginList
    components: ComponentHost
    watcher: Watcher
    enrolment: LocalState
    status: StatusHandlers
    networks: NetworkHandlers
    reload: ReloadHandlers
    readiness: ReadinessHandlers
    handlers: list[object] = field(default_factory=list)
    tasks: list[Callable[[], Awaitable[None]]] = field(default_factory=list)


async def main(
    config: Any,
    bus: Client,
    manager: PluginManager,
    spawner: Spawner,
    shutdown: asyncio.Event,
    on_serving: Callable[[], None],
) -> None:
    """Run the DCM until `shutdown` is set and the node has left its cluster, or one of its tasks fails.

    `on_serving` is called once the DCM accepts requests, which is before the node has joined its cluster.
    """
    sources = installed_sources(manager)
    core = core_components(manager)
    graphs = dependencies.build_graphs(core)
    local_node = await asyncio.to_thread(LocalNode, config, Path(config.node.state_dir), bus, sources)
    await _recover(local_node, spawner)

    order = tuple(name for name in graphs.order if name != "dcm")
    daemon = Daemon(local_node, spawner, lifecycle_events.StartPlan(order, dict(graphs.offered_by)))
    definer = DefineDriver(local_node, daemon)
    plugins = _create_plugin_list(manager, local_node)
    daemon.hosted = host = ComponentHost(local_node, daemon, plugins, core)
    # Core components are never retired, and `processes` lists only the controllers that may still run.
    daemon.is_retired = lambda process: process not in order and process not in plugins.processes()
    controllers = ControllerProcesses(local_node, daemon, plugins)
    watcher = Watcher(local_node, daemon)
    outdated_nodes = OutdatedNodes(local_node, daemon)
    daemon.check_view = outdated_nodes.check_view
    mover = Mover(local_node, daemon)
    relocator = Relocator(local_node, daemon, watcher, _list_server_endpoints(config, local_node.port))
    rpc, undefiner = RpcContext(local_node, daemon), Undefiner(local_node, daemon)
    enrolment = LocalState(local_node, daemon)
    member_search = MemberSearch(local_node, daemon, enrolment)
    stopped_cluster = StoppedCluster(rpc, undefiner)
    status = StatusHandlers(rpc)
    nodes = NodeHandlers(rpc, definer, undefiner, watcher, mover, status)
    networks = NetworkHandlers(rpc, watcher, host.graphs)
    plugin_handlers = PluginHandlers(rpc, plugins, host, controllers)
    reload = ReloadHandlers(rpc, plugins, host, controllers, plugin_handlers.lock, enrolment.find_listed_nodes)
    features = FeatureHandlers(rpc, host)
    readiness = ReadinessHandlers(rpc, plugins, host, enrolment.is_forming)
    shipping = ShippingHandlers(rpc, plugins, host, controllers, plugin_handlers.lock)
    local_node.adopt_plugins = shipping.adopt_cluster
    if isinstance(spawner, RestartingSpawner):
        spawner.find_directory = shipping.find_directory
    listing = ListingHandlers(rpc, plugins, host)
    extended = DcmHost(rpc, plugins, host, watcher, enrolment, status, networks, reload, readiness)
    management.load_hooks().extend_dcm(host=extended)
    methods = rpc_methods(
        *extended.handlers,
        readiness,
        features,
        status,
        status.other_clusters,
        nodes,
        networks,
        relocator,
        plugin_handlers,
        reload,
        shipping,
        listing,
        BalanceHandlers(rpc, mover, features.declared_features),
        ClusterHandlers(rpc, undefiner, stopped_cluster),
        stopped_cluster,
        ComponentHandlers(rpc, plugins, host),
        ModifyHandlers(rpc, watcher),
        RemovalHandlers(rpc, definer, watcher),
        RestartHandlers(rpc),
        ServerHandlers(rpc),
        SponsorHandlers(rpc, enrolment, definer, watcher),
        TrustHandlers(rpc, definer, undefiner, enrolment),
    )
    # Resume an interrupted move before any request can query it.
    mover.start()
    denials = DenialAuditor(local_node)
    async with bus.serve("dcm", methods) as served:
        served.on_denied = denials.record
        on_serving()
        coroutines = (
            daemon.run(),
            host.run(),
            definer.run(),
            watcher.run(),
            outdated_nodes.run(),
            StrandedHostRecorder(local_node).follow_refusals(),
            local_node.clock.follow(),
            status.absences.run(),
            status.other_clusters.report_arrivals(),
            mover.run(),
            relocator.run(),
            AdapterMonitor(rpc, relocator.host_changed).run(),
            features.advertise(),
            reload.reload_on_request(spawner.reload),
            Enroller(rpc, enrolment, definer, member_search).run(),
            member_search.run(),
            listing.announce_changes(),
            shipping.follow_cluster(),
            shipping.delete_unused_versions(),
            *(run() for run in extended.tasks),
        )
        try:
            await _run_until_shutdown(daemon, coroutines, shutdown)
        finally:
            await denials.close()
            await definer.close()
            await daemon.close()


def _list_server_endpoints(config: Any, port: int) -> Sequence[tuple[str, int]]:
    section = getattr(config, "cluster", None)
    return section.endpoints(port) if section and not section.is_standalone else ()


def _create_plugin_list(manager: PluginManager, local_node: LocalNode) -> PluginList:
    """Create the list of plugins, and have it reconfigured whenever the node's plugin settings change."""
    settings = local_node.settings
    plugins = PluginList(manager, settings.sections["controllers"], settings.sections["components"])
    plugins.code.note(plugins.installed())
    plugins.blocked = settings.blocked
    plugins.middleware_offers = InstalledMiddleware(manager).offers
    plugins.middleware_in_use = settings.sections["middleware"]

    def configure() -> None:
        plugins.configure(settings.sections["controllers"], settings.sections["components"])
        plugins.expected = settings.list_own_plugins()

    settings.on_configured = configure
    configure()
    return plugins


async def _run_until_shutdown(daemon: Daemon, coroutines: Iterable[Awaitable[None]], requested: asyncio.Event) -> None:
    """Run the DCM's tasks until one ends or a shutdown is requested, and then leave the cluster."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    shutdown: asyncio.Task[Any] = asyncio.ensure_future(requested.wait())
    try:
        daemon.start()
        await asyncio.wait([*tasks, shutdown], return_when=asyncio.FIRST_COMPLETED)
        # A task that failed ends the DCM with its error and without leaving, so that the supervisor restarts it.
        for task in tasks:
            if task.done():
                task.result()
        await _leave(daemon)
    finally:
        for task in (*tasks, shutdown):
            task.cancel()
        await asyncio.gather(*tasks, shutdown, return_exceptions=True)


async def _leave(daemon: Daemon) -> None:
    """Leave the cluster before the daemon shuts down."""
    daemon.feed(lifecycle_events.OfflineRequested("the daemon is shutting down", operator=False))
    try:
        async with daemon.stop_extensions.timeout(SHUTDOWN_TIMEOUT_SECONDS):
            await daemon.wait_for_state(lifecycle_events.IDLE_STATES)
    except TimeoutError:
        step = daemon.machine.leave_step
        log.error("the node did not leave within %g s: it was still %s", SHUTDOWN_TIMEOUT_SECONDS, step)


async def _recover(local_node: LocalNode, spawner: Spawner) -> None:
    """Load the local state, and clean up after a previous DCM or daemon that crashed."""
    for cluster_id in await asyncio.to_thread(_load_and_clean_up, local_node):
        await local_node.audit("dcm", "local_erased", "done", cluster=cluster_id, reason="cleanup after a crash")
    await local_node.report_repairs()
    await local_node.configure_broker(force=True)
    # Processes that outlived a crashed DCM still use its boot id, and the next join starts them under a new one. They
    # are sorted by name only to make the order repeatable. An inline spawner has no such processes.
    for name in sorted(getattr(spawner, "running", ()), reverse=True):
        await spawner.stop(name, STOP_TIMEOUT_SECONDS)


def core_components(plugins: PluginManager) -> list[Component]:
    """Return the declarations of the core components. Hook wrappers see them, but cannot change them."""

    def declared_by(manager: PluginManager) -> list[Component]:
        manager.load("covey.components", CORE)
        return [component for plugin, component in manager.call("covey_component") if plugin in CORE]

    # A safe manager loads no third-party plugin, so no wrapper takes part in this call.
    core = declared_by(PluginManager(safe=True))
    wrapped = declared_by(plugins)
    if changed := [component.name for component in core if component not in wrapped]:
        log.warning("ignoring a hook wrapper's changes to the core components %s", ", ".join(changed))
    return core


def _load_and_clean_up(local_node: LocalNode) -> list[str]:
    """Clean up after a crash and load the local state. Return the ids of the erased clusters.

    A corrupt file prevents the clean-up, but does not stop the daemon.
    """
    local_node.load()
    erased: list[str] = []
    if not local_node.problem:
        # Erasing changes the list of clusters and may move the pointers, so the state is loaded again.
        erased = local_node.store.erase_incomplete()
        local_node.load()
    if local_node.replica is not None:
        local_node.store.repair_spares(local_node.replica)
        local_node.host.selection = local_node.host.scan_adapters(local_node.replica)
    local_node.host.read_original_id()
    return erased
