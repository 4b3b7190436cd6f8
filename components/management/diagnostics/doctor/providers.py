"""The checks of a broker's clients: providers that have stopped answering, and limits that are nearly reached."""

from collections.abc import Iterator

from covey.bus.messages import MAX_CLIENTS, MAX_SERVICES, MAX_SUBSCRIPTIONS, ROLE_SHARES, Role
from covey.bus.rpc.typed.interface import Caller
from covey.bus.server.interface import ClientStatus, call_broker
from covey.components.interfaces.health import Finding
from covey.components.policy.limits import check_limit
from covey.config.hints.suggestions import format_some
from covey.errors import CoveyError

TIMEOUT_SECONDS = 1.5

HINT = "it is stopped, or its own log names the line that blocks its event loop; it gets requests once it answers"


async def check_providers(caller: Caller, node: int | None, node_name: str) -> tuple[Finding, ...]:
    """Return the findings about the clients of this node's broker."""
    try:
        status = await call_broker(caller, timeout=TIMEOUT_SECONDS).status()
    except CoveyError:
        return ()  # Other checks report a broker that does not respond.
    return tuple(check_clients(status.parties, node, node_name))


def check_clients(clients: list[ClientStatus], node: int | None, node_name: str) -> Iterator[Finding]:
    """Warn of a node's unresponsive clients, and of nearly reached limits on clients, services and subscriptions."""
    # Each role may fill only a share of `MAX_CLIENTS`. The read-only role, LOOK, has the smallest share.
    lowest_limit = int(MAX_CLIENTS * ROLE_SHARES[Role.LOOK])
    hint = "this is the limit for users without a role; `covey bus status` lists the clients"
    yield from check_limit(f"the clients of {node_name}", len(clients), lowest_limit, hint, node=node)
    for client in clients:
        # A broker in a container cannot see the process ids of other containers.
        name = f"{client.name} (process {client.pid})" if client.pid else client.name
        program = f"{name} on {node_name}"
        if client.unresponsive:
            message = f"{program} serves {format_some(client.services)}, but has stopped answering"
            yield Finding("doctor.unresponsive", "warning", node, message, HINT)
        hint = "the program should end those that it no longer needs, or use several connections"
        for kind, used, limit in (
            ("services", len(client.services), MAX_SERVICES),
            ("subscriptions", client.subscriptions, MAX_SUBSCRIPTIONS),
        ):
            yield from check_limit(f"the {kind} of {program}", used, limit, hint, node=node)
