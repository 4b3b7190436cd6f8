"""A component's received messages, handled so that a flood of users' requests cannot stall it.

The broker lets thousands of requests queue for a service, and a component's timers run on the loop that handles them.
So the inbox handles messages for one time slice, and keeps the rest for the next iteration of the loop. Reading costs
far less than handling, so the queue forms here and not in the socket. Messages keep their order, except that the
cluster's own go first once they have waited.

The broker's window bounds the queue, because a message is acknowledged only after it was handled.
"""

import asyncio
import itertools
import math
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any, NamedTuple

from covey.bus.messages import RESPONSE_KINDS, Envelope, Kind
from covey.bus.transport.priorities import serves_cluster

SLICE_SECONDS = 0.005
"""Seconds of handling users' requests after which the loop gets a turn."""

OVERTAKE_SECONDS = 0.1
"""Seconds for which the queue must have existed before the cluster's own messages go first."""

MAX_WAIT_SECONDS = 5.0
"""Seconds in the queue after which a user's request is late. Rejecting it lets the queue end soon after the flood."""


class _Received(NamedTuple):
    number: int  # In the order of arrival.
    envelope: Envelope
    body: Any
    size: int
    at: float


class Inbox:
    """Calls `handle(envelope, body, size, is_late)` for each message. A late request must be rejected."""

    def __init__(self, handle: Callable[[Envelope, Any, int, bool], None], read_ahead: Callable[[], None]) -> None:
        """`read_ahead` passes all messages that have arrived to `put`."""
        self._read_ahead = read_ahead
        self._handle = handle
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()
        self._preferred: deque[_Received] = deque()
        self._others: deque[_Received] = deque()
        self._spent_seconds = 0.0  # On users' requests, since the last turn.
        self._queued_since = 0.0
        self._next_turn: asyncio.Handle | None = None  # It is set exactly while messages wait.

    def put(self, envelope: Envelope, body: Any, size: int) -> None:
        """Handle a message, now or in a later iteration of the loop."""
        if self._next_turn is None:
            if envelope.kind is not Kind.REQUEST or serves_cluster(envelope.role, envelope):
                self._handle(envelope, body, size, False)
                return
            started_at = monotonic()
            if self._spent_seconds < SLICE_SECONDS:
                self._handle(envelope, body, size, False)
                self._spent_seconds += monotonic() - started_at
                return
            self._queued_since = started_at
            self._next_turn = self._loop.call_soon(self._take_turn)
        queue = self._preferred if _is_preferred(envelope) else self._others
        queue.append(_Received(next(self._numbers), envelope, body, size, monotonic()))

    def finish(self) -> None:
        """Handle all waiting messages now, because their connection has ended."""
        if self._next_turn:
            self._next_turn.cancel()
            self._take_turn(math.inf)

    def discard(self) -> None:
        """Drop the waiting messages."""
        self._preferred.clear()
        self._others.clear()

    def _take_turn(self, seconds: float = SLICE_SECONDS) -> None:
        try:
            self._read_ahead()
            deadline = monotonic() + seconds
            while queue := self._next_queue():
                message = queue.popleft()
                is_users_request = queue is self._others and message.envelope.kind is Kind.REQUEST
                is_late = is_users_request and monotonic() - message.at > MAX_WAIT_SECONDS
                self._handle(message.envelope, message.body, message.size, is_late)
                if monotonic() > deadline:
                    break
        finally:
            self._spent_seconds = 0.0
            self._next_turn = self._loop.call_soon(self._take_turn) if self._next_queue() else None

    def _next_queue(self) -> deque[_Received]:
        """Return the queue whose first message is next. It is empty if no message waits."""
        if not (self._preferred and self._others):
            return self._preferred or self._others
        if self._preferred[0].number < self._others[0].number:
            return self._preferred
        if monotonic() - self._queued_since >= OVERTAKE_SECONDS:
            return self._preferred
        return self._others


def _is_preferred(envelope: Envelope) -> bool:
    """Events and control messages stay in line: a caller's departure or cancellation must follow its request."""
    if envelope.kind is Kind.REQUEST:
        return serves_cluster(envelope.role, envelope)
    # An error without ids rejects a hello or a subscription, and those are answered in order.
    return envelope.kind in RESPONSE_KINDS and bool(envelope.ids)
