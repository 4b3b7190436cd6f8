"""The write-ahead log and snapshot files of one replica, open for writing.

`open` truncates a torn tail, then rewrites and syncs everything past the sync mark, because after a failed sync the
page cache can hold bytes that are not on disk. All methods block. `write_snapshot` uses separate files and may run
concurrently with the thread that calls `append` and `trim`.
"""

import errno
import fcntl
import os
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import cast

from covey.components.registry.settings import Settings
from covey.components.registry.state import records
from covey.config.atomic_files import sync_directory, write_all
from covey.errors import AlreadyRunning

from . import layout
from .contents import Loaded
from .durable_files import (
    NoSpaceError,
    commit_temp_file,
    raise_disk_failed,
    temp_path_of,
    undo_if_disk_full,
    write_durably,
    write_temp_file,
)
from .layout import (
    HARD_STATE_FILE,
    UNREADABLE_SNAPSHOT_FILE,
    end_of_snapshot,
    is_snapshot,
    snapshot_indexes,
    snapshot_path,
)
from .loader import load
from .wal_segments import LogEnd, Scan, Segment, SegmentHeader, encode_batch, encode_segment_header, segment_path
from .wal_sync_mark import SYNC_MARK_FILE as MARK_NAME
from .wal_sync_mark import MarkFile, SyncMark

RETAINED_SNAPSHOTS = 2

PREALLOCATIONS_PER_SEGMENT = 32
"""A segment is zero-filled in this many steps. Overwriting zeros changes no metadata, which halves the sync time."""

PREALLOCATION_HEADROOM_FACTOR = 16
"""Preallocate only if this multiple of the space is free. Votes and snapshots need space too."""

FILE_CHECK_INTERVAL_SECONDS = 1.0
"""Seconds between checks, before a write, that the open segment was not removed or replaced."""


def _lock_directory(directory: Path) -> int:
    """Lock the directory exclusively until the returned descriptor is closed."""
    lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        raise AlreadyRunning(
            f"another process has the registry's files in {directory} open", "stop the other daemon first"
        ) from None
    return lock


