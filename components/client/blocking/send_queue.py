"""Lets a blocking `publish` or `send` return without waiting for the connection's thread.

That wait costs many times as much as the message. So in a *burst*, the calling thread checks and encodes a message, and
queues it for the loop, which sends all queued ones together. A message that the client might refuse is not queued: it
takes the *waiting path* of every other operation, which raises the error or waits for the node. That path also slows
down a burst that the broker cannot keep up with, long before the client would raise Overloaded.

Only exit hooks deliver the queue, and `os._exit`, `exec` and signals skip them. So occasional messages take the waiting
path too. So do all those of a child process, which usually ends with `os._exit`, unless a `with` block will close its
connection.

The loop runs its callbacks in order, and one that empties the queue is scheduled before `put` returns. Nothing that the
thread does later can therefore overtake its messages. There is no lock, because a signal handler may raise, or use the
connection, at any point.
"""

import logging
import time
from collections import deque
from contextlib import suppress

from covey.bus.rpc.calls.batching import OneWay
from covey.bus.rpc.one_way import can_prepare, send_prepared
from covey.components.client.connection import Connection
from covey.errors import ConnectionLost

from .loop_thread import CLOSED_MESSAGE, LoopThread

log = logging.getLogger(__name__)

BURST_MESSAGES, BURST_GAP_SECONDS = 10, 0.05
"""A burst begins after this many messages without such a gap between them."""

MAX_QUEUED_MESSAGES, MAX_QUEUED_BYTES = 500, 1024 * 1024
"""With more, the calling thread waits until the loop has taken them. Each counts with the size of the newest."""


class SendQueue:
    """The messages that threads have left for a connection's loop."""

    def __init__(self, loop: LoopThread, bus: Connection, *, is_enabled: bool) -> None:
        self.is_enabled = is_enabled
        self._loop = loop
        self._bus = bus
        self._messages: deque[OneWay] = deque()
        self._is_closed = False
        self._streak = 0
        self._last_message_at = 0.0
        # A turn is one run of `_send_queued`. While these two are equal, the next turn is scheduled.
        self._turns = 0
        self._scheduled_after = -1

    @property
    def is_in_use(self) -> bool:
        """Whether messages are queued, or were so recently that the loop may still be sending them."""
        is_recent = time.monotonic() - self._last_message_at < BURST_GAP_SECONDS
        return bool(self._messages) or (is_recent and self._streak >= BURST_MESSAGES)

    def admits_next(self) -> bool:
        """Count a message, and return whether it may be queued. Raises an error if this thread cannot use the loop."""
        now = time.monotonic()
        self._streak = self._streak + 1 if now - self._last_message_at < BURST_GAP_SECONDS else 0
        self._last_message_at = now
        if self._is_closed or not self.is_enabled or self._streak < BURST_MESSAGES:
            return False
        self._loop.check_usable()
        return can_prepare(self._bus)

    def put(self, message: OneWay) -> None:
        """Queue a message that `admits_next` has admitted; raises ConnectionLost."""
        self._messages.append(message)
        if self._is_closed:  # It was closed since the admission, perhaps before the message was appended.
            raise ConnectionLost(CLOSED_MESSAGE)
        turns = self._turns
        if self._scheduled_after != turns:
            self._loop.call_soon(self._send_queued)
            self._scheduled_after = turns
        count = len(self._messages)
        if count >= MAX_QUEUED_MESSAGES or count * len(message.item) > MAX_QUEUED_BYTES:
            with suppress(ConnectionLost):  # Closing has sent the message.
                self._loop.run(lambda: None)

    def close(self) -> None:
        """Have the queued messages sent, and make all later ones take the waiting path."""
        self._is_closed = True
        self._loop.call_soon(self._send_queued)  # Another thread may be about to schedule its message.

    def _send_queued(self) -> None:
        self._turns += 1
        messages = [self._messages.popleft() for _ in range(len(self._messages))]
        if messages and (lost := send_prepared(self._bus, messages)):
            log.warning("%d messages are lost: the connection to the broker has ended", lost)
