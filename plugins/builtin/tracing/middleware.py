"""Records a span and a duration for each message."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

from covey import Message, Middleware
from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, SpanKind, StatusCode

from . import propagation
from .export import current_tracer
from .flush import flush_spans
from .operations import Operation, describe_call, describe_messaging
from .outcomes import error_attributes


class OpenTelemetry(Middleware):
    """Continues traces across the bus."""

    def __init__(self) -> None:
        current_tracer()  # The first use may import the SDK, which would otherwise delay a message.

    def outgoing(self, message: Message) -> AbstractContextManager[object]:
        """Record the sending of a message, and write the span's context into the message's headers."""
        return nullcontext() if _is_suppressed() else _sending(message)

    def incoming(self, message: Message) -> AbstractContextManager[object]:
        """Record the handling of a request or the arrival of an event, as a child of the sender's span."""
        if _is_suppressed():
            return nullcontext()
        parent = propagation.incoming_context(message)
        if message.kind == "call":
            return _recording(describe_call(message, SpanKind.SERVER), message, parent)
        sender = trace.get_current_span(parent).get_span_context()
        links = [Link(sender)] if sender.is_valid else []
        if message.kind != "event":  # The message has a handler, but gets no response.
            return _recording(describe_messaging(message, "process"), message, parent, links)
        if message.welcome:  # Each new subscriber would add a span to a trace that may have ended long ago.
            return nullcontext()
        if not sender.is_valid:
            # The event's sender has no span, and the program reads the event only after a "receive" span would end.
            # Such a span would be alone in its trace, so record none.
            return nullcontext()
        return _recording(describe_messaging(message, "receive"), message, parent, links)

    async def connection_closed(self) -> None:
        """Export the last spans now, because the process may end without running its exit hooks."""
        await flush_spans()


def _is_suppressed() -> bool:
    """Return whether this code runs inside `suppress_instrumentation`, or inside an exporter of the SDK.

    OpenTelemetry has no public name for the key. Its packages use the plain string, or append a random suffix to it.
    """
    values = context.get_current()
    return any(value for key, value in values.items() if str(key).startswith("suppress_instrumentation"))


@contextmanager
def _sending(message: Message) -> Iterator[None]:
    if message.kind == "call":
        operation = describe_call(message, SpanKind.CLIENT)
    else:
        operation = describe_messaging(message, "send")
    with _recording(operation, message, propagation.outgoing_context(message)):
        propagation.write_headers(message)
        yield


@contextmanager
def _recording(operation: Operation, message: Message, parent: Context, links: Sequence[Link] = ()) -> Iterator[None]:
    """Record a `with` block as a duration and as a span, which is the current span in the block."""
    span = current_tracer().start_span(operation.name, parent, operation.kind, operation.span_attributes, links)
    token = context.attach(trace.set_span_in_context(span, parent))
    outcome: dict[str, str] = {}
    start = time.perf_counter()
    try:
        yield
    except (Exception, asyncio.CancelledError) as error:
        outcome = error_attributes(error, message, operation.kind)
        span.set_attributes(outcome)
        if "error.type" in outcome:
            span.set_status(StatusCode.ERROR)
        raise
    finally:
        if operation.duration is not None:  # The span is still current, so it can become the duration's exemplar.
            operation.duration.record(time.perf_counter() - start, operation.metric_attributes | outcome)
        context.detach(token)
        span.end()
