"""Keeps the faults of routine traffic with their requests, for longer than that traffic itself."""

import math
from collections import OrderedDict, deque
from collections.abc import Mapping

import msgspec
from covey.bus.messages import Envelope, Kind

from .message_ring import RingEntry

FAULT_BYTES = 512 * 1024
"""Capacity for the faults and their requests."""

MAX_OPEN_REQUESTS = 512
"""Requests that are remembered in case they fail. The oldest is forgotten first."""

MAX_REQUEST_BYTES = 1024
"""Largest body of a request that is remembered. Of a larger one, only the size is."""

_REQUEST = Kind.REQUEST
_ERROR = Kind.ERROR

Call = tuple[str, int]
"""A caller and the id of its request."""


class Fault(msgspec.Struct, frozen=True):
    """The calls that one message has failed. `entries` has their requests and then that message."""

    calls: list[Call]
    entries: list[RingEntry]

    @property
    def size(self) -> int:
        return sum(entry.size for entry in self.entries)


class RoutineFaults:
    """The newest faults."""

    def __init__(self, traffic_classes: Mapping[str, str], built_in: tuple[str, ...]) -> None:
        self._built_in = built_in
        self._traffic_classes = traffic_classes
        self.evicted_until = -math.inf
        """The time of the latest fault that was evicted."""
        self._open_requests: OrderedDict[Call, RingEntry] = OrderedDict()
        self._faults: deque[Fault] = deque()
        self._bytes = 0

    def observe(self, envelope: Envelope, entry: RingEntry) -> None:
        """Process a routine call or a response."""
        if envelope.kind is _REQUEST:
            self._remember_request(envelope.ids, entry)
            return
        if envelope.kind is _ERROR:
            self._keep_if_fault(entry)
        for number in envelope.ids:
            self._open_requests.pop((envelope.destination, number), None)

    def calls(self) -> set[Call]:
        """Return the calls that have failed."""
        return {call for fault in self._faults for call in fault.calls}

    def entries(self) -> list[RingEntry]:
        """Return the faults and their requests, oldest first."""
        entries = _distinct([entry for fault in self._faults for entry in fault.entries])
        return sorted(entries, key=lambda entry: entry.at)

    def _remember_request(self, ids: tuple[int, ...], request: RingEntry) -> None:
        """Keep a request until its response arrives. A large body is replaced by its size, an int."""
        if type(request.body) is not int and len(request.body) > MAX_REQUEST_BYTES:
            request = msgspec.structs.replace(request, body=len(request.body))
        for number in ids:
            self._open_requests[request.source, number] = request
        while len(self._open_requests) > MAX_OPEN_REQUESTS:
            self._open_requests.popitem(last=False)

    def _keep_if_fault(self, error: RingEntry) -> None:
        """Store an unexpected error with the requests that it answers, and evict the oldest faults to make room."""
        message = error.decode()
        message.traffic_classes = self._traffic_classes
        calls = [(record.destination, record.id) for record in message.records if record.has_fault(self._built_in)]
        if not calls:
            return
        requests = [self._open_requests[call] for call in calls if call in self._open_requests]
        fault = Fault(calls, [*_distinct(requests), error])
        self._faults.append(fault)
        self._bytes += fault.size
        while self._bytes > FAULT_BYTES:
            oldest = self._faults.popleft()
            self._bytes -= oldest.size
            self.evicted_until = oldest.entries[-1].at


def _distinct(entries: list[RingEntry]) -> list[RingEntry]:
    """Return each message once: a batch can have the requests of several calls."""
    return list({id(entry): entry for entry in entries}.values())
