"""Decides where in a segment each event goes, and when its place is free again. Pure: no I/O."""

from bisect import insort
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

ALIGNMENT_BYTES = 4096

MAX_RECLAIM_ATTEMPTS = 8
"""Slots that are tried for each event. This bounds the cost of the many slots that a stopped reader can hold."""


class Slot(NamedTuple):
    """The bytes from `start` up to `end`."""

    start: int
    end: int


class Slots:
    """The occupied slots of a segment with `capacity` bytes.

    Invariants: 1. occupied slots lie within the segment and do not overlap; 2. a slot stays occupied until it has been
    retired and then reclaimed.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._by_position: list[Slot] = []
        self._retired: deque[tuple[Slot, int | None]] = deque()  # The slot that was tried longest ago comes first.

    def take(self, size: int) -> Slot | None:
        """Occupy the lowest free place, which keeps the used memory small. Return None if there is none."""
        size += -size % ALIGNMENT_BYTES
        start = 0
        for slot in self._by_position:
            if slot.start - start >= size:
                break
            start = slot.end
        if start + size > self._capacity:
            return None
        slot = Slot(start, start + size)
        insort(self._by_position, slot)
        return slot

    def retire(self, slot: Slot, serial: int | None) -> None:
        """Note that the publisher no longer needs a slot, whose `serial` is None if it was never sent.

        Any thread may call this, at any point.
        """
        self._retired.append((slot, serial))

    def reclaim(self, try_reclaim: Callable[[Slot, int], bool]) -> None:
        """Free those of the next few retired slots for which `try_reclaim` confirms that nobody can read them."""
        for _ in range(min(len(self._retired), MAX_RECLAIM_ATTEMPTS)):
            slot, serial = self._retired.popleft()
            if serial is None or try_reclaim(slot, serial):
                self._by_position.remove(slot)
            else:
                self.retire(slot, serial)
