"""The messages that wait for their turn on a link. Pure: no I/O.

Whatever libzmq or the kernel has been given leaves in that order. A session therefore gives them little at a time (see
`pacing`), and keeps the rest here, where the order can still change.

A short burst leaves in the order in which it was sent. Once the backlog has not been empty for `CONGESTED_SECONDS`,
the link is *congested*, and only each flow keeps its order (see `flows`). The priorities then share the line by weight,
so that none of them starves, and the flows of one priority take turns. An event joins its flow only when
those that must arrive before it have left (see `event_order`).
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator

from covey.bus.transport.priorities import SMALL_BYTES, Priority

from .event_order import EventOrder
from .flows import Flow
from .waiting import Waiting

CONGESTED_SECONDS = 0.5
"""Seconds without an empty backlog after which a link is congested."""

MAX_EVENT_DELAY_SECONDS = 2.0
"""Events are dropped once the line has been full for this long, and those that wait would take this long to send."""

QUIET_PUBLISHER_BYTES = 16 * 1024
"""A publisher with fewer bytes waiting is not the one that fills the line, and keeps its events."""

_WEIGHTS = {Priority.URGENT: 64, Priority.COMPONENT: 8, Priority.CALL: 4, Priority.STREAM: 1, Priority.SMALL_EVENT: 1}
"""Each priority's share of a line that all of them could fill."""

_IN_ORDER = Flow(Priority.CALL)
"""Holds the messages of all flows that are not independent, until the link is congested."""


class Backlog:
    """The waiting messages of one session. `messages` and `bytes` count what has not left."""

    def __init__(self) -> None:
        self.messages = 0
        self.bytes = 0
        self.is_congested = False
        self.event_order = EventOrder()
        self._busy_since = 0.0
        self._waiting: dict[Waiting, None] = {}  # Oldest first.
        self._calls: dict[tuple[str, int], Waiting] = {}  # By caller and id, until the call is cancelled.
        # For each priority that has messages, its flows in the order of their turns.
        self._flows: dict[Priority, OrderedDict[Flow, deque[Waiting]]] = {}
        # The bytes that each priority has sent, divided by its weight. The lowest is next.
        self._usage = dict.fromkeys(Priority, 0.0)
        self._current_usage = 0.0  # That of the priority that had the last turn.
        self._event_bytes = 0
        self._publisher_bytes: Counter[str] = Counter()

    def __iter__(self) -> Iterator[Waiting]:
        return iter(self._waiting)

    def wait_seconds(self, now: float) -> float:
        """Return for how long the oldest message has waited."""
        return now - next((message.queued_at for message in self), now)

    def is_modest(self, message: Waiting) -> bool:
        """Whether a new message is a small call or a quiet publisher's event, and so not what fills the line."""
        if message.flow.has_events:
            return self._publisher_bytes[message.envelope.source] < QUIET_PUBLISHER_BYTES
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
        self._waiting[message] = None
        if caller := message.caller:
            for number in message.envelope.ids:
                self._calls[caller, number] = message
        self._enqueue_if_released(message)

    def cancel(self, caller: str, number: int) -> Waiting | None:
        """Note that a caller has given up a call. Return its message if none of the calls in it is wanted any more."""
        message = self._calls.pop((caller, number), None)
        if message is None:
            return None
        message.cancelled_calls += 1
        return message if message.cancelled_calls == len(message.envelope.ids) else None

    def detect_congestion(self, now: float) -> None:
        """Separate the flows if the link has become congested."""
        if self.is_congested or not self.messages:
            return
        if now - self._busy_since < CONGESTED_SECONDS:
            return
        self.is_congested = True
        # No independent flow has this priority, so it holds nothing else.
        for message in self._flows.pop(_IN_ORDER.priority, {_IN_ORDER: ()})[_IN_ORDER]:
            self._enqueue_if_released(message)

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
        """Remove what is left of `next_message`, or of a message that `cancel` has returned."""
        flow = self._queue_key(message)
        flows = self._flows[flow.priority]
        flows[flow].remove(message)
        if not flows[flow]:
            del flows[flow]
        if not flows:
            del self._flows[flow.priority]
        self._count_bytes(message, -message.remaining)
        del self._waiting[message]
        if caller := message.caller:
            for number in message.envelope.ids:
                self._calls.pop((caller, number), None)
        if flow.has_events:
            for released in self.event_order.remove(message):
                self._enqueue(released)
        self.messages -= 1
        if not self.messages:
            self.is_congested = False

    def _queue_key(self, message: Waiting) -> Flow:
        if self.is_congested or message.flow.is_independent:
            return message.flow
        return _IN_ORDER

    def _enqueue_if_released(self, message: Waiting) -> None:
        """Add a message to its flow, unless `event_order` holds it back behind messages that must arrive first."""
        is_released = True
        if self._queue_key(message).has_events:  # `event_order` tracks only the messages in flows of events.
            is_released = self.event_order.add(message)
        if is_released:
            self._enqueue(message)

    def _enqueue(self, message: Waiting) -> None:
        flow = self._queue_key(message)
        if flow.priority not in self._flows:
            self._flows[flow.priority] = OrderedDict()
            # An idle priority saves up no share, except enough to send a few small messages at once.
            self._usage[flow.priority] = max(self._usage[flow.priority], self._current_usage - SMALL_BYTES)
        self._flows[flow.priority].setdefault(flow, deque()).append(message)

    def _count_bytes(self, message: Waiting, size: int) -> None:
        self.bytes += size
        if message.flow.has_events:
            publisher = message.envelope.source
            self._event_bytes += size
            self._publisher_bytes[publisher] += size
            if not self._publisher_bytes[publisher]:
                del self._publisher_bytes[publisher]
