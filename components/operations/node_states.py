"""Brings a node online, takes it offline or undefines it. A node is a name or a number; None is the local one."""

from covey.components.interfaces.nodes import NodeDefinition, NodeDetails, NodeState, UndefinedNode
from covey.errors import CoveyError, NotFound, NotOnline, from_wire

from .hazards import IfSafe, guarding, warn_of_pending_fencings
from .node_numbers import node_number
from .operation import Operation
from .waiting import poll_until

TIMEOUT_SECONDS = 30.0
USES_TIMEOUT_SECONDS = 10.0


async def bring_online(operation: Operation, node: str | None, *, wait: bool) -> NodeState | NodeDetails:
    """Let a node join its cluster. With `wait`, return only once the node is online.

    First warn of any pending fencing, which the node's return may allow to proceed.
    """
    number = await _find_number(operation, node)
    await warn_of_pending_fencings(operation)
    accepted = await operation.dcm().node_online(number=number)
    if not wait:
        return accepted
    # The node's components may still be stopping, if it has only just gone offline.
    async with operation.extending_timeout_for_stops(number):
        return await wait_for_state(operation, accepted, "online")


async def take_offline(
    operation: Operation, node: str | None, *, if_safe: IfSafe, wait: bool
) -> NodeState | NodeDetails:
    """Make a node leave its cluster. With `wait`, return only once it has left."""
    number = await _find_number(operation, node)
    async with guarding(operation, if_safe, "node", [number], waits=wait):
        accepted = await operation.dcm().node_offline(number=number)
        if not wait:
            return accepted
        async with operation.extending_timeout_for_stops(number):
            return await wait_for_state(operation, accepted, "offline")


async def undefine_node(operation: Operation, node: str, *, if_safe: IfSafe) -> UndefinedNode:
    """Remove a node from the cluster."""
    number = await node_number(operation, node)
    hazards, warnings = await _read_uses(operation, number)
    async with (
        guarding(operation, if_safe, "services", [number], hazards),
        operation.extending_timeout_for_stops(number),
    ):
        undefined = await operation.dcm().node_undefine(number=number)
    operation.warnings += warnings
    return undefined


async def _find_number(operation: Operation, node: str | None) -> int | None:
    """Return a node's number, or None for the local node if that does not know its own number yet."""
    if not node and not operation.bus.node.number:
        return None  # A node whose files were damaged knows its number only after it has read them again.
    return await node_number(operation, node)


async def wait_for_state(operation: Operation, node: NodeDefinition | NodeState, state: str) -> NodeDetails:
    """Wait until a node is "online" or "offline", and return its details."""

    async def request() -> NodeDetails:
        details = await operation.dcm().node_show(number=node.number)
        if state == "offline" and details.health == "unknown":  # Without a quorum, only the node itself knows.
            return await operation.dcm(node=node.number).node_show()
        if state == "online" and details.phase == "failed":  # It will not come online by itself.
            message = f"node {node.name} failed to go online: {details.reason}"
            raise from_wire(details.code or NotOnline.code, message, "see `covey node verdict`")
        return details

    return await poll_until(
        operation,
        request,
        lambda details: f"node {node.name} is {details.state}",
        lambda details: details.state == state,
        f"node {node.name} to be {state}",
    )


async def _read_uses(operation: Operation, number: int) -> tuple[list[str], list[str]]:
    """Return the hazards and the warnings of an undefine."""
    try:
        uses = await operation.dcm(timeout=USES_TIMEOUT_SECONDS).node_uses(number=number)
    except NotFound, NotOnline:  # The undefine reports these.
        return [], []
    except CoveyError as error:
        return [f"it is unknown whether a service stays active on the node: {error.message}"], []
    return uses.hazards, uses.warnings
