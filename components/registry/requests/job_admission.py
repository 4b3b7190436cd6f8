"""Decides whether a put's job fits into the jobs' share of the quota. Pure: no I/O.

The dispatcher applies the same rules to what it writes, and the registry never refuses its transactions.
"""

from collections import deque

from covey.components.queue.job_keys import (
    DONE_ALLOWANCE,
    FOLLOW_UP_ALLOWANCE,
    MAX_QUEUES,
    JobUsage,
    Share,
    parse_key,
)
from covey.components.registry.settings import KEY_OVERHEAD_BYTES, MIB
from covey.components.registry.state.entries import Transaction
from covey.components.registry.state.store import Store
from covey.errors import QueueFull

from .quota import check_snapshot_size, read_job_usage

_HINT = "start workers or remove jobs (see `covey queue ls`), or raise the quota with `covey registry quota SIZE`"


class JobAdmission:
    """Remembers the jobs that the primary has admitted, until its store counts them."""

    def __init__(self) -> None:
        self._pending = Share()
        self._by_index: deque[tuple[int, str, int]] = deque()

    def admit(self, store: Store, body: Transaction, is_follow_up: bool, index: int) -> None:
        """Raise QueueFull unless the job fits. The store has it once it has applied `index`."""
        while self._by_index and self._by_index[0][0] <= store.index:
            _, queue, size = self._by_index.popleft()
            self._pending.add(queue, -size)
        if any(store.mod_revision(key) for key, _ in body.compare):  # The id is taken, so nothing will be written.
            return
        ((key, value),) = body.then
        queue, _ = parse_key(key)
        size = KEY_OVERHEAD_BYTES + len(key) + len(value or b"")
        usage = read_job_usage(store)
        check_snapshot_size(store, size)
        self._check_names(usage, queue)
        if usage.results.total >= usage.results.limit * DONE_ALLOWANCE:
            raise QueueFull("done jobs take twice their share of the registry's quota", _HINT)
        share = usage.share_of(key)
        own = share.by_queue.get(queue, 0) + self._pending.by_queue.get(queue, 0)
        total = usage.jobs.total + (0 if share is usage.jobs else share.total) + self._pending.total
        expected = Share(usage.jobs.limit, total, {queue: own})
        if not expected.admits(queue, size, FOLLOW_UP_ALLOWANCE if is_follow_up else 1.0):
            message = f"the queues have filled their {expected.limit / MIB:,.1f} MiB of the registry's quota"
            raise QueueFull(f"{message}, and '{queue}' has used its part of the reserve", _HINT)
        self._pending.add(queue, size)
        self._by_index.append((index, queue, size))

    def _check_names(self, usage: JobUsage, queue: str) -> None:
        if queue in usage.jobs.by_queue or queue in usage.results.by_queue or queue in self._pending.by_queue:
            return
        if len(usage.queues | self._pending.by_queue.keys()) >= MAX_QUEUES:
            raise QueueFull(f"the cluster has its limit of {MAX_QUEUES} queues", "see `covey queue ls`")
