"""Joins messages into calls: a request with its response, however many brokers have seen them. Pure: no I/O.

An event or a one-way request counts as a call that needs no response.
"""

from collections import Counter
from dataclasses import dataclass, field

from covey.bus.capture.record import Record
from covey.bus.messages import FIRST_RECEIPT_ID
from msgspec.structs import replace

from .processes import is_from_broker, service_of
from .recent import Recent

MAX_CALLS = 20_000
"""Calls that are remembered. The oldest is forgotten first."""

GRACE_SECONDS = 1.0
"""Seconds after the caller's timeout before a request counts as unanswered."""

UNKNOWN_NODE = "…"
"""Stands for a recipient's node that the captured messages do not tell. A filter reads it as a wildcard."""


@dataclass(eq=False)
class Call:
    """A call. If only its response was captured, `request` is reconstructed from that, and `is_timed` is false."""

    request: Record
    response: Record | None = None
    is_timed: bool = True
    sightings: set[tuple[int, str]] = field(default_factory=set)
    """The node and the kind of each of its messages so far."""

    @classmethod
    def from_record(cls, record: Record) -> Call:
        """Return the call of which this is the first message that was captured."""
        if record.kind not in ("reply", "error"):
            return cls(record)
        if reports_failed_event(record):
            event = replace(record, kind="event", source=record.destination, destination=record.source, body=None)
            return cls(event, record, is_timed=False)
        provider, _, node = record.source.partition("@")
        service = record.topic.rpartition(".")[0] or provider
        if is_from_broker(record) and node == record.destination.partition("@")[2]:
            node = UNKNOWN_NODE  # The caller's broker also responds for a node that it cannot reach.
        destination = f"{service}@{node}"
        request = replace(record, kind="request", source=record.destination, destination=destination, body=None, size=0)
        return cls(request, record, is_timed=False)

    @property
    def messages(self) -> list[Record]:
        """The messages that were captured."""
        return [record for record in (self.is_timed and self.request, self.response) if isinstance(record, Record)]

    def has_timed_out(self, now: float) -> bool:
        """Whether it is too late for a response."""
        return bool(self.request.budget) and self.request.at + self.request.budget + GRACE_SECONDS < now

    @property
    def is_open(self) -> bool:
        """Whether a response is still to come."""
        return self.response is None and self.request.kind == "request" and _has_callers_id(self.request)

    @property
    def seconds(self) -> float | None:
        """The time from the request to the response, if both were captured."""
        return self.response.at - self.request.at if self.response and self.is_timed else None

    @property
    def is_late(self) -> bool:
        """Whether the response came after the caller's timeout."""
        return 0 < self.request.budget < (self.seconds or 0)

    @property
    def recipient(self) -> str:
        """The service that was called, with its node. For `any` node, it is the one that has responded."""
        service, _, node = self.request.destination.partition("@")
        if node == "any" and self.response and not is_from_broker(self.response):
            node = self.response.source.partition("@")[2]
        return service and f"{service}@{node or self.request.node}"


class Calls:
    """The recent calls."""

    def __init__(self) -> None:
        self._calls: Recent[tuple[str, int], Call] = Recent(MAX_CALLS)  # By caller and id.
        self._counts: Recent[tuple[str, ...], Counter[int]] = Recent(MAX_CALLS)  # Of equal messages, by node.

    def take(self, record: Record) -> Call | None:
        """Return the call that a message begins or ends, or None if it adds nothing."""
        if record.retained:  # It was published earlier.
            return None
        if not _has_callers_id(record):
            return self._take_without_id(record)
        is_response = record.kind in ("reply", "error")
        key = (record.destination if is_response else record.source, record.id)
        sighting = (record.node, record.kind)
        call = self._calls.get(key)
        if call is None or sighting in call.sightings:  # A restarted program can use the same name and id again.
            call = Call.from_record(record)
            call.sightings.add(sighting)
            self._calls[key] = call
            return call
        call.sightings.add(sighting)
        # The first broker's view counts. Another may decline a request for any node, which the caller never sees.
        if is_response and call.is_open and record.node == call.request.node:
            call.response = record
            return call
        return None

    def _take_without_id(self, record: Record) -> Call | None:
        """Count a message without an id. It is a new call only if no other broker has reported as many like it."""
        if record.kind == "reply":  # A worker tells its broker that a one-way request is done.
            return None
        key = (record.kind, record.source, service_of(record), record.topic, record.cause)
        counts = self._counts[key] = self._counts.get(key) or Counter()
        is_new = counts[record.node] == max(counts.values(), default=0)
        counts[record.node] += 1
        return Call.from_record(record) if is_new else None


def reports_failed_event(record: Record | None) -> bool:
    """Whether a message is the error of an event's handler, as `covey.EventFailures` sends it."""
    if record is None or record.kind != "error" or is_from_broker(record):
        return False
    return bool(record.destination) and not record.id


def _has_callers_id(record: Record) -> bool:
    return 0 < record.id < FIRST_RECEIPT_ID
