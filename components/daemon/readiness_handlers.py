"""Reports what is not ready, for `covey cluster wait-for ready`: plugins, apps, and nodes in failover."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Protocol

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.bus.rpc.services.withheld import WITHHELD, may_see_data
from covey.bus.rpc.typed.interface import Interface
from covey.components.client.failover_readiness import read_failover_obstacles
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.plugins.status import COMPONENTS, CONTROLLERS, PluginList
from covey.components.interfaces.plugins import PluginObstacle, PluginRow
from covey.components.interfaces.resources import call_resources

from .hosting.host import ComponentHost

FAILED_STATES = ("failed", "incompatible")

APPS = "covey-apps"


class _AppMethods(Protocol):
    """The handler is in `components/apps/service.py`."""

    async def obstacles(self) -> list[PluginObstacle]: ...


_call_apps = Interface(APPS, _AppMethods)


class ReadinessHandlers:
    """Combines what the DCM and the Resource Manager know about this node's plugins."""

    def __init__(
        self, rpc: RpcContext, plugins: PluginList, host: ComponentHost, is_forming: Callable[[], Awaitable[bool]]
    ) -> None:
        self._rpc = rpc
        self._is_forming = is_forming
        self._plugins = plugins
        self._host = host
        self.pending_settings: Callable[[], Awaitable[str]] | None = None
        """Returns why the node does not run the cluster's controller settings yet, if it does not."""
        self.missing_packages: Callable[[], Awaitable[list[PluginObstacle]]] | None = None
        """Returns the packages that the cluster ships to this node, and that have not started here."""

    @verb(Role.LOOK, read_only=True)
    async def readiness(self, request: Request) -> list[PluginObstacle]:
        """Return an obstacle for each controller, plugin component or app that should run here and is not ready."""
        self._rpc.require_online("check its readiness")
        if await self._is_forming():
            return [PluginObstacle("not all hosts of its `cluster.servers` have joined")]
        if self.pending_settings and (reason := await self.pending_settings()):
            reason = reason if may_see_data(request) else WITHHELD
            return [PluginObstacle(f"the cluster's controller settings are not applied yet: {reason}")]
        if self.missing_packages and (missing := await self.missing_packages()):
            if not may_see_data(request):
                return [PluginObstacle("a shipped package has not started", each.failed) for each in missing]
            return missing
        await self._host.wake_needed()
        discoveries = await call_resources(self._rpc.local_node.bus).discover(wait=0)
        outcomes = {discovery.name: discovery.state for discovery in discoveries}
        rows = self._plugins.list_rows(self._rpc.daemon.crashed, self._rpc.daemon.machine.running)
        rows = [row for row in rows if row.state not in ("blocked", "shadowed") and not row.idle]
        # A row without a package is only a setting, and the cluster may ship its plugin later.
        rows = [row for row in rows if row.package]
        apps = await self._fetch_app_obstacles(rows)
        if not may_see_data(request):
            rows = [row.without_reason() for row in rows]
            apps = [PluginObstacle("an app is starting or keeps crashing", each.failed) for each in apps]
        return [*_controller_obstacles(rows, outcomes), *self._component_obstacles(rows), *apps]

    @verb(Role.LOOK, read_only=True)
    async def failover_readiness(self) -> dict[str, str]:
        """Return the nodes that are not ready for a failover service, with a reason that names only the service."""
        self._rpc.require_online("check the readiness for failover")
        local_node = self._rpc.local_node
        nodes = local_node.require_replica().nodes.nodes.values()
        return await read_failover_obstacles(local_node.bus, [node.name for node in nodes])

    async def _fetch_app_obstacles(self, rows: list[PluginRow]) -> list[PluginObstacle]:
        """Ask the supervisor of apps, if it runs. On a node with apps, the first discovery of `App` wakes it."""
        if any((row.package, row.name, row.state) == ("covey", APPS, "running") for row in rows):
            return await _call_apps(self._rpc.local_node.bus).obstacles()
        return []

    def _component_obstacles(self, rows: list[PluginRow]) -> Iterator[PluginObstacle]:
        for row in rows:
            if row.group != COMPONENTS:
                continue
            name = row.name
            if row.state in FAILED_STATES:
                yield PluginObstacle(f"component {name} failed: {row.reason}", failed=True)
            elif self._host.is_starting(name, row.state == "running"):
                yield PluginObstacle(f"component {name} has not started ({row.reason or 'restarting'})")


def _controller_obstacles(rows: list[PluginRow], outcomes: dict[str, str]) -> Iterator[PluginObstacle]:
    """`outcomes` has the state of each first discovery. It is "late" again once a failed controller has restarted."""
    for row in rows:
        if row.group != CONTROLLERS:
            continue
        name, outcome = row.name, outcomes.get(row.name)
        if row.state in FAILED_STATES and outcome != "late":
            yield PluginObstacle(f"controller {name} failed: {row.reason}", failed=True)
        elif outcome != "done":
            yield PluginObstacle(f"controller {name} has not stored its first discovery")
