"""The write-ahead log and snapshot files of one replica, open for writing.

`open` truncates a torn tail, then rewrites and syncs everything past the sync mark, because after a failed sync the
page cache can hold bytes that are not on disk. All methods block. `write_snapshot` uses separate files and may run
concurrently with the thread that calls `append` and `trim`.
"""

from __future__ import annotations

import errno
import fcntl
import os
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from ....config.atomic_files import sync_directory, write_all
from ....errors import AlreadyRunning
from ..settings import Settings
from ..state import records
from . import layout
from .contents import Loaded
from .durable_files import NoRoom, aside_of, failed, show, unsynced, write_aside, write_hidden
from .layout import HARD_STATE, UNREADABLE, end_of_snapshot, is_snapshot, snapshot_indexes, snapshot_path
from .loader import load
from .wal_segments import End, Scan, Segment, SegmentHead, encode_batch, encode_head, path_of
from .wal_sync_mark import NAME as MARK_NAME
from .wal_sync_mark import MarkFile, Synced

SNAPSHOTS_KEPT = 2

AHEAD = 32
"""A segment is zero-filled 1/AHEAD at a time. Overwriting zeros changes no metadata, which halves the sync time."""

PLENTY = 16
"""Preallocate only if this multiple of the space is free. Votes and snapshots need space too."""

LOOK_EVERY = 1.0
"""Seconds between checks, before a write, that the open segment was not removed or replaced."""


def _lock(folder: Path) -> int:
    """Lock the directory exclusively until the returned descriptor is closed."""
    lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        raise AlreadyRunning(
            f"another process has the registry's files in {folder} open", "stop the other daemon first"
        ) from None
    return lock


