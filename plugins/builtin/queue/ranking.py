"""A priority queue from which any member can be removed. Pure: no I/O."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterator


class Ranking:
    """Job ids by rank. A removed id leaves its entry in the heap, until that reaches the top or the heap is rebuilt."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[float, str]] = {}
        self._heap: list[tuple[float, str]] = []

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[str]:
        """Yield the ids in no particular order."""
        return iter(self._entries)

    def add(self, job_id: str, rank: float) -> None:
        """Add an id."""
        self._entries[job_id] = (rank, job_id)
        heapq.heappush(self._heap, self._entries[job_id])

    def remove(self, job_id: str) -> None:
        """Remove an id."""
        del self._entries[job_id]
        if len(self._heap) > 2 * len(self._entries):
            self._heap = sorted(self._entries.values())

    def first(self, count: int, max_rank: float = math.inf, accepts: Callable[[str], bool] | None = None) -> list[str]:
        """Return at most `count` ids, lowest rank first. `accepts` filters them."""
        found: list[str] = []
        visited = []
        while self._heap and len(found) < count and self._heap[0][0] <= max_rank:
            _, job_id = entry = heapq.heappop(self._heap)
            if self._entries.get(job_id) is entry:
                visited.append(entry)
                if accepts is None or accepts(job_id):
                    found.append(job_id)
        for entry in visited:
            heapq.heappush(self._heap, entry)
        return found
