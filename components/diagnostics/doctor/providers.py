"""The check for programs that provide a service, but have stopped answering their broker."""

from __future__ import annotations

from ....bus.rpc.interface import Caller
from ....bus.server.interface import call_broker
from ....config.utilities.suggestions import format_some
from ....errors import CoveyError
from ...interfaces.health import Finding

TIMEOUT_SECONDS = 1.5

HINT = "it is stopped, or a handler blocks its event loop; it gets requests again as soon as it answers"


async def check_providers(caller: Caller, node: int | None, node_name: str) -> tuple[Finding, ...]:
    """Return a finding for each unresponsive client of this node's broker."""
    try:
        status = await call_broker(caller, timeout=TIMEOUT_SECONDS).status()
    except CoveyError:
        return ()  # Other checks report a broker that does not respond.
    findings = []
    for client in status.parties:
        if client.unresponsive:
            # A broker in a container cannot see the process ids of other containers.
            program = f"{client.name} (process {client.pid})" if client.pid else client.name
            message = f"{program} on {node_name} serves {format_some(client.services)}, but has stopped answering"
            findings.append(Finding("doctor.unresponsive", "warning", node, message, HINT))
    return tuple(findings)
