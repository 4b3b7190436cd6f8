"""Keeps one entry of `applications` from using up a limit of the queues. Pure: no I/O.

A queue counts for the entry that lists it, whoever uses it. Events and results fill a queue too, and their senders say
nothing about whose it is.

An entry may take only as much of a limit as it leaves free. The first one thus gets half, the next one a quarter, and
something is always left.
"""

from collections import Counter
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from covey.errors import QueueFull

from .job_keys import DONE_ALLOWANCE, MAX_QUEUES, RESERVE_ALLOWANCE, Share


class Applications:
    """Tells for which entry each queue counts, and what that entry may still take."""

    def __init__(self) -> None:
        self._entries_by_pattern: dict[str, str] = {}
        self.find_entry = lru_cache(maxsize=4 * MAX_QUEUES)(self._find_entry)

    def load(self, entries: Mapping[str, Mapping[str, Any]]) -> None:
        """Use these stored entries from now on. Of several that have the same pattern, the first by name counts."""
        self._entries_by_pattern = {}
        for name, entry in sorted(entries.items()):
            for pattern in entry.get("queues", ()):
                self._entries_by_pattern.setdefault(pattern, name)
        self.find_entry.cache_clear()

    def _find_entry(self, queue: str) -> str | None:
        """Return the entry that lists a queue by its name, or else by the longest pattern, if any does."""
        if not queue:  # A `Share` counts the shared bodies under this name.
            return None
        patterns = [queue, *(f"{queue[:length]}*" for length in range(len(queue), -1, -1))]
        return next(filter(None, map(self._entries_by_pattern.get, patterns)), None)

    def sum_by_entry(self, by_queue: Mapping[str, int]) -> Counter[str]:
        """Add up the amounts of each entry's queues."""
        sums: Counter[str] = Counter()
        for queue, amount in by_queue.items():
            if entry := self.find_entry(queue):
                sums[entry] += amount
        return sums

    def check_count(self, queue: str, counts: Mapping[str, int], limit: int, subject: str, hint: str) -> None:
        """Raise QueueFull unless a queue may add one to the cluster's `subject`, of which `counts` has each queue's."""
        by_entry = self.sum_by_entry(counts)
        # The registry and the dispatcher each admit queues, so an entry may exceed its half. That is not held against
        # the others.
        excess = sum(max(count - limit // 2, 0) for count in by_entry.values())
        free = limit - sum(counts.values()) + excess
        if free <= 0:
            raise QueueFull(f"the cluster has its limit of {limit} {subject}", hint)
        entry = self.find_entry(queue)
        if entry and by_entry[entry] >= free:
            message = f"the grant '{entry}' has its share of the cluster's {subject}"
            raise QueueFull(f"{message}: {by_entry[entry]} of {limit}", hint)

    def find_bound_entry(self, queue: str, share: Share) -> str | None:
        """Return a queue's entry, unless so little of a share is taken that no entry can have filled its part."""
        return self.find_entry(queue) if share.total >= share.limit / 2 else None

    def list_entries_with_too_many_done(self, results: Share) -> list[str]:
        """Return the entries whose done jobs take as much as is left below the size at which all puts fail."""
        free = results.limit * DONE_ALLOWANCE - results.total
        if results.total < free:
            return []
        return [entry for entry, size in self.sum_by_entry(results.by_queue).items() if size >= free]


def part_of_share(share: Share, taken: int) -> Share:
    """Return an entry's part of a share, of which it has `taken` so many bytes. It is half, until others take some.

    Like any share, the part has a reserve for small queues. With that, it is as large as what it leaves free.
    """
    left_by_others = share.limit * RESERVE_ALLOWANCE - (share.total - taken)
    limit = int(left_by_others / 2 / RESERVE_ALLOWANCE)
    return Share(max(limit, 1), taken, share.by_queue)
