"""The cluster-wide limits on what the dispatcher adds. The registry checks the puts. Pure: no I/O.

Each limit is checked twice: for the cluster, and for the entry of `applications` that lists the queue.

A *share* is the part of the registry's quota for one kind of key. It *admits* any queue until it is full, and then only
queues that hold little, so that one full queue does not stop the others.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from covey.components.interfaces.queue import JobKey

from .applications import part_of_share
from .job_keys import MAX_QUEUES, Share
from .table import JobTable, Queue

MAX_WORKERS = 4000
MAX_SUBSCRIPTIONS = 1000
SHARED_BODY_EXPANSION = 2
"""In base64 and with its key, a shared body takes up to about this multiple of its size."""


class EntryUsage(NamedTuple):
    """How much an entry of `applications` has taken of its part of one limit. Jobs and results count in bytes."""

    entry: str
    subject: str
    used: int
    limit: int


class Limits:
    """Decides whether the table has room for one more queue, subscription or worker, or for more bytes."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._applications = table.applications

    def require_queue(self, name: str) -> Queue:
        """Return a queue, which exists from now on. Raises QueueFull."""
        if name not in self._table.queues:
            self._applications.check_count(name, self._count_queues(), MAX_QUEUES, "queues", "see `covey queue ls`")
        return self._table.add_queue(name)

    def check_new_subscription(self, queue: str) -> None:
        """Raise QueueFull unless a queue may have one more subscription."""
        hint = "subscribe to a pattern such as `order.*`, or see `covey queue unsubscribe`"
        counts = self._table.subscriptions.count_by_queue()
        self._applications.check_count(queue, counts, MAX_SUBSCRIPTIONS, "subscriptions", hint)

    def check_new_worker(self, queue: str) -> None:
        """Raise QueueFull unless a queue may have one more worker. Other queues cannot keep its first one out."""
        if self._table.queues[queue].workers:
            hint = "raise `concurrency` instead"
            self._applications.check_count(queue, self._count_workers(), MAX_WORKERS, "workers", hint)

    def has_room(self, share: Share, queue: str, growth: int, allowance: float = 1.0) -> bool:
        """Return whether a queue may grow by so many bytes, within a share and within its entry's part of that."""
        bounds = [share]
        if entry := self._applications.find_bound_entry(queue, share):
            bounds.append(part_of_share(share, self._sum_bytes_by_entry(share)[entry]))
        return all(bound.admits(queue, growth, allowance) for bound in bounds)

    def take_room(self, key: JobKey, growth: int, allowance: float = 1.0) -> bool:
        """Count the growth of an unfinished job and return True, unless there is no room for it."""
        queue, job_id = key
        share = self._table.usage.share_of(job_id)
        has_room = self.has_room(share, queue, growth, allowance)
        if has_room:
            share.add(queue, growth)
        return has_room

    def may_refuse_events(self, queues: Iterable[str]) -> bool:
        """Return whether so much of the jobs' share is taken that one of these queues may be full."""
        share = self._table.usage.jobs
        return share.total >= share.limit or any(self._applications.find_bound_entry(queue, share) for queue in queues)

    def list_full_queues(self, queues: Sequence[str], size: int) -> list[str]:
        """Return those of the queues that have no room for an event of this size."""
        share = self._table.usage.jobs
        entries = {self._applications.find_bound_entry(queue, share) for queue in queues}
        taken = self._sum_bytes_by_entry(share) if any(entries) else {}
        parts = {entry: part_of_share(share, size_taken) for entry, size_taken in taken.items()}
        stopped_entries = self._applications.list_entries_with_too_many_done(self._table.usage.results)

        def fits(queue: str) -> bool:
            entry = self._applications.find_entry(queue)
            if entry in stopped_entries:
                return False
            bounds = [share, parts[entry]] if entry in parts else [share]
            # The total of a bound has the bodies that events share, but what it counts for a queue does not. Without
            # them, a queue of large events would seem to hold little.
            shared_bytes = self._table.queues[queue].shared_bytes
            return all(bound.admits(queue, size, uncounted=shared_bytes) for bound in bounds)

        return [queue for queue in queues if not fits(queue)]

    def list_entry_usage(self) -> list[EntryUsage]:
        """Return what each entry of `applications` has taken, for `covey doctor`."""
        usage = []
        for subject, share in (("jobs", self._table.usage.jobs), ("results", self._table.usage.results)):
            for entry, taken in self._sum_bytes_by_entry(share).items():
                usage.append(EntryUsage(entry, subject, taken, part_of_share(share, taken).limit))
        for subject, counts, limit in (
            ("queues", self._count_queues(), MAX_QUEUES),
            ("subscriptions", self._table.subscriptions.count_by_queue(), MAX_SUBSCRIPTIONS),
            ("workers", self._count_workers(), MAX_WORKERS),
        ):
            free = limit - sum(counts.values())
            for entry, count in self._applications.sum_by_entry(counts).items():
                usage.append(EntryUsage(entry, subject, count, max((free + count) // 2, 1)))
        return usage

    def _count_queues(self) -> dict[str, int]:
        return dict.fromkeys(self._table.queues, 1)

    def _count_workers(self) -> dict[str, int]:
        return {name: len(queue.workers) for name, queue in self._table.queues.items()}

    def _sum_bytes_by_entry(self, share: Share) -> Counter[str]:
        """Return what each entry has taken of a share, including the bodies that its events' jobs share."""
        taken = self._applications.sum_by_entry(share.by_queue)
        all_shared_bytes = share.by_queue.get("", 0)
        by_queue = {name: queue.shared_bytes for name, queue in self._table.queues.items()}
        for entry, size in self._applications.sum_by_entry(by_queue).items():
            # This is an upper bound, because the sum has a body once for each queue that uses it.
            taken[entry] += min(size * SHARED_BODY_EXPANSION, all_shared_bytes)
        return taken
