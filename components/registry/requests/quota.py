"""The limit on the registry's size. Pure: no I/O.

The primary checks a write before it proposes it. Applying an entry never depends on the quota, so servers of different
releases cannot diverge, and a replica of any size opens.
"""

import math

from covey.bus.messages import Role
from covey.components.client.locks.queue import MAX_LOCK_VALUE_BYTES
from covey.components.queue.job_keys import UPGRADE_KEY, JobUsage
from covey.components.records.registry_keys import CONTENT_PREFIX, LOCKS_PREFIX, QUOTA_KEY, USER_PREFIX, unpack_value
from covey.components.registry.settings import (
    ATTACHMENT_OVERHEAD_BYTES,
    DEFAULT_QUOTA_BYTES,
    KEY_OVERHEAD_BYTES,
    LEASE_OVERHEAD_BYTES,
    MAX_DATA_BYTES,
    MIB,
)
from covey.components.registry.state.entries import LeasedTransaction, Transaction
from covey.components.registry.state.store import Store
from covey.errors import QuotaExceeded

from .validation import PackedOperations

MIN_UPGRADED_QUOTA_BYTES = 640 * MIB
"""Its shares hold what the queues' own limit did before format 3."""

RETRY_GAP_SECONDS = 5.0
"""Refusals that are at most this far apart belong to one *series*, as those of a writer that waits for room do."""
MIN_SERIES_SECONDS = 1.0
"""A shorter series is taken for a writer that has given up."""


class Admission:
    """Checks writes against the quota, and remembers the latest series of refusals.

    Under a small quota, a large value can be refused while the registry's size still looks harmless.
    """

    def __init__(self) -> None:
        self._first_refused_at = -math.inf
        self._last_refused_at = -math.inf

    def admit(self, now: float, store: Store, body: Transaction, pending_growth: int) -> int:
        """Return the bytes that a transaction may add to the users' data, or raise QuotaExceeded.

        `pending_growth` is the sum of the results for the transactions that are not applied yet.
        """
        try:
            return _check_growth(store, body, pending_growth)
        except QuotaExceeded:
            if now - self._last_refused_at > RETRY_GAP_SECONDS:
                self._first_refused_at = now
            self._last_refused_at = now
            raise

    def keeps_refusing(self, now: float) -> bool:
        """Return whether a series of refusals goes on."""
        if now - self._last_refused_at > RETRY_GAP_SECONDS:
            return False
        return self._last_refused_at - self._first_refused_at >= MIN_SERIES_SECONDS


def estimate_size(store: Store) -> int:
    """Return the memory that all keys and leases take."""
    leases = store.leases
    return (
        store.data_bytes
        + KEY_OVERHEAD_BYTES * len(store)
        + LEASE_OVERHEAD_BYTES * len(leases)
        + ATTACHMENT_OVERHEAD_BYTES * len(leases.attached)
    )


def count_usage(store: Store) -> int:
    """Return the bytes that count against the quota. Jobs are excluded, since they have shares of their own."""
    return estimate_size(store) - store.queue_bytes


def read_quota(store: Store) -> int:
    """Return the quota in bytes."""
    item = store.get(QUOTA_KEY)
    stored = None if item is None else unpack_value(item.value)
    return stored if isinstance(stored, int) else DEFAULT_QUOTA_BYTES


def read_job_usage(store: Store) -> JobUsage:
    """Return what jobs take, and may take."""
    is_older_quota = store.mod_revision(QUOTA_KEY) < store.mod_revision(UPGRADE_KEY)
    store.job_usage.set_limits(max(read_quota(store), MIN_UPGRADED_QUOTA_BYTES if is_older_quota else 0))
    return store.job_usage


def check_snapshot_size(store: Store, growth: int) -> None:
    """Raise QuotaExceeded if the users' keys and the jobs together would outgrow a snapshot."""
    if store.data_bytes + growth > MAX_DATA_BYTES:
        message = f"the registry is full, and nothing was written: keys and jobs take {MAX_DATA_BYTES // MIB:,} MiB"
        raise QuotaExceeded(message, "remove jobs, or free space with `covey registry delete --prefix PREFIX`")


def _check_growth(store: Store, body: Transaction, pending_growth: int) -> int:
    growth = _measure_growth(store, body.then)
    if body.otherwise:
        growth = max(growth, _measure_growth(store, body.otherwise))
    if growth <= 0:
        return 0
    if not _requests_lock(store, body):
        check_snapshot_size(store, growth)
    size, quota = count_usage(store) + pending_growth, read_quota(store)
    if size + growth > quota and not _requests_lock(store, body):
        raise QuotaExceeded(
            f"the registry is full, and nothing was written: it holds {size / MIB:,.1f} MiB of its quota of "
            f"{quota / MIB:,.1f} MiB, and this write adds {growth:,} bytes",
            "free space with `covey registry delete --prefix PREFIX`, or raise the quota with "
            "`covey registry quota SIZE`",
            size_bytes=size,
            quota_bytes=quota,
        )
    return growth


def _measure_growth(store: Store, operations: PackedOperations) -> int:
    """Return the change in size of the users' keys and contents. covey's other keys are never refused."""
    growth = 0
    for key, value in operations:
        if key.startswith((USER_PREFIX, CONTENT_PREFIX)):
            if value is not None:
                growth += KEY_OVERHEAD_BYTES + len(key) + len(value)
            if (item := store.get(key)) is not None:
                growth -= KEY_OVERHEAD_BYTES + len(key) + len(item.value)
    return growth


def _requests_lock(store: Store, body: Transaction) -> bool:
    """Whether a transaction only joins the queue of a lock.

    A user's lease qualifies only for its first key, so that the limit on leases also bounds what locks can add.
    """
    if not isinstance(body, LeasedTransaction) or len(body.then) != 1 or body.otherwise:
        return False
    ((key, value),), ((_, lease_id),) = body.then, body.then_leases
    if not (key.startswith(LOCKS_PREFIX) and key.endswith(f"/{lease_id}")) or len(value or b"") > MAX_LOCK_VALUE_BYTES:
        return False
    leases = store.leases
    # Without its lease the write fails anyway, with an error that says so.
    return lease_id not in leases or leases[lease_id].role >= Role.COMPONENT or not leases.key_count(lease_id)
