"""A server's own snapshots, its backups, and the freeing of what they replace, all done in slices. Pure: no I/O.

Each job starts from a view of the store, so it may wait for earlier jobs and run while entries are applied.
"""

from collections import deque
from collections.abc import Callable
from mmap import mmap

from covey.bus.machine import Notify
from covey.components.registry.state import snapshot_codec
from covey.components.registry.state.jobs import Computation, Steps
from covey.components.registry.state.store import Store
from covey.errors import Busy

from .memory_log import Log
from .node import Raft
from .replay import Recovered
from .snapshots import SnapshotSchedule

CATCH_UP_FACTOR = 4
"""The extra work for each applied byte while a snapshot is overdue. Encoding costs about twice a snapshot's size."""


class SnapshotJobs:
    """A queue of jobs, of which only the first advances. `Raft` holds the jobs of snapshot transfers."""

    def __init__(self, raft: Raft, recovered: Recovered) -> None:
        self.schedule = SnapshotSchedule(
            raft.settings.snapshot_interval_bytes, recovered.log_bytes, recovered.snapshot_bytes, raft.log.base.index
        )
        self.queue: deque[Computation[None]] = deque()
        self._raft = raft
        self._is_taking_backup = False
        self._catch_up_bytes = 0  # What the next slice does in addition.

    def _start(self, steps: Steps[None]) -> None:
        """Queue a job. If none is waiting, do its first slice now, which is all that a small registry needs."""
        job = Computation(steps)
        if self.queue or not job.advance(self._raft.settings.slice_bytes):
            self.queue.append(job)

    def count_applied(self, size: int) -> None:
        """Count an applied entry. The log stays in memory until a snapshot is done, so writes must not outrun it."""
        self.schedule.count_applied(size)
        if self.queue and self.schedule.has_grown:
            self._catch_up_bytes += CATCH_UP_FACTOR * size

    def run_slice(self) -> None:
        """Advance the first job."""
        max_bytes, self._catch_up_bytes = self._raft.settings.slice_bytes + self._catch_up_bytes, 0
        if self.queue and self.queue[0].advance(max_bytes):
            self.queue.popleft()

    def encode(self, store: Store) -> Steps[mmap]:
        """Return the steps that encode the store as it is now, whatever is applied in between."""
        position = self._raft.log.position_at(store.index)
        assert position is not None
        return snapshot_codec.encode(store.view(), position.digest)

    def start_snapshot(self, store: Store) -> None:
        """Encode a snapshot, and then ask the runtime to write it."""
        raft = self._raft
        encoding, log, run_id = self.encode(store), raft.log, raft.run_id

        def write() -> Steps[None]:
            record = yield from encoding
            # The snapshot must not be written into a replica that was replaced or found damaged in the meantime.
            if raft.log is log and raft.run_id == run_id:
                self.schedule.on_encoded(len(record))
                raft.effects.append(Notify("snapshot", record))

        self.schedule.on_started(store.index)
        self._start(write())

    def start_backup(self, store: Store, on_encoded: Callable[[mmap], None]) -> None:
        """Encode a snapshot and pass it to `on_encoded`. Raises Busy during another backup, which bounds memory use."""
        if self._is_taking_backup:
            raise Busy("another backup is being taken from this server", "try again when it is done")
        encoding = self.encode(store)

        def deliver() -> Steps[None]:
            on_encoded((yield from encoding))
            self._is_taking_backup = False

        self._is_taking_backup = True
        self._start(deliver())

    def on_written(self, index: int) -> None:
        """Record that a snapshot is durable, and compact the log."""
        raft = self._raft
        if (compactable_index := self.schedule.on_written(index)) is None:
            return
        # A full disk may lack entries that the snapshot covers. They stay in memory until they are written.
        compactable_index = min(compactable_index, raft.unsynced.durable_index)
        if raft.leadership:
            max_lag_bytes = max(raft.settings.max_catch_up_bytes, 2 * self.schedule.snapshot_bytes)
            compactable_index = raft.leadership.limit_compaction(compactable_index, max_lag_bytes)
        self._start(raft.log.compact_to(compactable_index))

    def on_installed(self, index: int, size: int, old_store: Store, old_log: Log) -> None:
        """Record a snapshot that was installed from the leader, and free what it replaced."""
        self.schedule.on_installed(index, size)
        self._start(old_store.release())
        self._start(old_log.release())
