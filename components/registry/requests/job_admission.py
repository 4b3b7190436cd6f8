"""Decides whether a put's job fits into the jobs' share of the quota. Pure: no I/O.

The dispatcher applies the same rules to what it writes, and the registry never refuses its transactions.
"""

from collections import deque

from covey.components.queue.applications import Applications, part_of_share
from covey.components.queue.job_keys import (
    DONE_ALLOWANCE,
    FOLLOW_UP_ALLOWANCE,
    MAX_QUEUES,
    JobUsage,
    Share,
    parse_key,
)
from covey.components.records.registry_keys import APPLICATIONS_PREFIX, unpack_value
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
        self._applications = Applications()
        self._stored_applications: dict[str, bytes] = {}
        self._applications_index = -1
        """The store's index when they were last compared with it."""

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
        self._refresh_applications(store)
        self._check_names(usage, queue)
        self._check_done_jobs(usage.results, queue)
        shares = [usage.jobs, self._pending]
        if usage.share_of(key) is usage.plain_events:
            shares.append(usage.plain_events)
        self._check_bytes(shares, usage.jobs.limit, queue, size, FOLLOW_UP_ALLOWANCE if is_follow_up else 1.0)
        self._pending.add(queue, size)
        self._by_index.append((index, queue, size))

    def _refresh_applications(self, store: Store) -> None:
        if self._applications_index == store.index:
            return
        self._applications_index = store.index
        stored = {key.removeprefix(APPLICATIONS_PREFIX): item.value for key, item in store.ls(APPLICATIONS_PREFIX)}
        if stored != self._stored_applications:
            self._stored_applications = stored
            self._applications.load({name: unpack_value(value) for name, value in stored.items()})

    def _check_names(self, usage: JobUsage, queue: str) -> None:
        if queue in usage.jobs.by_queue or queue in usage.results.by_queue or queue in self._pending.by_queue:
            return
        counts = dict.fromkeys(usage.queues | self._pending.by_queue.keys(), 1)
        self._applications.check_count(queue, counts, MAX_QUEUES, "queues", "see `covey queue ls`")

    def _check_done_jobs(self, results: Share, queue: str) -> None:
        if results.total >= results.limit * DONE_ALLOWANCE:
            raise QueueFull("done jobs take twice their share of the registry's quota", _HINT)
        entry = self._applications.find_entry(queue)
        if entry and entry in self._applications.list_entries_with_too_many_done(results):
            raise QueueFull(f"the done jobs of the grant '{entry}' have filled its part of the quota", _HINT)

    def _check_bytes(self, shares: list[Share], limit: int, queue: str, size: int, allowance: float) -> None:
        """Raise QueueFull unless a job fits beside what `shares` count, in `limit` and in its entry's part."""
        total = own = 0
        for share in shares:
            total += share.total
            own += share.by_queue.get(queue, 0)
        expected = Share(limit, total, {queue: own})
        if not expected.admits(queue, size, allowance):
            raise _full_error("the queues have filled their", expected, queue)
        if entry := self._applications.find_bound_entry(queue, expected):
            taken = sum(self._applications.sum_by_entry(share.by_queue)[entry] for share in shares)
            part = part_of_share(expected, taken)
            if not part.admits(queue, size, allowance):
                raise _full_error(f"the grant '{entry}' has filled its", part, queue)


def _full_error(beginning: str, share: Share, queue: str) -> QueueFull:
    message = f"{beginning} {share.limit / MIB:,.1f} MiB of the registry's quota"
    return QueueFull(f"{message}, and '{queue}' has used its part of the reserve", _HINT)
