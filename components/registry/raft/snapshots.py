"""Snapshot scheduling, and reassembly of snapshots received from the leader. Pure: no I/O."""

from __future__ import annotations

from ..state import records
from .memory_log import Log


class IncomingSnapshot:
    """A snapshot being received in chunks."""

    def __init__(self, source: int, index: int, size: int) -> None:
        self.source, self.index, self.size = source, index, size
        self.data = bytearray()

    def is_prefix_of(self, log: Log) -> bool:
        """Whether `log` holds the snapshot's last entry. False until the first chunk arrives."""
        position = log.position_at(self.index)
        # A snapshot's payload starts with the digest of its last entry.
        return position is not None and self.data.startswith(position.digest, records.HEADER.size)


class SnapshotSchedule:
    """Schedules a snapshot once the log has grown by `min_log_bytes` and by half the last snapshot's size."""

    def __init__(self, min_log_bytes: int, log_bytes: int, snapshot_bytes: int, index: int) -> None:
        self._min_log_bytes = min_log_bytes
        self._log_bytes = log_bytes  # The log's growth since the last snapshot.
        self._snapshot_bytes = snapshot_bytes
        self._durable_index = index  # The index of the newest snapshot on disk.
        self._writing_index = 0  # The index of the snapshot being written, or 0.

    def count_applied(self, size: int) -> None:
        """Count an applied entry."""
        self._log_bytes += size

    @property
    def is_due(self) -> bool:
        """Whether a snapshot should be taken now."""
        return not self._writing_index and self._log_bytes >= max(self._min_log_bytes, self._snapshot_bytes // 2)

    def on_write_started(self, index: int, size: int) -> None:
        """Record that a snapshot is being written."""
        self._writing_index = index
        self._log_bytes = 0
        self._snapshot_bytes = size

    def on_written(self, index: int) -> int | None:
        """Record a durable snapshot. Return the previous one's index, up to which the log can be trimmed."""
        if index != self._writing_index:
            return None
        previous_index, self._durable_index = self._durable_index, index
        self._writing_index = 0
        return previous_index

    def on_write_failed(self) -> None:
        """Record a failed write. Snapshots are expensive, so it is not retried early."""
        self._writing_index = 0

    def on_installed(self, index: int, size: int) -> None:
        """Record a snapshot installed from the leader."""
        self._log_bytes = 0
        self._snapshot_bytes = size
        self._durable_index = index
        self._writing_index = 0
