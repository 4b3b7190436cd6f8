"""Finds the request of each response in a stream of records."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ....bus.capture.record import Record

MAX_OPEN_REQUESTS = 10_000
"""Requests whose responses are awaited. The oldest is forgotten first."""


class OpenRequests:
    """The requests without a response, for each broker."""

    def __init__(self) -> None:
        self._requests: dict[tuple[int, str, int], Record] = {}

    def take(self, record: Record) -> Record | None:
        """Remember a request, without its body. For a response, return its request if that was seen."""
        if record.kind in ("reply", "error"):
            return self._requests.pop((record.node, record.destination, record.id), None)
        if record.kind == "request" and record.id:
            from msgspec.structs import replace

            self._requests[record.node, record.source, record.id] = replace(record, body=None)
            if len(self._requests) > MAX_OPEN_REQUESTS:
                del self._requests[next(iter(self._requests))]
        return None


def latency_ms(request: Record, response: Record) -> float:
    """Return the milliseconds between a request and its response."""
    return round((response.at - request.at) * 1000, 3)
