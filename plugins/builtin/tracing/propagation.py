"""Carries OpenTelemetry's context, which is the current span and the baggage, in the headers of messages.

The configured propagators decide on the headers' names and formats.
"""

import contextvars

from covey import Message, TooLarge, headers
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.context import Context

MAX_CONTEXT_BYTES = 2048
"""Baggage often comes from an HTTP client, which must not use up the space that later handlers need for headers."""

_received_headers: contextvars.ContextVar[dict[str, str]] = contextvars.ContextVar("received_headers")
"""The headers of the request that is being handled. It needs no reset, because each message has its own variables."""


def incoming_context(message: Message) -> Context:
    """Return the sender's context from a message's headers, and remember the headers for `outgoing_context`.

    Extraction starts from an empty context, so that no span or baggage of the receiving program leaks in.
    """
    _received_headers.set(dict(message.headers))
    return propagate.extract(message.headers, Context())


def outgoing_context(message: Message) -> Context:
    """Return the parent context for an outgoing message's span.

    This is the current context, merged with any context in the headers that the program has set explicitly. If both
    have a span, the current span wins.
    """
    current = context.get_current()
    if message.kind in ("event", "job"):
        current = baggage.clear(current)  # Baggage may be private, and other applications may read events and jobs.
        explicit = message.headers  # Events and jobs inherit no headers.
    else:
        # A request inherits the headers of the request being handled. Skip those: the current context was built from
        # them, and extracting them again would undo the handler's changes to that context.
        explicit = dict(message.headers.items() - _received_headers.get({}).items())
    merged_context = propagate.extract(explicit, current)
    span = trace.get_current_span(current)
    if span.get_span_context().is_valid:
        return trace.set_span_in_context(span, merged_context)
    return merged_context


def write_headers(message: Message) -> None:
    """Replace the tracing headers of a message with those of the current context.

    If the new headers are too large, leave out the baggage. If they are still too large, write none.
    """
    for name in propagate.get_global_textmap().fields:
        message.headers.pop(name, None)
    with_baggage = context.get_current()
    without_baggage = baggage.clear()
    for candidate in (with_baggage, without_baggage):
        injected: dict[str, str] = {}
        propagate.inject(injected, candidate)
        if sum(len(name) + len(value) for name, value in injected.items()) > MAX_CONTEXT_BYTES:
            continue
        # Run the check with empty context variables. It would otherwise add the headers of any enclosing
        # `with covey.headers(...)` block.
        if contextvars.Context().run(_is_within_limits, message.headers | injected):
            message.headers.update(injected)
            return


def _is_within_limits(values: dict[str, str]) -> bool:
    """Return whether a message may have these headers. Entering `covey.headers` checks their number and size."""
    try:
        with headers(values):
            return True
    except TooLarge:
        return False
