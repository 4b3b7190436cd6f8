"""Asks the nodes what they would lack to run some services."""

import asyncio
from contextlib import suppress

import covey
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import NodeStatus
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.interface import Inspection, call_failover
from covey.components.records.failover import Definition

INSPECT_TIMEOUT_SECONDS = 10.0
"""How long a node may take to start its component, and again to respond."""


async def inspect_nodes(
    bus: covey.Connection, mirror: Mirror, definitions: dict[str, Definition]
) -> dict[str, Inspection | None]:
    """Ask all nodes about services that may not be defined yet. The result is None for a node that does not respond."""

    async def inspect(node: NodeStatus) -> Inspection | None:
        is_leaving = node.name in mirror.members and mirror.members[node.name].leaving
        if node.state == "offline" or is_leaving:  # A leaving node never reports that its component is ready.
            return None
        with suppress(covey.CoveyError):
            return await _inspect_node(bus, node.number, definitions)
        return None

    return dict(zip(mirror.nodes, await asyncio.gather(*map(inspect, mirror.nodes.values())), strict=True))


async def _inspect_node(bus: covey.Connection, number: int, definitions: dict[str, Definition]) -> Inspection:
    """Start a node's component and ask it. The result has the version 0 if the node takes no part in failover."""
    timeout = INSPECT_TIMEOUT_SECONDS
    try:
        await call_dcm(bus, node=number, timeout=timeout + 1).component_wake(name="failover", wait=timeout)
    except covey.NoService:
        raise  # Its DCM is restarting, which says nothing about failover.
    except covey.NotFound:
        return Inspection(0)
    try:
        return await call_failover(bus, node=number, timeout=timeout).inspect(services=definitions)
    except covey.NoService:
        plugins = await call_dcm(bus, node=number).plugins()
        if any(plugin.name == "failover" and plugin.state != "blocked" for plugin in plugins):
            raise
        return Inspection(0)
