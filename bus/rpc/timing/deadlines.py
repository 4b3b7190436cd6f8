"""Many deadlines on one timer, because a timer per call costs more than the call. Entries are removed lazily."""

import asyncio
from collections.abc import Callable, Container
from heapq import heapify, heappop, heappush

SLACK_SECONDS = 0.001
"""Seconds by which a deadline may fire early, since some loops count whole milliseconds."""

MAX_TIMEOUT_SECONDS = 30 * 24 * 3600.0
"""Timeouts of more seconds than this never fire."""

STALL_SECONDS = 0.1
"""A timer that is this many seconds late shows that the process was stalled and may have unread input."""

GRACE_SECONDS = 0.05
"""Seconds allowed for reading that input before any deadline fires."""

MIN_SWEEP_SIZE = 1000
"""Deadlines in the heap before it is swept."""


def clamp_wait(seconds: float, limit: float) -> float:
    """Limit the time that a caller asks to wait. NaN becomes 0, because it would break the order of a loop's timers."""
    return min(seconds, limit) if seconds > 0 else 0.0


class Deadlines:
    """Calls `on_expired(number)` for each id that is still in `pending` at its deadline."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, pending: Container[int], on_expired: Callable[[int], None]
    ) -> None:
        self._loop = loop
        self._pending = pending
        self._on_expired = on_expired
        self._heap: list[tuple[float, int]] = []
        self._sweep_size = MIN_SWEEP_SIZE
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = 0.0
        self._in_grace_period = False

    def add(self, number: int, seconds: float) -> None:
        """Set a deadline `seconds` from now."""
        if seconds > MAX_TIMEOUT_SECONDS:
            return
        deadline = self._loop.time() + seconds
        heap = self._heap
        heappush(heap, (deadline, number))
        if len(heap) > self._sweep_size:
            self._heap = [entry for entry in heap if entry[1] in self._pending]
            heapify(self._heap)
            self._sweep_size = MIN_SWEEP_SIZE + 2 * len(self._heap)
        if self._timer is None or deadline < self._timer_deadline:
            self._arm(deadline)

    def close(self) -> None:
        """Cancel all deadlines."""
        if self._timer:
            self._timer.cancel()
            self._timer = None
        self._heap.clear()

    def _arm(self, deadline: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer_deadline = deadline
        self._timer = self._loop.call_at(deadline, self._expire)

    def _expire(self) -> None:
        self._timer = None
        now = self._loop.time() + SLACK_SECONDS
        # A grace period never follows another, so that deadlines still fire in a process that is always late.
        self._in_grace_period = not self._in_grace_period and now > self._timer_deadline + STALL_SECONDS
        if self._in_grace_period:
            self._arm(now + GRACE_SECONDS)
            return
        while self._heap:
            deadline, number = self._heap[0]
            is_pending = number in self._pending
            if is_pending and deadline > now:
                self._arm(deadline)
                return
            heappop(self._heap)
            if is_pending:
                self._on_expired(number)
