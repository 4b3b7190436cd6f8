"""Tracks unsynced disk writes and holds back the messages that depend on them (INV-7). Pure: no I/O.

Writes complete in order. A held message is dropped if the term has changed, since it could mislead its recipient.
"""

from collections import deque
from collections.abc import Sequence

import msgspec
from covey.bus.machine import Effect, Persist
from msgspec.structs import replace


class UnsyncedWrite(msgspec.Struct, frozen=True):
    """A write in flight, the last log index it covers, and the effects it holds back."""

    number: int
    term: int
    last_index: int
    when_durable: tuple[Effect, ...]
    has_hard_state: bool  # It includes a term or a vote.


class UnsyncedWrites:
    """Writes in flight. The logs on disk and in memory match up to `durable_index`."""

    def __init__(self, durable: int) -> None:
        self.durable_index = durable
        self.last_number = 0
        self._writes: deque[UnsyncedWrite] = deque()

    def __len__(self) -> int:
        return len(self._writes)

    @property
    def has_hard_state(self) -> bool:
        """Whether a term or a vote is being written."""
        return any(write.has_hard_state for write in self._writes)

    def add(
        self,
        encoded_records: Sequence[bytes],
        last_index: int,
        term: int,
        when_durable: Sequence[Effect] = (),
        cause: str = "",
        has_hard_state: bool = False,
    ) -> Persist:
        """Register a write that ends the log at `last_index`, and return its effect."""
        self.last_number += 1
        self._writes.append(UnsyncedWrite(self.last_number, term, last_index, tuple(when_durable), has_hard_state))
        return Persist(self.last_number, list(encoded_records), cause)

    def hold_until_durable(self, effect: Effect, term: int) -> bool:
        """Hold an effect until the writes in flight complete. Return False if this term has none."""
        if not self._writes:
            return False
        newest = self._writes[-1]
        if newest.term != term:
            return False
        self._writes[-1] = replace(newest, when_durable=(*newest.when_durable, effect))
        return True

    def truncate_after(self, index: int) -> None:
        """Record that the in-memory log was truncated after `index`."""
        self.durable_index = min(self.durable_index, index)
        self._writes = deque(replace(write, last_index=min(write.last_index, index)) for write in self._writes)

    def complete(self, number: int, term: int) -> list[Effect]:
        """Complete the writes up to `number` and return their held effects. Raises ValueError if it was not issued."""
        if number > self.last_number:
            raise ValueError(f"Persisted({number}) received, but only {self.last_number} writes were issued")
        released: list[Effect] = []
        while self._writes and self._writes[0].number <= number:
            write = self._writes.popleft()
            self.durable_index = write.last_index
            if write.term == term:
                released.extend(write.when_durable)
        return released

    def after_log_reset(self) -> UnsyncedWrites:
        """Return the tracker for a log that restarts at a snapshot and is not yet durable."""
        tracker = UnsyncedWrites(0)
        tracker.last_number = self.last_number
        tracker._writes = deque(replace(write, last_index=0, when_durable=()) for write in self._writes)
        return tracker

    def discard_all(self) -> None:
        """Discard all writes in flight and their held effects, because the disk is full."""
        self._writes.clear()
