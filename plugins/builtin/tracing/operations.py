"""Describes messages by OpenTelemetry's semantic conventions.

A call follows those for RPC. A message without a response follows those for messaging. Bodies and the texts of errors
can contain secrets, so no attribute has them.
"""

from collections.abc import Mapping
from typing import NamedTuple

from covey import Message
from opentelemetry.metrics import Histogram
from opentelemetry.trace import SpanKind

from . import durations
from .names import find_template

SYSTEM = "covey"

_SPAN_KINDS = {"send": SpanKind.PRODUCER, "receive": SpanKind.CLIENT, "process": SpanKind.CONSUMER}
"""The kind of span for each messaging operation."""

_DURATIONS = {"send": durations.SEND, "process": durations.PROCESS}
"""There is none for "receive", which covers neither the wait for an event nor the code that reads it."""


class Operation(NamedTuple):
    """What one side does with a message, as its span and its duration show it.

    The span has all attributes. The duration has only `metric_attributes`, each of which has few values.
    """

    name: str
    kind: SpanKind
    metric_attributes: dict[str, str]
    span_attributes: dict[str, str]
    duration: Histogram | None


def describe_call(message: Message, kind: SpanKind) -> Operation:
    """Describe a call, as its client or its server sees it."""
    service, _, method = message.topic.rpartition(".")
    template = find_template(message)
    rpc_method = _to_rpc_method(template) if template else "_OTHER"
    metric_attributes = {"rpc.system.name": SYSTEM, "rpc.method": rpc_method}
    span_attributes = metric_attributes | _peer_attributes(message)
    if template != message.topic:
        span_attributes["rpc.method_original"] = _to_rpc_method(message.topic)
    if kind is SpanKind.SERVER and service.startswith("controller."):
        span_attributes |= _controller_attributes(method, message.body)
    name = rpc_method if template else SYSTEM
    duration = durations.SERVER_CALL if kind is SpanKind.SERVER else durations.CLIENT_CALL
    # A stream may last for hours, and would look like a slow call.
    return Operation(name, kind, metric_attributes, span_attributes, None if message.is_stream else duration)


def _to_rpc_method(topic: str) -> str:
    service, _, method = topic.rpartition(".")
    return f"{service}/{method}"


def _controller_attributes(method: str, arguments: Mapping[str, object]) -> dict[str, str]:
    """Return the span attributes for a call to a controller: the resource class and, for an action, its name.

    Both names are part of the controller's description, so they are not secret.
    """
    names = {"covey.class": arguments.get("cls")}
    if method == "action":
        names["covey.action"] = arguments.get("name")
    return {attribute: name for attribute, name in names.items() if isinstance(name, str)}


def describe_messaging(message: Message, operation: str) -> Operation:
    """Describe the operation "send", "receive" or "process" on a message that gets no response."""
    metric_attributes = {
        "messaging.system": SYSTEM,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }
    template = find_template(message)
    if template == message.topic:
        metric_attributes["messaging.destination.name"] = template
    elif template:
        metric_attributes["messaging.destination.template"] = template
    span_attributes = metric_attributes | _peer_attributes(message)
    span_attributes["messaging.destination.name"] = message.topic
    if message.job_id:
        span_attributes["messaging.message.id"] = message.job_id
    name = f"{operation} {template}" if template else operation
    return Operation(name, _SPAN_KINDS[operation], metric_attributes, span_attributes, _DURATIONS.get(operation))


def _peer_attributes(message: Message) -> dict[str, str]:
    return {"covey.peer": message.peer} if message.peer else {}
