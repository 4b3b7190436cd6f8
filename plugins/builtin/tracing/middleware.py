"""Records a span for each message, by OpenTelemetry's semantic conventions.

A call follows those for RPC. A message without a response follows those for messaging. Bodies and the texts of errors
can contain secrets, so no span has them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

from covey import CoveyError, Message, Middleware
from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanKind, StatusCode

from . import propagation
from .export import current_tracer

SYSTEM = "covey"

_SPAN_KINDS = {"send": SpanKind.PRODUCER, "receive": SpanKind.CLIENT, "process": SpanKind.CONSUMER}
"""The kind of span for each messaging operation."""


class OpenTelemetry(Middleware):
    """Continues traces across the bus."""

    def __init__(self) -> None:
        current_tracer()  # The first use may import the SDK, which would otherwise delay a message.

    @contextmanager
    def outgoing(self, message: Message) -> Iterator[None]:
        """Record a span for sending a message, and write the span's context into the message's headers."""
        parent = propagation.outgoing_context(message)
        if message.kind == "call":
            span = _start_rpc_span(message, SpanKind.CLIENT, parent)
        else:
            span = _start_messaging_span(message, "send", parent)
        with _recording(span, parent, message):
            propagation.write_headers(message)
            yield

    def incoming(self, message: Message) -> AbstractContextManager[object]:
        """Record the handling of a request or the arrival of an event, as a child of the sender's span."""
        parent = propagation.incoming_context(message)
        sender = trace.get_current_span(parent).get_span_context()
        links = [Link(sender)] if sender.is_valid else []
        if message.kind == "call":
            span = _start_rpc_span(message, SpanKind.SERVER, parent)
        elif message.kind != "event":  # The message has a handler, but gets no response.
            span = _start_messaging_span(message, "process", parent, links)
        elif sender.is_valid:
            span = _start_messaging_span(message, "receive", parent, links)
        else:
            # The event's sender has no span, and the program reads the event only after a "receive" span would end.
            # Such a span would be alone in its trace, so record none.
            return nullcontext()
        return _recording(span, parent, message)


def _start_rpc_span(message: Message, kind: SpanKind, parent: Context) -> Span:
    service, _, method = message.topic.rpartition(".")
    name = f"{service}/{method}"
    attributes = {"rpc.system.name": SYSTEM, "rpc.method": name, **_peer_attributes(message)}
    if kind is SpanKind.SERVER and service.startswith("controller."):
        attributes |= _controller_attributes(method, message.body)
    return current_tracer().start_span(name, parent, kind, attributes)


def _controller_attributes(method: str, arguments: Mapping[str, object]) -> dict[str, str]:
    """Return the span attributes for a call to a controller: the resource class and, for an action, its name.

    Both names are part of the controller's description, so they are not secret.
    """
    names = {"covey.class": arguments.get("cls")}
    if method == "action":
        names["covey.action"] = arguments.get("name")
    return {attribute: name for attribute, name in names.items() if isinstance(name, str)}


def _start_messaging_span(message: Message, operation: str, parent: Context, links: Sequence[Link] = ()) -> Span:
    attributes = {
        "messaging.system": SYSTEM,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": message.topic,
        **_peer_attributes(message),
    }
    name = f"{operation} {message.topic}"
    return current_tracer().start_span(name, parent, _SPAN_KINDS[operation], attributes, links)


def _peer_attributes(message: Message) -> dict[str, str]:
    return {"covey.peer": message.peer} if message.peer else {}


@contextmanager
def _recording(span: Span, parent: Context, message: Message) -> Iterator[None]:
    """Make `span` the current span during a `with` block, then end the span. Mark it as failed if the block raises."""
    token = context.attach(trace.set_span_in_context(span, parent))
    try:
        yield
    except (Exception, asyncio.CancelledError) as error:
        span.set_attribute("error.type", error.code if isinstance(error, CoveyError) else type(error).__qualname__)
        if message.kind == "call" and isinstance(error, CoveyError):
            span.set_attribute("rpc.status_code", error.code)
        span.set_status(StatusCode.ERROR)
        raise
    finally:
        context.detach(token)
        span.end()
