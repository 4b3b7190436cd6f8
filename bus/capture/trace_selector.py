"""Selects the messages of an OpenTelemetry trace.

Its requests and events have the trace id in the W3C header `traceparent`. Responses have no headers, so they are
recognized by the requests that came before them.
"""

import re

from covey.bus.messages import FIRST_RECEIPT_ID

from .record import CapturedMessage, Record

MAX_REMEMBERED_CALLS = 10_000

_TRACEPARENT = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}(-.*)?")
_TRACE_ID = re.compile(r"[0-9a-f]{28,32}")  # A viewer may leave out leading zeros.

_Call = tuple[str, int] | tuple[str, str, str]
"""The caller with the request's id, or for a one-way request, with its topic and cause."""


def w3c_trace_id(text: str) -> str | None:
    """Return the 32 digits of a W3C trace id, given alone or as a whole `traceparent`, or None for other text."""
    text = text.strip().lower()
    if match := _TRACEPARENT.fullmatch(text):
        return match[1]
    return text.zfill(32) if _TRACE_ID.fullmatch(text) else None


class TraceSelector:
    """Follows one trace through the messages of one broker. A `cause` can be any text, so an equal one matches too."""

    def __init__(self, trace: str, may_read_headers: bool) -> None:
        self._cause = trace
        self._trace_id = w3c_trace_id(trace) if may_read_headers else None
        self._calls: dict[_Call, None] = {}

    def select(self, message: CapturedMessage) -> CapturedMessage | None:
        """Return the message reduced to the items of the trace, or None."""
        records = [record for record in message.records if self._follow(record) or record.cause == self._cause]
        return message.with_records(records) if records else None

    def _follow(self, record: Record) -> bool:
        """Return whether an item has the trace id in its headers or responds to one that had, and remember requests."""
        if self._trace_id is None:
            return False
        if record.kind in ("reply", "error"):
            # The call is kept, because a request that one node declines gets a second response.
            return _identify_call(record.destination, record) in self._calls
        is_in_trace = w3c_trace_id(record.headers.get("traceparent", "")) == self._trace_id
        if record.kind == "request":
            call = _identify_call(record.source, record)
            if is_in_trace:
                self._remember(call)
            else:  # A restarted program can use the same name and id again.
                self._calls.pop(call, None)
        return is_in_trace

    def _remember(self, call: _Call) -> None:
        self._calls[call] = None
        if len(self._calls) > MAX_REMEMBERED_CALLS:
            del self._calls[next(iter(self._calls))]


def _identify_call(caller: str, record: Record) -> _Call:
    """Return the key that pairs a request with its response.

    A one-way request has no id that its sender chose, so its topic and cause identify it instead.
    """
    is_callers_id = 0 < record.id < FIRST_RECEIPT_ID  # 0 means no id, and the higher ids are chosen by brokers.
    if is_callers_id:
        return caller, record.id
    return caller, record.topic, record.cause
