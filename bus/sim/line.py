"""A simulated line: the bottleneck that gives links a rate and a queue.

Each link that crosses the line has a queue of its own, and the links take turns piece by piece, roughly as TCP
connections do. Nothing is dropped, because a session is reliable. A sender that exceeds the rate only makes its
messages wait longer.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec
from covey.bus.machine import Message

PIECE_BYTES = 16 * 1024
"""The most that is transmitted without interruption."""

OVERHEAD_BYTES = 200
"""The approximate size of a message's envelope, framing and encryption."""

Schedule = Callable[[float, Callable[[], None]], None]
"""Calls a function after a delay in seconds."""


@dataclass
class _Transmission:
    remaining_bytes: int
    on_done: Callable[[], None]


@dataclass
class _Queue:
    urgent: deque[_Transmission] = field(default_factory=deque)
    ordinary: deque[_Transmission] = field(default_factory=deque)


class Line:
    """One direction of a line. Messages for which `is_urgent` holds overtake the others of their link.

    By default each link is first in, first out, like an unpaced session.
    """

    def __init__(self, bytes_per_second: float, is_urgent: Callable[[Message], bool] = lambda message: False) -> None:
        self.bytes_per_second = bytes_per_second
        self.sent_bytes = 0
        self.queued_bytes = 0
        self.peak_queued_bytes = 0
        self._is_urgent = is_urgent
        self._queues: dict[tuple[int, int], _Queue] = {}  # Of the links with messages, in the order of their turns.

    def __repr__(self) -> str:
        return f"Line({self.bytes_per_second:g})"

    def transmit(
        self, link_key: tuple[int, int], message: Message, on_done: Callable[[], None], schedule: Schedule
    ) -> None:
        """Queue a message, and call `on_done` when its last byte has been sent."""
        was_idle = not self._queues
        size = len(msgspec.msgpack.encode(message)) + OVERHEAD_BYTES
        queue = self._queues.setdefault(link_key, _Queue())
        waiting = queue.urgent if self._is_urgent(message) else queue.ordinary
        waiting.append(_Transmission(size, on_done))
        self.queued_bytes += size
        self.peak_queued_bytes = max(self.peak_queued_bytes, self.queued_bytes)
        if was_idle:
            self._send_piece(schedule)

    def _send_piece(self, schedule: Schedule) -> None:
        link_key, queue = next(iter(self._queues.items()))
        waiting = queue.urgent or queue.ordinary
        size = min(waiting[0].remaining_bytes, PIECE_BYTES)

        def finish_piece() -> None:
            self.sent_bytes += size
            self.queued_bytes -= size
            waiting[0].remaining_bytes -= size
            if not waiting[0].remaining_bytes:
                waiting.popleft().on_done()
            del self._queues[link_key]
            if queue.urgent or queue.ordinary:
                self._queues[link_key] = queue  # Its next turn comes after those of the other links.
            if self._queues:
                self._send_piece(schedule)

        schedule(size / self.bytes_per_second, finish_piece)