class Disk:
    """A replica's directory, locked for writing by this process."""

    def __init__(self, directory: Path, settings: Settings, lock: int, loaded: Loaded, log_scan: Scan) -> None:
        assert loaded.identity is not None
        self._directory, self._settings, self._lock = directory, settings, lock
        self._identity = loaded.identity
        self._segments = list(log_scan.segments)
        self._segment_path = segment_path(directory, self._segments[-1].serial)
        self._end = LogEnd(log_scan.last_index, log_scan.digest_at(log_scan.last_index), loaded.commit_index)
        # Older snapshots are useless.
        self._installed_snapshot_index = log_scan.first_index - 1 if log_scan.starts_log else 0
        self._descriptor = -1
        self._offset, self._last_batch, self._salt = log_scan.valid_bytes, log_scan.last_batch, log_scan.salt
        self._preallocated_to = log_scan.valid_bytes
        self._next_file_check_at = 0.0
        _, serial, _ = MarkFile.read(directory / MARK_NAME)
        self._mark = MarkFile(directory / MARK_NAME, serial)
        self._snapshot_lock, self._closed = threading.Lock(), False

    @classmethod
    def open(cls, directory: Path, cluster_id: str, settings: Settings | None = None) -> tuple[Disk | None, Loaded]:
        """Lock, load and repair a replica. A damaged one is left untouched and returned without a `Disk`.

        Raises `AlreadyRunning` if another process holds the lock, `DiskFailed` on a write error.
        """
        if not directory.is_dir():
            layout.remove_staging(directory)
            return None, load(directory, cluster_id)[0]
        lock = _lock_directory(directory)
        try:
            layout.remove_staging(directory)
            loaded, log_scan = load(directory, cluster_id)
            if log_scan is None:
                os.close(lock)
                return None, loaded
            disk = cls(directory, settings or Settings(), lock, loaded, log_scan)
        except BaseException:
            os.close(lock)
            raise
        try:
            disk._repair(loaded, log_scan)
        except BaseException:
            disk.abandon()
            raise
        return disk, loaded

    @classmethod
    def rebuild(
        cls,
        directory: Path,
        cluster_id: str,
        settings: Settings,
        hard_state: bytes,
        snapshot: bytes,
        *,
        generation: int,
        log: Sequence[bytes] = (),
    ) -> Disk:
        """Replace a damaged, missing or obsolete replica with `snapshot` followed by `log`, and open it.

        The old replica must be closed, and is kept as `registry.damaged`. A crash leaves the old replica, the new one,
        or none. Raises `NoSpaceError` (the old replica is unchanged), `AlreadyRunning` or `DiskFailed`.
        """
        lock = _lock_directory(directory) if directory.is_dir() else -1
        try:
            # Do this first, because the disk may not have space for three replicas.
            layout.remove_quarantined(directory)
            with undo_if_disk_full(directory, lambda: layout.remove_staging(directory)):
                layout.write_replica(
                    layout.create_staging(directory), cluster_id, generation, hard_state, snapshot, log
                )
            layout.activate_staging(directory)
        except NoSpaceError:
            raise
        except OSError as error:
            raise_disk_failed(directory, error)
        finally:
            if lock >= 0:
                os.close(lock)
        disk, loaded = cls.open(directory, cluster_id, settings)
        if disk is None:
            raise loaded.damaged[0].error()
        return disk

    def _repair(self, loaded: Loaded, log_scan: Scan) -> None:
        """Clean up after a crash, make the log's tail durable, and open the last segment for appending."""
        path = self._directory
        try:
            for leftover in sorted(self._directory.glob("*.tmp")):
                leftover.unlink()
            for damage in loaded.repaired:
                path = Path(damage.path)
                if is_snapshot(path):
                    path.replace(self._directory / UNREADABLE_SNAPSHOT_FILE)  # The latest one is kept for inspection.
            path = self._segment_path
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            tail = os.pread(self._descriptor, log_scan.valid_bytes - log_scan.synced_bytes, log_scan.synced_bytes)
            if tail:
                write_all(self._descriptor, tail, log_scan.synced_bytes)
            if log_scan.file_bytes > log_scan.valid_bytes:
                os.ftruncate(self._descriptor, log_scan.valid_bytes)
            os.fsync(self._descriptor)
            sync_directory(self._directory)
            self._write_mark()
            self._mark.sync()  # Both slots must be valid on disk before either is overwritten.
            self._remove_superseded(log_scan.superseded)
            for index in snapshot_indexes(self._directory):
                if index < self._installed_snapshot_index:
                    snapshot_path(self._directory, index).unlink()
        except OSError as error:
            raise_disk_failed(path, error)

    # --- the log ---

    def append(self, batch: Sequence[bytes]) -> None:
        """Write and sync a batch of records.

        A hard-state record replaces its file. A snapshot record supersedes all log records before it. On
        `NoSpaceError`, no log record or snapshot was written, and later batches must not build on this one. On
        `DiskFailed`, the process must exit. Raises ValueError for records that do not continue the log.
        """
        path, position = self._segment_path, self._offset
        hard_state, snapshot, log = _split_batch(batch)
        start = end_of_snapshot(snapshot) if snapshot else self._end
        end = start.after(log)
        try:
            self._check_segment_exists()
            if hard_state:
                path, position = self._directory / HARD_STATE_FILE, 0
                write_durably(path, hard_state)
            if snapshot or (log and self._last_batch and self._offset >= self._settings.segment_bytes):
                path, position = segment_path(self._directory, self._segments[-1].serial + 1), 0
                if snapshot:
                    self._install_snapshot(snapshot, start, end, log)
                else:
                    self._start_segment(start, end, log)
            elif log:
                path, position = self._segment_path, self._offset
                self._append_batch(end, log)
        except NoSpaceError:
            raise
        except OSError as error:
            raise_disk_failed(path, error, position)

    def _check_segment_exists(self) -> None:
        """Raise OSError if the open segment was unlinked. Writes to it would succeed, but be lost at the next start."""
        if (now := time.monotonic()) < self._next_file_check_at:
            return
        self._next_file_check_at = now + FILE_CHECK_INTERVAL_SECONDS
        if not self._segment_path.exists() or not os.path.samestat(
            self._segment_path.stat(), os.fstat(self._descriptor)
        ):
            raise OSError(errno.ESTALE, "the file was removed or replaced while it was open")

    def _append_batch(self, end: LogEnd, log: Sequence[bytes]) -> None:
        """Write and sync a batch at the end of the open segment."""
        data = encode_batch(self._last_batch + 1, self._end.last_index + 1, log, self._salt)
        try:
            self._preallocate(self._offset + len(data))
            write_all(self._descriptor, data, self._offset)
        except OSError:
            # Entering the context manager costs as much as the write, so it is done only on failure.
            with undo_if_disk_full(self._segment_path, self._undo_append):
                raise
        os.fdatasync(self._descriptor)
        self._last_batch += 1
        self._offset += len(data)
        self._end = end
        self._write_mark()

    def _preallocate(self, end: int) -> None:
        """Extend the file with zeros beyond offset `end`. If disk space is low, it grows with each batch instead."""
        if end <= self._preallocated_to:
            return
        size = end - self._offset + self._settings.segment_bytes // PREALLOCATIONS_PER_SEGMENT
        usage = os.fstatvfs(self._descriptor)
        if usage.f_bavail * usage.f_frsize >= PREALLOCATION_HEADROOM_FACTOR * size:
            try:
                write_all(self._descriptor, bytes(size), self._offset)
                self._preallocated_to = self._offset + size
            except OSError:  # Some of the zeros may have been written.
                self._release_preallocation()

    def _release_preallocation(self) -> None:
        """Truncate the file after its last batch."""
        os.ftruncate(self._descriptor, self._offset)
        self._preallocated_to = self._offset

    def _undo_append(self) -> None:
        """Durably remove a partly written batch, so that the next one can safely be written at its offset."""
        self._release_preallocation()
        os.fsync(self._descriptor)

    def _start_segment(self, start: LogEnd, end: LogEnd, log: Sequence[bytes], snapshot: bytes = b"") -> None:
        """Create the next segment with its first batch. It gets its final name only when it is durable.

        With a snapshot, the log restarts after it. The snapshot is made durable first, because renaming the segment
        commits the installation.
        """
        self._release_preallocation()
        serial, salt = self._segments[-1].serial + 1, os.urandom(16)
        previous_batches = None if snapshot else self._last_batch
        header = SegmentHeader(
            self._identity.cluster_id, self._identity.generation, salt, serial, start.digest, previous_batches
        )
        data = encode_segment_header(header, start.last_index + 1)
        if log:
            data += encode_batch(1, start.last_index + 1, log, salt)
        path = segment_path(self._directory, serial)
        descriptor = write_temp_file(path, data)
        try:
            if snapshot:
                self._write_installed_snapshot(path, snapshot, start)
            commit_temp_file(path)
        except BaseException:
            os.close(descriptor)
            raise
        os.close(self._descriptor)
        self._segment_path, self._descriptor, self._salt = path, descriptor, salt
        self._segments.append(Segment(serial, start.last_index + 1))
        self._offset, self._last_batch = len(data), 1 if log else 0
        self._preallocated_to = self._offset
        self._end = end
        self._write_mark()

    def _write_installed_snapshot(self, segment: Path, snapshot: bytes, start: LogEnd) -> None:
        try:
            write_durably(snapshot_path(self._directory, start.last_index), snapshot)
        except NoSpaceError:
            temp_path_of(segment).unlink()
            raise

    def _install_snapshot(self, snapshot: bytes, start: LogEnd, end: LogEnd, log: Sequence[bytes]) -> None:
        """Restart the log after a snapshot, then delete all older files."""
        superseded = [segment.serial for segment in self._segments]
        self._start_segment(start, end, log, snapshot)
        self._installed_snapshot_index = start.last_index
        del self._segments[:-1]
        self._remove_superseded(superseded)
        for index in snapshot_indexes(self._directory):
            if index != start.last_index:
                snapshot_path(self._directory, index).unlink(missing_ok=True)

    def _remove_superseded(self, superseded: Sequence[int]) -> None:
        """Delete the segments before a restart of the log, once the sync mark durably points past them."""
        if not superseded:
            return
        self._mark.sync()
        for serial in superseded:
            segment_path(self._directory, serial).unlink()
        sync_directory(self._directory)

    def _write_mark(self) -> None:
        self._mark.write(SyncMark(self._end.last_index, self._segments[-1].serial, self._offset, self._end.digest))

    # --- local snapshots ---

    def write_snapshot(self, record: records.Encoded) -> None:
        """Durably write a snapshot. Raises `OSError`, which leaves the log intact.

        The file is deleted again if a newer snapshot was installed meanwhile.
        """
        path = snapshot_path(self._directory, records.index_of(record))
        with self._snapshot_lock:
            if self._closed:
                raise OSError(errno.EBADF, "the replica is closed", str(path))
            try:
                write_durably(path, cast(bytes, record))
            except OSError:
                temp_path_of(path).unlink(missing_ok=True)
                raise
        if records.index_of(record) < self._installed_snapshot_index:
            path.unlink(missing_ok=True)

    def trim(self) -> None:
        """Delete everything except the two newest snapshots and the log from the older one onward.

        The first segment kept starts at or before the entry after that snapshot. A truncation that reaches further back
        predates the snapshot, and the entries after it are in the kept segments.
        """
        path = self._directory
        try:
            self._mark.sync()
            indexes = snapshot_indexes(self._directory)
            for index in indexes[RETAINED_SNAPSHOTS:]:
                snapshot_path(self._directory, index).unlink()
            if len(indexes) < RETAINED_SNAPSHOTS:
                return
            oldest = indexes[RETAINED_SNAPSHOTS - 1]
            needed = [position for position, segment in enumerate(self._segments) if segment.first_index <= oldest + 1]
            for _ in range(max(needed, default=0)):
                path = segment_path(self._directory, self._segments[0].serial)
                path.unlink()
                # Deletions must reach the disk in order, because a gap between segments counts as damage.
                sync_directory(self._directory)
                del self._segments[0]
        except OSError as error:
            raise_disk_failed(path, error)

    # --- closing ---

    def mark_distrusted(self) -> None:
        """Mark the replica as damaged for later starts. The marker is empty, so it usually fits on a full disk."""
        path = self._directory / layout.DISTRUSTED_FILE
        try:
            path.touch()
            sync_directory(self._directory)
        except OSError as error:
            raise_disk_failed(path, error)

    def close(self) -> None:
        """Wait for a snapshot in progress, sync the mark and close the files."""
        with self._snapshot_lock:
            self._closed = True
        try:
            self._release_preallocation()
            self._mark.sync()
        except OSError as error:
            raise_disk_failed(self._directory / MARK_NAME, error)
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Close the files without syncing and release the lock, as required after `DiskFailed`."""
        self._mark.close()
        descriptors, self._descriptor, self._lock = (self._descriptor, self._lock), -1, -1
        for descriptor in descriptors:
            if descriptor >= 0:
                os.close(descriptor)


def _split_batch(batch: Sequence[bytes]) -> tuple[bytes, bytes, list[bytes]]:
    """Return a batch's last hard state and last snapshot, each empty if absent, and the log records after that."""
    hard_state = snapshot = b""
    log: list[bytes] = []
    for record in batch:
        kind = records.kind_of(record)
        if kind == records.HARD_STATE:
            hard_state = record
        elif kind == records.SNAPSHOT:
            snapshot = record
            log.clear()
        else:
            log.append(record)
    return hard_state, snapshot, log
