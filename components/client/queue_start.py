"""What a client does when `covey-queue` does not respond: a node starts that component only once queues are used."""

from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.typed.interface import Caller
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.queue import PREFIX, SERVICE
from covey.components.interfaces.registry import call_registry
from covey.components.policy.queue_plugin import explain_plugin_fault
from covey.errors import NoQuorum, QueuesDown, Refused

from .routine_calls import polling

START_WAIT_SECONDS = 10.0


async def start_queues(bus: Client) -> None:
    """Ask the caller's node to start the queue component. A return does not prove that the component runs.

    For example, an offline node does not start it. Raises Refused if the node lacks the component or has blocked it.
    Raises QueuesDown if the component has failed, which a restart may cure.
    """
    dcm = call_dcm(bus, timeout=2 * START_WAIT_SECONDS)
    with housekeeping(), polling(bus):  # These calls skip the program's headers and middleware.
        states = [plugin.state for plugin in await dcm.plugins() if plugin.name == SERVICE]
        if fault := explain_plugin_fault(states, bus.node.name):
            raise QueuesDown(*fault) if "failed" in states else Refused(*fault)
        await dcm.component_wake(name=SERVICE, wait=START_WAIT_SECONDS)


async def are_queues_unused(bus: Caller) -> bool:
    """Return whether the cluster stores nothing for queues. This starts no process."""
    try:
        listing = await call_registry(bus).ls(prefix=PREFIX, limit=1)
    except NoQuorum as error:
        # Replace the registry's hint. It suggests a stale read, and queues have no such option.
        error.hint = "see `covey registry status`"
        raise
    return not listing.items
