"""The messages that wait for their turn on a link. Pure: no I/O.

Whatever libzmq or the kernel has been given leaves in that order. A session therefore gives them little at a time (see
`pacing`), and keeps the rest here, where the order can still change.

A short burst leaves in the order in which it was sent. Once the backlog has not been empty for `CONGESTED_SECONDS`,
the link is *congested*, and only each flow keeps its order (see `flows`). The priorities then share the line by weight,
so that none of them starves, and the flows of one priority take turns.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from ...errors import Malformed
from .. import codec
from ..messages import FIRST_RECEIPT_ID, Header, Kind
from ..transport.priorities import SMALL_BYTES, Priority
from .flows import EVENTS, Flow, flow_of

CONGESTED_SECONDS = 0.5
"""Seconds without an empty backlog after which a link is congested."""

MAX_EVENT_DELAY_SECONDS = 2.0
"""Events are dropped once the line has been full for this long, and those that wait would take this long to send."""

QUIET_PUBLISHER_BYTES = 16 * 1024
"""A publisher with fewer bytes waiting is not the one that fills the line, and keeps its events."""

_WEIGHTS = {Priority.URGENT: 64, Priority.COMPONENT: 8, Priority.CALL: 4, Priority.STREAM: 1}
"""Each priority's share of a line that all of them could fill."""

_IN_ORDER = Flow(Priority.CALL)
"""Holds the messages of all flows that are not independent, until the link is congested."""


@dataclass(eq=False, slots=True)
class Waiting:
    """A message in the backlog. The first `offset` bytes of its body have left, in pieces that carry `number`."""

    header: Header
    frames: list[Any]
    service: str
    size: int
    flow: Flow
    queued_at: float
    offset: int = 0
    number: int = 0

    @classmethod
    def create(cls, now: float, kind: Kind, frames: list[Any], service: str) -> Waiting:
        """Classify a header and a body."""
        try:
            header = codec.decode_header(frames[0])
        except Malformed:  # Rejecting it is the receiver's job.
            header = Header(kind)
        size = len(frames[0]) + len(frames[1])
        return cls(header, frames, service, size, flow_of(header, size), now)

    @property
    def remaining(self) -> int:
        """The bytes that have not left."""
        return self.size - self.offset

    @property
    def is_small_call(self) -> bool:
        """Whether somebody waits for this message, and sending it delays no other noticeably."""
        return self.size <= SMALL_BYTES and self.flow.priority is not Priority.STREAM

    @property
    def expires_at(self) -> float:
        """When its caller stops waiting. A one-way request, which has no id of a caller, does not expire."""
        ids = self.header.ids
        has_only_calls = bool(ids) and all(0 < number < FIRST_RECEIPT_ID for number in ids)
        if has_only_calls and self.header.budget > 0:
            return self.queued_at + self.header.budget
        return math.inf


class Backlog:
    """The waiting messages of one session. `messages` and `bytes` count what has not left."""

    def __init__(self) -> None:
        self.messages = 0
        self.bytes = 0
        self.is_congested = False
        self._busy_since = 0.0
        # For each priority that has messages, its flows in the order of their turns.
        self._flows: dict[Priority, OrderedDict[Flow, deque[Waiting]]] = {}
        # The bytes that each priority has sent, divided by its weight. The lowest is next.
        self._usage = dict.fromkeys(Priority, 0.0)
        self._current_usage = 0.0  # That of the priority that had the last turn.
        self._event_bytes = 0
        self._publisher_bytes: Counter[str] = Counter()

    def __iter__(self) -> Iterator[Waiting]:
        for queue in self._queues():
            yield from queue

    def wait_seconds(self, now: float) -> float:
        """Return for how long the oldest message has waited."""
        return now - min((queue[0].queued_at for queue in self._queues()), default=now)

    def bytes_by_topic(self) -> Counter[str]:
        """Return the waiting bytes of each topic."""
        sizes: Counter[str] = Counter()
        for message in self:
            sizes[message.header.topic] += message.remaining
        return sizes

    def is_modest(self, message: Waiting) -> bool:
        """Whether a new message is a small call or a quiet publisher's event, and so not what fills the line."""
        if message.flow is EVENTS:
            return self._publisher_bytes[message.header.source] < QUIET_PUBLISHER_BYTES
        return message.is_small_call

    def has_room_for_event(self, now: float, event: Waiting, line_rate: float) -> bool:
        """Whether an event is worth queueing on a line that carries `line_rate` bytes a second."""
        if self.is_modest(event):
            return True
        if now - self._busy_since < MAX_EVENT_DELAY_SECONDS:
            return True  # This may be a burst.
        return self._event_bytes < line_rate * MAX_EVENT_DELAY_SECONDS

    def add(self, message: Waiting) -> None:
        """Append a message to its flow."""
        if not self.messages:
            self._busy_since = message.queued_at
        self.messages += 1
        self._count_bytes(message, message.size)
        self._enqueue(message)

    def detect_congestion(self, now: float) -> None:
        """Separate the flows if the link has become congested."""
        if self.is_congested or not self.messages:
            return
        if now - self._busy_since < CONGESTED_SECONDS:
            return
        self.is_congested = True
        # No independent flow has this priority, so it holds nothing else.
        for message in self._flows.pop(_IN_ORDER.priority, {_IN_ORDER: ()})[_IN_ORDER]:
            self._enqueue(message)

    def next_message(self) -> Waiting:
        """Return the message whose turn it is. The backlog must not be empty."""
        priority = min(self._flows, key=lambda candidate: (self._usage[candidate], candidate))
        return next(iter(self._flows[priority].values()))[0]

    def record_sent(self, message: Waiting, size: int) -> None:
        """End the turn of `next_message`, of which `size` more bytes have left."""
        flow = self._queue_key(message)
        self._current_usage = max(self._current_usage, self._usage[flow.priority])
        self._usage[flow.priority] += size / _WEIGHTS[flow.priority]
        self._flows[flow.priority].move_to_end(flow)
        self._count_bytes(message, -size)
        message.offset += size
        if not message.remaining:
            self.remove(message)

    def remove(self, message: Waiting) -> None:
        """Remove what is left of `next_message`."""
        flow = self._queue_key(message)
        flows = self._flows[flow.priority]
        flows[flow].popleft()
        if not flows[flow]:
            del flows[flow]
        if not flows:
            del self._flows[flow.priority]
        self._count_bytes(message, -message.remaining)
        self.messages -= 1
        if not self.messages:
            self.is_congested = False

    def _queues(self) -> Iterator[deque[Waiting]]:
        for flows in self._flows.values():
            yield from flows.values()

    def _queue_key(self, message: Waiting) -> Flow:
        if self.is_congested or message.flow.is_independent:
            return message.flow
        return _IN_ORDER

    def _enqueue(self, message: Waiting) -> None:
        flow = self._queue_key(message)
        if flow.priority not in self._flows:
            self._flows[flow.priority] = OrderedDict()
            # An idle priority saves up no share, except enough to send a few small messages at once.
            self._usage[flow.priority] = max(self._usage[flow.priority], self._current_usage - SMALL_BYTES)
        self._flows[flow.priority].setdefault(flow, deque()).append(message)

    def _count_bytes(self, message: Waiting, size: int) -> None:
        self.bytes += size
        if message.flow is EVENTS:
            publisher = message.header.source
            self._event_bytes += size
            self._publisher_bytes[publisher] += size
            if not self._publisher_bytes[publisher]:
                del self._publisher_bytes[publisher]
