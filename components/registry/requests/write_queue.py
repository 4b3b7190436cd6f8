"""Users' writes that wait for their turn outside the log. Pure: no I/O.

Entries commit in order, so a membership view or a lock change waits for every byte that was proposed before it. The
primary therefore proposes a user's write only while the uncommitted bytes fit a `ByteWindow`. The others wait here in
order of arrival, and components' writes, leases and lock changes go ahead of them.

A waiting write has had no effect. It is deduplicated and checked against the quota when its turn comes.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from covey.components.client.locks.queue import MAX_LOCK_VALUE_BYTES
from covey.components.queue.job_keys import JOBS_PREFIX
from covey.components.records.registry_keys import CONTENT_PREFIX, LOCKS_PREFIX, USER_PREFIX
from covey.components.registry.raft.byte_window import ByteWindow
from covey.components.registry.raft.node import Raft
from covey.components.registry.raft.states import State
from covey.components.registry.state.entries import Transaction
from covey.errors import Overloaded

from .pending_writes import PendingWrites, Waiter

MAX_LOCK_CHANGE_BYTES = 2 * MAX_LOCK_VALUE_BYTES
"""A larger transaction is no lock change, whichever keys it writes."""

RESERVE_FACTOR = 1.25
"""The writes that go ahead may exceed the limits on pending writes by this factor, so users cannot crowd them out."""


class QueuedWrite(NamedTuple):
    """A waiting write. `propose` raises CoveyError if the write is refused."""

    size: int
    waiter: Waiter
    propose: Callable[[], None]


def goes_ahead(body: Transaction, size: int) -> bool:
    """Whether a transaction is a component's or changes a lock.

    The keys decide, because a forwarded request does not say who made it. Declared contents count as users' data.
    So does the put of a job, which unlike the dispatcher's transactions begins with the job's key.
    """
    keys = [key for key, _ in (*body.then, *body.otherwise)]
    if not keys or keys[0].startswith(JOBS_PREFIX):
        return False
    for key in keys:
        is_lock_change = key.startswith(LOCKS_PREFIX) and size <= MAX_LOCK_CHANGE_BYTES
        if key.startswith((USER_PREFIX, CONTENT_PREFIX)) and not is_lock_change:
            return False
    return True


class WriteQueue:
    """The waiting writes, and the limits on them and on the `pending` ones, which are in the log."""

    def __init__(self, raft: Raft, pending: PendingWrites) -> None:
        self.waiting: deque[QueuedWrite] = deque()
        self._bytes = 0
        self._raft = raft
        self._pending = pending
        self._window = ByteWindow()

    def is_clear(self, now: float) -> bool:
        """Whether a user's write that arrives now may be proposed at once."""
        return not self.waiting and self._has_room(now) and not self._is_full()

    def add(self, write: QueuedWrite) -> None:
        """Queue a write. Raises Overloaded."""
        if self._is_full():
            raise self._overloaded_error()
        self.waiting.append(write)
        self._bytes += write.size

    def pop_ready(self, now: float) -> QueuedWrite | None:
        """Remove and return the next write if its turn has come, or if writes have closed so that it must fail."""
        if not self.waiting:
            return None
        if self._raft.state is State.WRITABLE_LEADER and not self._has_room(now):
            return None
        write = self.waiting.popleft()
        self._bytes -= write.size
        return write

    def on_committed(self, now: float, size: int) -> None:
        """Count a committed entry of `size` bytes."""
        self._window.on_acknowledged(now, size, self._raft.settings, self._raft.write_latency.seconds)

    def check_reserve(self) -> None:
        """Raise Overloaded if the log has no room even for a write that goes ahead."""
        settings = self._raft.settings
        if self._pending.count >= RESERVE_FACTOR * settings.max_proposals:
            raise self._overloaded_error()
        if self._pending.bytes >= RESERVE_FACTOR * settings.max_proposal_bytes:
            raise self._overloaded_error()

    def _has_room(self, now: float) -> bool:
        settings = self._raft.settings
        uncommitted_bytes = self._pending.bytes + self._pending.batch_bytes
        if uncommitted_bytes < settings.min_window_bytes:
            return True
        if self._raft.is_only_voter:
            return True  # Its commits wait for no network.
        return uncommitted_bytes < self._window.size(now, settings)

    def _is_full(self) -> bool:
        settings = self._raft.settings
        if self._pending.count + len(self.waiting) >= settings.max_proposals:
            return True
        return self._pending.bytes + self._bytes >= settings.max_proposal_bytes

    def _overloaded_error(self) -> Overloaded:
        count = self._pending.count + len(self.waiting)
        return Overloaded(f"{count} writes are already waiting to be committed", "try again in a moment")