class Disk:
    """A replica's directory, locked for writing by this process."""

    def __init__(self, folder: Path, settings: Settings, lock: int, loaded: Loaded, found: Scan) -> None:
        assert loaded.identity is not None
        self._folder, self._settings, self._lock = folder, settings, lock
        self._identity = loaded.identity
        self._segments = list(found.segments)
        self._file = path_of(folder, self._segments[-1].serial)  # the newest of them
        self._end = End(found.last, found.digest_at(found.last), loaded.committed)
        self._base = found.first - 1 if found.begins else 0  # no snapshot below this one is of any use
        self._descriptor = -1
        self._offset, self._batch, self._salt = found.end, found.batch, found.salt
        self._reserved = found.end
        self._look_at = 0.0
        _, serial, _ = MarkFile.read(folder / MARK_NAME)
        self._mark = MarkFile(folder / MARK_NAME, serial)
        self._snapshots, self._closed = threading.Lock(), False

    @classmethod
    def open(cls, folder: Path, cluster_id: str, settings: Settings | None = None) -> tuple[Disk | None, Loaded]:
        """Lock, load and repair a replica. A damaged one is left untouched and returned without a `Disk`.

        Raises `AlreadyRunning` if another process holds the lock, `DiskFailed` on a write error.
        """
        if not folder.is_dir():
            layout.remove_aside(folder)
            return None, load(folder, cluster_id)[0]
        lock = _lock(folder)
        try:
            layout.remove_aside(folder)
            loaded, found = load(folder, cluster_id)
            if found is None:
                os.close(lock)
                return None, loaded
            disk = cls(folder, settings or Settings(), lock, loaded, found)
        except BaseException:
            os.close(lock)
            raise
        try:
            disk._make_fit(loaded, found)
        except BaseException:
            disk.abandon()
            raise
        return disk, loaded

    @classmethod
    def refill(
        cls,
        folder: Path,
        cluster_id: str,
        settings: Settings,
        hard_state: bytes,
        snapshot: bytes,
        *,
        gen: int,
        log: Sequence[bytes] = (),
    ) -> Disk:
        """Replace a damaged, missing or obsolete replica with `snapshot` followed by `log`, and open it.

        The old replica must be closed, and is kept as `registry.damaged`. A crash leaves the old replica, the new one,
        or none. Raises `NoRoom` (the old replica is unchanged), `AlreadyRunning` or `DiskFailed`.
        """
        lock = _lock(folder) if folder.is_dir() else -1
        try:
            layout.remove_kept(folder)  # first: the disk may have no room for three copies
            with unsynced(folder, lambda: layout.remove_aside(folder)):
                layout.write_copy(layout.make_aside(folder), cluster_id, gen, hard_state, snapshot, log)
            layout.take_place(folder)
        except NoRoom:
            raise
        except OSError as error:
            failed(folder, error)
        finally:
            if lock >= 0:
                os.close(lock)
        disk, loaded = cls.open(folder, cluster_id, settings)
        if disk is None:
            raise loaded.damaged[0].error()
        return disk

    def _make_fit(self, loaded: Loaded, found: Scan) -> None:
        path = self._folder
        try:
            for left in sorted(self._folder.glob("*.tmp")):
                left.unlink()
            for damage in loaded.repaired:
                path = Path(damage.path)
                if is_snapshot(path):
                    path.replace(self._folder / UNREADABLE)  # one is kept, for whoever looks into it
            path = self._file
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            tail = os.pread(self._descriptor, found.end - found.tail, found.tail)
            if tail:
                write_all(self._descriptor, tail, found.tail)
            if found.size > found.end:
                os.ftruncate(self._descriptor, found.end)
            os.fsync(self._descriptor)
            sync_directory(self._folder)
            self._write_mark()
            self._mark.sync()  # both slots are good on the disk before the next one is written over
            self._remove_superseded(found.superseded)
            for index in snapshot_indexes(self._folder):
                if index < self._base:
                    snapshot_path(self._folder, index).unlink()
        except OSError as error:
            failed(path, error)

    # --- the log ---

    def append(self, batch: Sequence[bytes]) -> None:
        """Write and sync a batch of records.

        A hard-state record replaces its file. A snapshot record supersedes all log records before it. On `NoRoom`, no
        log record or snapshot was written, and later batches must not build on this one. On `DiskFailed`, the process
        must exit. Raises ValueError for records that do not continue the log.
        """
        path, position = self._file, self._offset
        hard_state, snapshot, log = _sorted(batch)
        begin = end_of_snapshot(snapshot) if snapshot else self._end
        end = begin.follow(log)
        try:
            self._look()
            if hard_state:
                path, position = self._folder / HARD_STATE, 0
                write_aside(path, hard_state)
            if snapshot or (log and self._batch and self._offset >= self._settings.segment_bytes):
                path, position = path_of(self._folder, self._segments[-1].serial + 1), 0
                if snapshot:
                    self._install(snapshot, begin, end, log)
                else:
                    self._begin_segment(begin, end, log)
            elif log:
                path, position = self._file, self._offset
                self._add(end, log)
        except NoRoom:
            raise
        except OSError as error:
            failed(path, error, position)

    def _look(self) -> None:
        """Raise OSError when the log file has lost its name: it takes writes and syncs, and no start will find them."""
        if (now := time.monotonic()) < self._look_at:
            return
        self._look_at = now + LOOK_EVERY
        if not self._file.exists() or not os.path.samestat(self._file.stat(), os.fstat(self._descriptor)):
            raise OSError(errno.ESTALE, "the file was removed or replaced while it was open")

    def _add(self, end: End, log: Sequence[bytes]) -> None:
        """Write a batch behind the last one."""
        data = encode_batch(self._batch + 1, self._end.last + 1, log, self._salt)
        try:
            self._reserve(self._offset + len(data))
            write_all(self._descriptor, data, self._offset)
        except OSError:
            with unsynced(self._file, self._take_back):  # only now: to enter it takes as long as the write
                raise
        os.fdatasync(self._descriptor)
        self._batch += 1
        self._offset += len(data)
        self._end = end
        self._write_mark()

    def _reserve(self, end: int) -> None:
        """Have the file reach beyond `end`, with zeros. Where there is little room, it grows with each batch."""
        if end <= self._reserved:
            return
        size = end - self._offset + self._settings.segment_bytes // AHEAD
        disk = os.fstatvfs(self._descriptor)
        if disk.f_bavail * disk.f_frsize >= PLENTY * size:
            try:
                write_all(self._descriptor, bytes(size), self._offset)
                self._reserved = self._offset + size
            except OSError:  # the file may have got a part of it
                self._give_back()

    def _give_back(self) -> None:
        """Let the file end behind its last batch."""
        os.ftruncate(self._descriptor, self._offset)
        self._reserved = self._offset

    def _take_back(self) -> None:
        """Remove what was written behind the last synced batch; only then may the next one be written there."""
        self._give_back()
        os.fsync(self._descriptor)

    def _begin_segment(self, begin: End, end: End, log: Sequence[bytes], snapshot: bytes = b"") -> None:
        """Start a new log file with its first batch. It gets its name when all of it is durable.

        With a snapshot the log begins anew behind that: it is durable first, for the file's name makes it count.
        """
        self._give_back()
        serial, salt = self._segments[-1].serial + 1, os.urandom(16)
        batches = None if snapshot else self._batch
        head = SegmentHead(self._identity.cluster_id, self._identity.gen, salt, serial, begin.chain, batches)
        data = encode_head(head, begin.last + 1)
        if log:
            data += encode_batch(1, begin.last + 1, log, salt)
        path = path_of(self._folder, serial)
        descriptor = write_hidden(path, data)
        try:
            if snapshot:
                self._show_snapshot(path, snapshot, begin)
            show(path)
        except BaseException:
            os.close(descriptor)
            raise
        os.close(self._descriptor)
        self._file, self._descriptor, self._salt = path, descriptor, salt
        self._segments.append(Segment(serial, begin.last + 1))
        self._offset, self._batch = len(data), 1 if log else 0
        self._reserved = self._offset
        self._end = end
        self._write_mark()

    def _show_snapshot(self, segment: Path, snapshot: bytes, begin: End) -> None:
        try:
            write_aside(snapshot_path(self._folder, begin.last), snapshot)
        except NoRoom:
            aside_of(segment).unlink()
            raise

    def _install(self, snapshot: bytes, begin: End, end: End, log: Sequence[bytes]) -> None:
        """Let the log begin anew behind a snapshot, then remove all that was before."""
        superseded = [segment.serial for segment in self._segments]
        self._begin_segment(begin, end, log, snapshot)
        self._base = begin.last
        del self._segments[:-1]
        self._remove_superseded(superseded)
        for index in snapshot_indexes(self._folder):
            if index != begin.last:
                snapshot_path(self._folder, index).unlink(missing_ok=True)

    def _remove_superseded(self, superseded: Sequence[int]) -> None:
        """Remove the log before the segment that begins it anew; until the mark knows that one, it must stay."""
        if not superseded:
            return
        self._mark.sync()
        for serial in superseded:
            path_of(self._folder, serial).unlink()
        sync_directory(self._folder)

    def _write_mark(self) -> None:
        self._mark.write(Synced(self._end.last, self._segments[-1].serial, self._offset, self._end.chain))

    # --- snapshots of its own ---

    def write_snapshot(self, record: bytes) -> None:
        """Durably write a snapshot. Raises `OSError`, which leaves the log intact.

        The file is deleted again if a newer snapshot was installed meanwhile.
        """
        path = snapshot_path(self._folder, records.index_of(record))
        with self._snapshots:
            if self._closed:
                raise OSError(errno.EBADF, "the replica is closed", str(path))
            try:
                write_aside(path, record)
            except OSError:
                aside_of(path).unlink(missing_ok=True)
                raise
        if records.index_of(record) < self._base:
            path.unlink(missing_ok=True)

    def trim(self) -> None:
        """Delete everything except the two newest snapshots and the log from the older one onward.

        The first segment kept starts at or before the entry after that snapshot. A truncation that reaches further back
        predates the snapshot, and the entries after it are in the kept segments.
        """
        path = self._folder
        try:
            self._mark.sync()
            indexes = snapshot_indexes(self._folder)
            for index in indexes[SNAPSHOTS_KEPT:]:
                snapshot_path(self._folder, index).unlink()
            if len(indexes) < SNAPSHOTS_KEPT:
                return
            oldest = indexes[SNAPSHOTS_KEPT - 1]
            needed = [place for place, segment in enumerate(self._segments) if segment.first <= oldest + 1]
            for _ in range(max(needed, default=0)):
                path = path_of(self._folder, self._segments[0].serial)
                path.unlink()
                sync_directory(self._folder)  # in this order on the disk too: a hole between two files would be damage
                del self._segments[0]
        except OSError as error:
            failed(path, error)

    # --- the end ---

    def distrust(self) -> None:
        """Mark the replica as damaged for later starts. The marker is empty, so it usually fits on a full disk."""
        path = self._folder / layout.DISTRUSTED
        try:
            path.touch()
            sync_directory(self._folder)
        except OSError as error:
            failed(path, error)

    def close(self) -> None:
        """Wait for a snapshot in progress, sync the mark and close the files."""
        with self._snapshots:
            self._closed = True
        try:
            self._give_back()
            self._mark.sync()
        except OSError as error:
            failed(self._folder / MARK_NAME, error)
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Close the files without syncing and release the lock, as required after `DiskFailed`."""
        self._mark.close()
        held, self._descriptor, self._lock = (self._descriptor, self._lock), -1, -1
        for descriptor in held:
            if descriptor >= 0:
                os.close(descriptor)


def _sorted(batch: Sequence[bytes]) -> tuple[bytes, bytes, list[bytes]]:
    """Return the last hard state, the last snapshot (empty: there is none), and the log's records behind that."""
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
