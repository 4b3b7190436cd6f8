"""Finds the failover services that a change of a node's controllers concerns."""

from covey.bus.rpc.typed.interface import Caller
from covey.components.interfaces.failover import Dependent, query_failover
from covey.components.records.failover import STATES, State
from covey.errors import NoService

from .registry.listing import read_prefix

TIMEOUT_SECONDS = 10.0


async def find_dependents(
    bus: Caller, node: str, settings: list[str], controllers: list[str], number: int | None = None
) -> list[Dependent]:
    """Ask failover on the node `number` (None: local), named `node`. Raises NoService only if it owns a service."""
    try:
        failover = query_failover(bus, node=number, timeout=TIMEOUT_SECONDS)
        return await failover.dependents(settings=settings, controllers=controllers)
    except NoService:  # The component may have nothing to do, but it may also be restarting.
        if any(entry.value_as(State).is_owned_by(node) for entry in await read_prefix(bus, STATES, "stale")):
            raise
        return []
