"""A priority queue from which any member can be removed. Pure: no I/O."""

import heapq
import math
from collections.abc import Callable, Iterator
from typing import Any


class Ranking:
    """Job ids by rank. A removed id leaves its entry in the heap, until that reaches the top or the heap is rebuilt."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[Any, ...]] = {}  # Each is the rank, followed by the id.
        self._heap: list[tuple[Any, ...]] = []

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[str]:
        """Yield the ids in no particular order."""
        return iter(self._entries)

    def add(self, job_id: str, rank: tuple[float, ...]) -> None:
        """Add an id, or change its rank."""
        self._entries[job_id] = (*rank, job_id)
        heapq.heappush(self._heap, self._entries[job_id])

    def remove(self, job_id: str) -> None:
        """Remove an id."""
        del self._entries[job_id]
        if len(self._heap) > 2 * len(self._entries):
            self._heap = sorted(self._entries.values())

    def first(self, count: int, max_rank: float = math.inf, accepts: Callable[[str], bool] | None = None) -> list[str]:
        """Return the first `count` ids that `accepts` admits. `max_rank` limits the first part of a rank."""
        found: list[str] = []
        visited = []
        while self._heap and len(found) < count and self._heap[0][0] <= max_rank:
            entry = heapq.heappop(self._heap)
            job_id = entry[-1]
            if self._entries.get(job_id) is entry:
                visited.append(entry)
                if accepts is None or accepts(job_id):
                    found.append(job_id)
        for entry in visited:
            heapq.heappush(self._heap, entry)
        return found
