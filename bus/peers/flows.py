"""Which messages on a link may overtake each other. Pure: no I/O.

A *flow* is a sequence of messages that must keep their order. Each flow has a priority.
"""

from bisect import bisect_left
from typing import NamedTuple

from covey.bus.codec import MAX_BATCH_BYTES
from covey.bus.messages import HELLO, SUBSCRIBE, SUBSCRIBED, TALLY, Envelope, Kind, Role
from covey.bus.streams import PROVIDER_PREFIX
from covey.bus.transport.priorities import SMALL_BYTES, Priority, is_for_user, is_urgent
from covey.bus.transport.traffic import BULK_TOPIC_SUFFIXES

_SIZE_CLASSES = (SMALL_BYTES, 2 * MAX_BATCH_BYTES)
"""The upper bounds of small and of medium messages. A small item that was batched with others is at most medium."""


class Flow(NamedTuple):
    """Identifies a flow. One that `is_independent` has no order relative to the others, even without congestion.

    One that `has_events` also carries the confirmations, rejections and tallies of subscriptions.
    """

    priority: Priority
    sender: str = ""
    receiver: str = ""
    size_class: int = 0
    is_independent: bool = False
    has_events: bool = False


BROKER = Flow(Priority.COMPONENT)
"""The broker's other messages. An invitation must follow the error that has announced it."""

HELLOS = Flow(Priority.URGENT, is_independent=True)


def flow_of(envelope: Envelope, size: int) -> Flow:
    """Return the flow of a message of `size` bytes."""
    if _belongs_to_events(envelope):
        priority = Priority.SMALL_EVENT if size <= SMALL_BYTES else Priority.STREAM
        return Flow(priority, envelope.source, has_events=True)
    if envelope.kind is Kind.CONTROL:
        return HELLOS if envelope.topic == HELLO else BROKER
    sender = envelope.source.partition("@")[0]
    receiver = envelope.destination.partition("@")[0]
    if envelope.topic.endswith(BULK_TOPIC_SUFFIXES) and (envelope.kind is not Kind.REQUEST or sender == "registry"):
        return Flow(Priority.STREAM, sender, receiver, is_independent=True)
    if envelope.kind is Kind.REQUEST:
        return _request_flow(envelope, sender, size)
    return _response_flow(envelope, sender, receiver, size)


def _belongs_to_events(envelope: Envelope) -> bool:
    if envelope.kind is Kind.CONTROL:
        return envelope.topic in (SUBSCRIBED, TALLY)
    if envelope.kind is Kind.ERROR:
        return envelope.topic == SUBSCRIBE
    return envelope.kind is Kind.EVENT


def _request_flow(envelope: Envelope, sender: str, size: int) -> Flow:
    """A client's requests keep their order, so that a cancellation or a later write follows the earlier request."""
    if envelope.topic.startswith(PROVIDER_PREFIX):
        # A stream's renewals are the exception. Behind the reader's own large request, they would come too late.
        return Flow(Priority.CALL, sender, PROVIDER_PREFIX)
    if envelope.role != Role.COMPONENT or is_for_user(envelope.topic):
        return Flow(Priority.CALL, sender)
    if is_urgent(envelope.topic):
        return Flow(Priority.URGENT, sender, envelope.topic, is_independent=True)
    if sender == "registry" and envelope.ids:
        # The registry calls for all components and locks of its node, so one large write would delay the others.
        return Flow(Priority.COMPONENT, sender, "registry", bisect_left(_SIZE_CLASSES, size))
    return Flow(Priority.COMPONENT, sender)


def _response_flow(envelope: Envelope, sender: str, receiver: str, size: int) -> Flow:
    """Handlers finish in any order, so a small response may overtake a large one."""
    if sender == "bus" and envelope.kind is Kind.ERROR:
        return BROKER
    size_class = bisect_left(_SIZE_CLASSES, size)
    # A response does not carry its caller's role. But a component calls its peers under the name of its service.
    if not envelope.topic.startswith(f"{receiver}.") or is_for_user(envelope.topic):
        return Flow(Priority.CALL, sender, receiver, size_class)
    if is_urgent(envelope.topic):
        return Flow(Priority.URGENT, sender, envelope.topic, size_class, is_independent=True)
    return Flow(Priority.COMPONENT, sender, receiver, size_class)
