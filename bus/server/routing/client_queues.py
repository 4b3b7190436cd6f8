"""Which requests and responses a local client is sent when its queue is long.

Users can fill a component's window, with their requests or with the responses that it fetches for them. The cluster's
own messages then use the window's reserve.
"""

from covey.bus.messages import Envelope, Kind, Role
from covey.bus.peers.endpoints import Endpoint, LocalClient
from covey.bus.transport.flow_control import Window
from covey.bus.transport.priorities import LEASE_RENEWAL_TOPIC, is_for_user, serves_cluster

MAX_QUEUE_FOR_READ_ONLY = 1_500
"""Queue length of a service at which requests from the read-only role are rejected."""

MAX_SENDS_FOR_COMPONENT = 100_000
"""One-way requests in a component's queue at which users' further batches of them are dropped.

The component reports each one that it refuses to the broker, and its responses to lease renewals wait behind those
reports. The window counts messages, so with full batches it alone would let that wait outlast a lease.
"""

REQUEST, REPLY, *_ = Kind  # Looking up an enum member costs as much as a function call.
LOOK = Role.LOOK


def admit_request(window: Window, role: int, envelope: Envelope, size: int) -> bool:
    """Count a request in its provider's window, or return False if it must be rejected."""
    has_used_its_share = role == LOOK and window.messages >= MAX_QUEUE_FOR_READ_ONLY
    if not has_used_its_share and window.try_add(REQUEST, size):
        return True
    return serves_cluster(role, envelope) and _use_reserve(window, size)


def would_flood_component(window: Window, provider: Endpoint, role: int, send_count: int) -> bool:
    """Whether a message with `send_count` one-way requests must be rejected, although the window may have room.

    The queued messages are assumed to have as many as this one, which holds during a flood.
    """
    if window.messages * send_count < MAX_SENDS_FOR_COMPONENT or role == Role.COMPONENT:
        return False
    return isinstance(provider, LocalClient) and provider.role is Role.COMPONENT


def admit_response(window: Window, caller: Endpoint, topic: str, size: int) -> bool:
    """Count a response in its caller's window, or return False if an error must replace it."""
    if window.try_add(REPLY, size):
        return True
    if is_for_user(topic):
        return False
    is_component = isinstance(caller, LocalClient) and caller.role is Role.COMPONENT
    if is_component or topic == LEASE_RENEWAL_TOPIC:
        return _use_reserve(window, size)
    return False


def _use_reserve(window: Window, size: int) -> bool:
    if not window.has_reserve(size):
        return False
    window.add(size)
    return True
