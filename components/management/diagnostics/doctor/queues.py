"""Checks that queues have a dispatcher. Their component makes the other checks, but cannot report its own absence."""

from contextlib import suppress

from covey.bus.rpc.client import Client
from covey.components.dcm.settings import HEALTH_TIMEOUT_SECONDS
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import Finding
from covey.components.interfaces.queue import PREFIX, SERVICE, call_queue
from covey.components.interfaces.registry import call_registry
from covey.components.policy.queue_plugin import explain_plugin_fault
from covey.errors import CoveyError

from .checks import Survey


async def check_dispatcher(bus: Client, survey: Survey) -> list[Finding]:
    """Return an error finding if queues are in use, but their component does not work on the registry's primary."""
    status = survey.status
    primary = status.registry.primary
    if not (primary and status.quorate and status.registry.writable):
        return []
    with suppress(CoveyError):  # Other checks report a registry or a node that does not respond.
        listing = await call_registry(bus, timeout=HEALTH_TIMEOUT_SECONDS).ls(prefix=PREFIX, limit=1)
        are_queues_in_use = bool(listing.items)
        if are_queues_in_use and (fault := await _find_fault(bus, primary, survey.name_of(primary))):
            cause, hint = fault
            message = f"all queues have stopped: {cause}, the registry's primary"
            return [Finding("doctor.queues_down", "error", None, message, hint)]
    return []


async def _find_fault(bus: Client, node: int, name: str) -> tuple[str, str] | None:
    """Return a message and a hint if the queue component does not work on a node. `name` is the node's name."""
    plugins = await call_dcm(bus, node=node, timeout=HEALTH_TIMEOUT_SECONDS).plugins()
    states = [plugin.state for plugin in plugins if plugin.name == SERVICE]
    if fault := explain_plugin_fault(states, name):
        return fault
    try:
        await call_queue(bus, node=node, timeout=HEALTH_TIMEOUT_SECONDS).stats()
    except CoveyError as error:
        return f"{SERVICE} does not work on {name}", f"see `covey plugin why {SERVICE}` there ({error.message})"
    return None
