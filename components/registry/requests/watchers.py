"""A bounded table of pending watch requests (long polls). Pure: no I/O.

Each request gets one response: matching changes, or an empty batch at its deadline. No state is kept between requests.
"""

import heapq
from bisect import bisect_left
from typing import NamedTuple

from covey.components.registry.state.watch_history import Event


class PendingWatch(NamedTuple):
    """A pending watch request."""

    request_number: int
    prefixes: tuple[str, ...]
    start: int
    deadline: float
    cause: str


def _has_key_under(sorted_keys: list[str], prefix: str) -> bool:
    position = bisect_left(sorted_keys, prefix)
    return position < len(sorted_keys) and sorted_keys[position].startswith(prefix)


class Watchers:
    """Pending watches, indexed by request number and deadline."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.waiting: dict[int, PendingWatch] = {}
        self.deadline: float | None = None
        """The earliest deadline."""
        self._deadlines: list[tuple[float, int]] = []
        self._prefixes: tuple[str, ...] | None = ()  # A cache, which is None after the table has changed.

    @property
    def is_full(self) -> bool:
        """Whether the table is at its limit."""
        return len(self.waiting) >= self._limit

    def add(self, watch: PendingWatch) -> None:
        # Most of the heap belongs to watches that were answered early.
        if len(self._deadlines) > 2 * len(self.waiting) + 64:
            self._deadlines = sorted((pending.deadline, pending.request_number) for pending in self.waiting.values())
        self.waiting[watch.request_number] = watch
        heapq.heappush(self._deadlines, (watch.deadline, watch.request_number))
        self._refresh()

    def remove(self, request_number: int) -> None:
        """Remove a watch if it still waits."""
        if self.waiting.pop(request_number, None):
            self._refresh()

    def _refresh(self) -> None:
        """Invalidate the cached prefixes, and find the earliest deadline of a watch that still waits."""
        self._prefixes = None
        while self._deadlines and self._deadlines[0][1] not in self.waiting:
            heapq.heappop(self._deadlines)
        self.deadline = self._deadlines[0][0] if self._deadlines else None

    @property
    def prefixes(self) -> tuple[str, ...]:
        """All watched prefixes, used to skip irrelevant changes quickly."""
        if self._prefixes is None:
            self._prefixes = tuple({prefix for watch in self.waiting.values() for prefix in watch.prefixes})
        return self._prefixes

    def pop_matching(self, events: list[tuple[int, Event]]) -> list[PendingWatch]:
        """Remove and return the watches that match any of the events, in arrival order."""
        # Searching the sorted keys spares each unaffected watch a scan of a large commit.
        keys = sorted([event.key for _, event in events])
        changed_prefixes = {prefix for prefix in self.prefixes if _has_key_under(keys, prefix)}
        watches = [
            watch
            for watch in self.waiting.values()
            if not changed_prefixes.isdisjoint(watch.prefixes)
            if any(revision >= watch.start and event.key.startswith(watch.prefixes) for revision, event in events)
        ]
        for watch in watches:
            del self.waiting[watch.request_number]
            self._refresh()
        return watches

    def pop_expired(self, now: float) -> list[PendingWatch]:
        """Remove and return the expired watches."""
        watches: list[PendingWatch] = []
        while self.deadline is not None and self.deadline <= now:
            _, request_number = heapq.heappop(self._deadlines)
            watches.append(self.waiting.pop(request_number))
            self._refresh()
        return watches

    def clear(self) -> list[PendingWatch]:
        """Remove and return all watches."""
        watches = list(self.waiting.values())
        self.waiting.clear()
        self._refresh()
        return watches

    def check_invariants(self) -> None:
        """Check INV-32."""
        assert len(self.waiting) <= self._limit, "INV-32: too many watchers wait"
        assert len(self._deadlines) <= 2 * self._limit + 65, "INV-32: too many old deadlines"
