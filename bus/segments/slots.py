"""Decides where in a segment each event goes, and when its place is free again. Pure: no I/O."""

from bisect import insort
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

ALIGNMENT_BYTES = 4096

MAX_RECLAIM_ATTEMPTS = 8
"""Slots that are tried for each event. This bounds the cost of the many slots that a stopped reader can hold."""


class Slot(NamedTuple):
    """The bytes from `start` up to `end`, which hold the event with the number `serial`."""

    start: int
    end: int
    serial: int


class Slots:
    """The occupied slots of a segment with `capacity` bytes.

    Invariants: 1. occupied slots lie within the segment and do not overlap; 2. a slot stays occupied until it has been
    reclaimed; 3. no serial is used twice.
    """

    def __init__(self, capacity: int) -> None:
        self.next_serial = 0
        self._capacity = capacity
        self._by_position: list[Slot] = []
        self._by_turn: deque[Slot] = deque()  # The slot that was tried longest ago comes first.

    def reclaim(self, try_reclaim: Callable[[Slot], bool]) -> None:
        """Free those of the next few slots for which `try_reclaim` confirms that nobody can read them any more."""
        for _ in range(min(len(self._by_turn), MAX_RECLAIM_ATTEMPTS)):
            slot = self._by_turn.popleft()
            if try_reclaim(slot):
                self._by_position.remove(slot)
            else:
                self._by_turn.append(slot)

    def find_room(self, size: int) -> Slot | None:
        """Return the lowest free place, which keeps the used memory small, or None if there is none."""
        size += -size % ALIGNMENT_BYTES
        start = 0
        for slot in self._by_position:
            if slot.start - start >= size:
                break
            start = slot.end
        if start + size > self._capacity:
            return None
        return Slot(start, start + size, self.next_serial)

    def occupy(self, slot: Slot) -> None:
        """Take the slot that `find_room` has just returned."""
        self.next_serial += 1
        insort(self._by_position, slot)
        self._by_turn.append(slot)
