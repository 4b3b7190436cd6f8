"""Finds the request of each response in a stream of records."""

from typing import TYPE_CHECKING

from .processes import Processes
from .recent import Recent

if TYPE_CHECKING:
    from covey.bus.capture.record import Record


def request_key(record: Record) -> tuple[int, str, int]:
    """Return what a request and its response have in common at one broker: that node, the caller and the id."""
    return record.node, record.source if record.kind == "request" else record.destination, record.id


class OpenRequests:
    """The recent requests without a response, for each broker. `processes` learns from each response."""

    def __init__(self, processes: Processes) -> None:
        self._processes = processes
        self._requests: Recent[tuple[int, str, int], Record] = Recent()

    def take(self, record: Record) -> Record | None:
        """Remember a request, without its body. For a response, return its request if that was seen."""
        if record.kind == "request" and record.id:
            from msgspec.structs import replace

            self._requests[request_key(record)] = replace(record, body=None)
        elif record.kind in ("reply", "error") and (request := self._requests.pop(request_key(record), None)):
            self._processes.add_call(request, record)
            return request
        return None


def latency_ms(request: Record, response: Record) -> float:
    """Return the milliseconds between a request and its response."""
    return round((response.at - request.at) * 1000, 3)
