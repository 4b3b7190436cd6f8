"""Finds out what keeps nodes from being *ready*, for `covey cluster wait-for ready`, labs and tests.

A node is online before its plugins have started, its resources are stored, the other nodes know its classes, and it has
probed the failover services. It is ready once all of that is done.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from itertools import batched
from typing import NamedTuple

import msgspec
from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.interfaces.dcm import DcmMethods, call_dcm
from covey.components.interfaces.health import ClusterStatus, NodeStatus
from covey.components.interfaces.resources import ClassListing, ResourcesMethods, call_resources
from covey.errors import CoveyError, NoVerb, Timeout

from .failover_readiness import read_failover_obstacles

CALL_TIMEOUT_SECONDS = 5.0
"""How long a node may take to respond."""

POLL_DELAY_SECONDS = (0.05, 0.5)
"""The first and the longest delay between two checks."""

MAX_CONCURRENT_NODES = 16
"""Nodes that are queried at a time. The rest of a large cluster is left alone until these have nothing to wait for."""

MAX_DESCRIBED_OBSTACLES = 5


class Obstacle(NamedTuple):
    """Why a node is not ready. `failed` marks a plugin that has failed, for which waiting may not help."""

    node: str
    reason: str
    failed: bool = False


def describe_obstacles(obstacles: Sequence[Obstacle]) -> str:
    """Name the first few obstacles in one line."""
    parts = [f"{each.node}: {' '.join(each.reason.split())}" for each in obstacles[:MAX_DESCRIBED_OBSTACLES]]
    if len(obstacles) > len(parts):
        parts.append(f"and {len(obstacles) - len(parts)} more")
    return "; ".join(parts)


def only_failures(obstacles: Sequence[Obstacle]) -> bool:
    """Return whether everything is ready except for plugins that have failed."""
    return all(obstacle.failed for obstacle in obstacles)


async def wait_until_ready(
    bus: Client, seconds: float, numbers: Collection[int] | None = None, *, allow_failed: bool = False
) -> None:
    """Wait until the nodes with these numbers (default: all) are ready. Raises Timeout, which names the obstacles."""
    now = asyncio.get_running_loop().time
    deadline = now() + seconds
    delay = RetryDelay(*POLL_DELAY_SECONDS)
    while True:
        obstacles = await find_obstacles(bus, await call_dcm(bus).cluster_status(), numbers)
        if not obstacles or (allow_failed and only_failures(obstacles)):
            return
        if now() >= deadline:
            raise Timeout(f"timed out waiting for nodes to be ready: {describe_obstacles(obstacles)}")
        await delay.wait()


async def find_obstacles(
    bus: Client, status: ClusterStatus, numbers: Collection[int] | None = None, timeout: float = CALL_TIMEOUT_SECONDS
) -> list[Obstacle]:
    """Return why the nodes with these numbers are not ready. `status` is the local cluster status.

    The default is all nodes, except those that are in another cluster.
    Each stage relies on the previous one, so the list ends with the first stage that has something to wait for.
    """
    own_name = bus.node.name or "this node"
    if not status.nodes:
        return [Obstacle(own_name, status.reason or "it is not in a cluster")]
    nodes = status.resident_nodes() if numbers is None else [node for node in status.nodes if node.number in numbers]
    if absent := [Obstacle(node.name, node.describe_state()) for node in nodes if node.state != "online"]:
        return absent
    survey = _Survey(bus, nodes, timeout)
    obstacles: list[Obstacle] = []
    for check in (survey.check_view, survey.check_plugins, survey.check_classes, survey.check_failover):
        for batch in batched(nodes, MAX_CONCURRENT_NODES):
            for found in await asyncio.gather(*(_run_check(check, node) for node in batch)):
                obstacles += found
            if not only_failures(obstacles):
                return obstacles
    if numbers is None:
        obstacles += await _run_check(survey.find_new_nodes, nodes[0])
    return obstacles


async def _run_check(check: Callable[[NodeStatus], Awaitable[list[Obstacle]]], node: NodeStatus) -> list[Obstacle]:
    try:
        return await check(node)
    except CoveyError as error:
        return [Obstacle(node.name, f"it cannot be checked: {error.message}")]


class _Survey:
    """One pass over some nodes, which are rows of the cluster status."""

    def __init__(self, bus: Client, nodes: list[NodeStatus], timeout: float) -> None:
        self._bus = bus
        self._names = {node.number: node.name for node in nodes}
        self._timeout = timeout
        self._classes: dict[int, set[str]] = {}  # By node number: the classes that the node itself reports.
        self._failover_obstacles: dict[str, str] | None = None
        self._failover_lock = asyncio.Lock()

    async def check_view(self, node: NodeStatus) -> list[Obstacle]:
        """The node must see the others online, and be able to use the registry."""
        status = await self._dcm(node).cluster_status()
        return [Obstacle(node.name, reason) for reason in self._view_problems(node.number, status)]

    async def find_new_nodes(self, _: NodeStatus) -> list[Obstacle]:
        """A node that was defined during this pass has not been checked."""
        status = await call_dcm(self._bus, timeout=self._timeout).cluster_status()
        new = [node for node in status.resident_nodes() if node.number not in self._names]
        return [Obstacle(node.name, "it has just been defined, or has returned") for node in new]

    def _view_problems(self, number: int, status: ClusterStatus) -> Iterator[str]:
        registry = status.registry
        if not status.quorate:
            yield "it has no quorum"
        elif not registry.writable:
            yield f"the registry is not writable ({registry.closed_because or registry.phase})"
        online = {other.number for other in status.nodes if other.state == "online"}
        if unseen := sorted(self._names.keys() - online):
            yield f"it does not see {self._names[unseen[0]]} online"
        if any(server.number == number and server.voter is False for server in registry.servers):
            yield "its registry server does not vote yet"
        if any(server.number == number and server.far_behind for server in registry.servers):
            yield "its registry server is far behind"

    async def check_plugins(self, node: NodeStatus) -> list[Obstacle]:
        """Its components must run, and its controllers must have stored their resources."""
        obstacles = [Obstacle(node.name, row.reason, row.failed) for row in await self._dcm(node).readiness()]
        if only_failures(obstacles):
            listing = await self._resources(node).classes()
            self._classes[node.number] = _classes_by_node(listing).get(node.number, set())
        return obstacles

    async def check_classes(self, node: NodeStatus) -> list[Obstacle]:
        """It must have received the classes of the others."""
        listing = await self._resources(node).classes()
        known, reported = _classes_by_node(listing), set(listing.told)
        for number, classes in self._classes.items():
            if number not in reported or not classes <= known.get(number, set()):
                return [Obstacle(node.name, f"it has not received the classes of {self._names[number]}")]
        return []

    async def check_failover(self, node: NodeStatus) -> list[Obstacle]:
        """It must have probed every service and caught up for those that select it, if it takes part in failover."""
        async with self._failover_lock:
            if self._failover_obstacles is None:
                self._failover_obstacles = await self._fetch_failover_obstacles()
        reason = self._failover_obstacles.get(node.name)
        if reason is None:
            return []
        plugins = await self._dcm(node).plugins()
        if not any(plugin.name == "failover" and plugin.state in ("found", "running") for plugin in plugins):
            return []
        return [Obstacle(node.name, reason)]

    async def _fetch_failover_obstacles(self) -> dict[str, str]:
        """Ask the local node, which may read more than this client, so that the result does not depend on the role."""
        try:
            return await call_dcm(self._bus, timeout=self._timeout).failover_readiness()
        except NoVerb:  # The node runs 0.10.0.
            return await read_failover_obstacles(self._bus, self._names.values())

    def _dcm(self, node: NodeStatus) -> DcmMethods:
        return call_dcm(self._bus, node=node.number, timeout=self._timeout)

    def _resources(self, node: NodeStatus) -> ResourcesMethods:
        return call_resources(self._bus, node=node.number, timeout=self._timeout)


def _classes_by_node(listing: ClassListing) -> dict[int, set[str]]:
    """Index the result of `resources.classes`. The health classes, which have a `scope`, are not exchanged."""
    classes: dict[int, set[str]] = {}
    for item in listing.items:
        if item.scope is msgspec.UNSET:
            for number in item.nodes:
                classes.setdefault(number, set()).add(item.cls)
    return classes
