"""`send` and `publish` in two steps: any thread prepares a message, and the client's loop sends it later.

Every error is raised by the first step, so that the second loses a message only with the connection.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from covey.bus.transport.ipc import IpcConnection
from covey.config.fields.quantity_text import DurationLike
from covey.errors import CoveyError

from . import client
from .calls.batching import OneWay
from .client import EVENT, REQUEST, Client, _mark_unsent, _merge_arguments, encode_body
from .header_context import current_headers, explicit_headers
from .services.service import current_cause

if TYPE_CHECKING:
    from pydantic import BaseModel


def can_prepare(bus: Client) -> bool:
    """Return whether `send` and `publish` would now only encode a message and pass it to a broker that keeps up."""
    if bus._disconnected or bus._closed or bus.binding.is_suspended:
        return False
    if bus._outgoing or client.quota is not None:
        return False
    connection = bus._outbox.connection
    return isinstance(connection, IpcConnection) and not connection.is_behind


def prepare_send(
    bus: Client,
    service: str,
    verb: str,
    arguments: Mapping[str, Any] | BaseModel | None = None,
    /,
    *,
    node: int | str | None = None,
    about: str = "",
    cause: str = "",
    **keywords: Any,
) -> OneWay:
    """Return the message of `Client.send`, or raise its error."""
    topic = f"{service}.{verb}.{about}" if about else f"{service}.{verb}"
    try:
        body = keywords if arguments is None else _merge_arguments(arguments, keywords)
        item = encode_body(topic, body, bus._own_topics)
        destination = bus._destination(service, node)
        cause = cause or current_cause.get()
        message = OneWay(REQUEST, destination, topic, item, cause, bus.binding.cluster_id, current_headers.get())
        bus._outbox.check(message.destination, topic, message.cluster, message.cause)
    except CoveyError as error:
        _mark_unsent(error, topic)
        raise
    return message


def prepare_publish(
    bus: Client,
    topic: str,
    body: Any,
    *,
    cause: str = "",
    durable: bool = False,
    id: str | None = None,
    key: str | None = None,
    give_up_after: DurationLike | None = None,
) -> OneWay | None:
    """Return the message of `Client.publish`, or raise its error. Return None if it would do more than send one."""
    if durable or id is not None or key is not None or give_up_after is not None:
        return None
    try:
        item = encode_body(topic, body, bus._own_topics, bus._outbox.join_event)
        message = OneWay(EVENT, "", topic, item, cause or current_cause.get(), "", explicit_headers.get())
        bus._outbox.check(message.destination, topic, message.cluster, message.cause)
    except CoveyError as error:
        _mark_unsent(error, topic)
        raise
    return message


def send_prepared(bus: Client, messages: Sequence[OneWay]) -> int:
    """Send messages in order, on the client's loop. Return how many are lost, and not logged yet."""
    if bus.closed:
        return len(messages)
    # Lost events still take their sequence numbers, from which subscribers learn of the loss.
    bus._outbox.send_in_order(messages)
    if not bus._disconnected:
        return 0
    bus._outbox.unconfirmed_sends.report("the broker disconnected")
    return sum(message.kind is EVENT for message in messages)
