"""Merges the records of several nodes by time, correcting for clock offsets. Pure: no I/O.

A record is released once every node has reported up to its time. Each node's own order is preserved, even if its clock
steps back.
"""

import heapq
import itertools
from collections.abc import Iterable, Iterator, Mapping

import msgspec
from covey.bus.capture.record import Record


class Timeline:
    """Merges records by time; `clock_offset` maps each node to its clock offset in seconds."""

    def __init__(self, clock_offsets: Mapping[int, float]) -> None:
        self._clock_offsets = dict(clock_offsets)
        self._until = dict.fromkeys(clock_offsets, 0.0)
        self._heap: list[tuple[float, int, Record]] = []
        self._count = itertools.count()

    def add(self, node: int, records: Iterable[Record], until: float) -> None:
        """Add a node's next records, which are complete up to `until`."""
        clock_offset, last = self._clock_offsets[node], self._until[node]
        for record in records:
            last = max(last, record.at - clock_offset)
            if clock_offset:
                record = msgspec.structs.replace(record, at=record.at - clock_offset)
            heapq.heappush(self._heap, (last, next(self._count), record))
        self._until[node] = max(last, until - clock_offset)

    def remove_node(self, node: int) -> None:
        """Stop waiting for a node."""
        self._until[node] = float("inf")

    def restore_node(self, node: int, clock_offset: float) -> None:
        """Wait for a node again. Its clock offset may have changed."""
        self._clock_offsets[node], self._until[node] = clock_offset, 0.0

    def rename_node(self, old: int, new: int) -> None:
        """Give a node another number, also in its waiting records."""
        self._clock_offsets[new], self._until[new] = self._clock_offsets.pop(old), self._until.pop(old)
        self._heap = [
            (at, count, msgspec.structs.replace(record, node=new) if record.node == old else record)
            for at, count, record in self._heap
        ]

    @property
    def until(self) -> float:
        """The time up to which all nodes have reported."""
        return min(self._until.values(), default=0.0)

    def pop_ready(self) -> Iterator[Record]:
        """Remove and yield the records that are ready, in order."""
        until = self.until
        while self._heap and self._heap[0][0] <= until:
            yield heapq.heappop(self._heap)[2]
