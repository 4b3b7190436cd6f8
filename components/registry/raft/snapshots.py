"""Snapshot scheduling, and reassembly of snapshots received from the leader. Pure: no I/O."""

from mmap import mmap

import msgspec
from covey.components.registry.settings import Settings
from covey.components.registry.state import records, snapshot_codec
from covey.components.registry.state.jobs import Computation, Steps
from covey.components.registry.state.store import Store

from .memory_log import Log, Position
from .peer_messages import InstallSnapshot


class IncomingSnapshot:
    """A snapshot that is received in chunks, and then decoded in slices."""

    def __init__(self, source: int, message: InstallSnapshot, settings: Settings) -> None:
        self.source, self.index, self.size = source, message.last_included_index, message.size
        self.last_message = message
        self.data = snapshot_codec.new_buffer()
        self.decoding = Computation(_decode(self.data, settings))  # It must not be advanced before the last chunk.

    def add_chunk(self, message: InstallSnapshot) -> None:
        """Add a chunk if it is the next. Any other is a duplicate or follows a lost one."""
        self.last_message = message
        if message.offset == self.received_bytes < self.size:
            snapshot_codec.append(self.data, message.data)

    @property
    def received_bytes(self) -> int:
        """The offset of the next chunk."""
        return self.data.tell()

    @property
    def is_complete(self) -> bool:
        """Whether all chunks have arrived."""
        return self.received_bytes >= self.size

    def is_prefix_of(self, log: Log) -> bool:
        """Whether `log` holds the snapshot's last entry. False until the first chunk arrives."""
        position = log.position_at(self.index)
        # A snapshot's payload starts with the digest of its last entry.
        start = records.HEADER.size
        return position is not None and self.data[start : start + records.DIGEST_BYTES] == position.digest


def _decode(record: mmap, settings: Settings) -> Steps[tuple[Store, Position] | None]:
    """Return a snapshot's store and log position, or None if it is corrupt."""
    try:
        store, digest = yield from snapshot_codec.decode(record, settings)
    except msgspec.MsgspecError, ValueError:
        return None
    return store, Position(store.index, store.epoch, digest)


class SnapshotSchedule:
    """Schedules a snapshot once the log has grown by `min_log_bytes` and by half the last snapshot's size."""

    def __init__(self, min_log_bytes: int, log_bytes: int, snapshot_bytes: int, index: int) -> None:
        self._min_log_bytes = min_log_bytes
        self._log_bytes = log_bytes  # The log's growth since the last snapshot.
        self.snapshot_bytes = snapshot_bytes
        self._durable_index = index  # The index of the newest snapshot on disk.
        self._writing_index = 0  # The index of the snapshot being written, or 0.

    def count_applied(self, size: int) -> None:
        """Count an applied entry."""
        self._log_bytes += size

    @property
    def has_grown(self) -> bool:
        """Whether the log has grown enough for another snapshot since the last one was started."""
        return self._log_bytes >= self._min_log_bytes and self._log_bytes >= self.snapshot_bytes // 2

    @property
    def is_due(self) -> bool:
        """Whether a snapshot should be taken now."""
        return not self._writing_index and self.has_grown

    def on_started(self, index: int) -> None:
        """Record that a snapshot is being encoded, and will then be written."""
        self._writing_index = index
        self._log_bytes = 0

    def on_encoded(self, size: int) -> None:
        """Record the size of the snapshot."""
        self.snapshot_bytes = size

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
        self.snapshot_bytes = size
        self._durable_index = index
        self._writing_index = 0
