"""Write-ahead log segments: their encoding, and detection of torn writes and corruption.

A segment is a SEGMENT header followed by batches and, possibly, preallocated zeros. A batch is a BATCH record followed
by the records synced together. Segments are append-only: truncation is itself a record, so an index can appear twice. A
segment is synced before it gets its name, so its header is never torn.

A bad batch is a torn write, and safe to drop, only if it lies past the sync mark and no batch follows it. Anything else
is damage. BATCH records are hashed with a random per-segment salt, so a stored value cannot imitate one.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from covey.components.registry.state import records

from .contents import Damage
from .durable_files import list_names
from .wal_sync_mark import SyncMark

FIRST_SERIAL = 1
_SEGMENT_NAME = re.compile(r"log-(\d{20})")
_MAX_HEADER_BYTES = 4096


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a SEGMENT record, whose `index` is that of the next entry.

    `previous_batches` is the previous segment's batch count, or None if the log restarts with this segment.
    """

    cluster_id: str
    generation: int
    salt: bytes
    serial: int
    previous_digest: bytes
    previous_batches: int | None


class _BatchHeader(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a BATCH record, whose `index` is the next entry's before any truncation in the batch."""

    number: int
    length: Annotated[int, msgspec.Meta(ge=0)]
    digest: bytes


class Segment(NamedTuple):
    """A segment's serial number, and the next index when it was created."""

    serial: int
    first_index: int


class LogEnd(msgspec.Struct, frozen=True):
    """The end of a log: its last index and digest, and its known commit index."""

    last_index: int
    digest: bytes
    commit_index: int

    def after(self, batch: Sequence[bytes]) -> LogEnd:
        """Return the end after these records. Raises ValueError if they do not continue the log."""
        last_index, digest, commit_index = self.last_index, self.digest, self.commit_index
        for record in batch:
            _, _, kind, _, index = records.HEADER.unpack_from(record)
            if kind == records.COMMIT_HINT:
                commit_index = max(commit_index, index) if index <= last_index else commit_index
            elif kind == records.TRUNCATION:
                if not commit_index <= index <= last_index:
                    raise ValueError(
                        f"truncation at {index} of a log that ends at {last_index}, committed up to {commit_index}"
                    )
                last_index, digest = index, records.payload_of(record)
            elif kind >= records.SEGMENT or index != last_index + 1:
                raise ValueError(
                    f"a record of kind {kind} and index {index} cannot follow a log that ends at {last_index}"
                )
            else:
                last_index, digest = index, records.digest_of(record)
        return LogEnd(last_index, digest, commit_index)


class Scan(msgspec.Struct):
    """The result of reading all segments: the entries and the append position."""

    entries: list[records.Record]
    first_index: int  # The index of the first entry, even if there is none yet.
    base_digest: bytes  # The digest of the entry before that.
    commit_index: int  # The highest commit hint.
    starts_log: bool  # The first segment starts a new log, or follows an installed snapshot.
    segments: list[Segment]
    superseded: list[int]  # The serials of the segments that an installed snapshot replaced.
    valid_bytes: int  # This and the next four fields describe the last segment. Its size without a torn tail.
    file_bytes: int  # Its size on disk.
    salt: bytes
    last_batch: int
    synced_bytes: int  # How much of it the sync mark covers.
    torn: list[Damage]
    damaged: list[Damage]

    @property
    def last_index(self) -> int:
        """The index of the last entry."""
        return self.first_index + len(self.entries) - 1

    def digest_at(self, index: int) -> bytes:
        """Return the digest at `index` (`first_index - 1` or later), or empty bytes if out of range."""
        position = index - self.first_index
        if position == -1:
            return self.base_digest
        return self.entries[position].digest if 0 <= position < len(self.entries) else b""


def segment_path(directory: Path, serial: int) -> Path:
    return directory / f"log-{serial:020d}"


def list_serials(directory: Path) -> list[int]:
    """Return the serial of every segment in a directory, in order."""
    matches = (_SEGMENT_NAME.fullmatch(name) for name in list_names(directory))
    return sorted(int(match[1]) for match in matches if match)


def encode_segment_header(header: SegmentHeader, first_index: int) -> bytes:
    """Return the first record of a segment."""
    payload = msgspec.msgpack.encode(header)
    return records.encode(records.SEGMENT, 0, first_index, payload, records.SEEDS[records.SEGMENT])


def encode_batch(number: int, first_index: int, batch: Sequence[bytes], salt: bytes) -> bytes:
    """Return a batch: its record, then the records that are synced together."""
    body = b"".join(batch)
    payload = msgspec.msgpack.encode(_BatchHeader(number, len(body), records.compute_digest(salt, body)))
    return records.encode(records.BATCH, 0, first_index, payload, salt) + body


def scan_segments(directory: Path, cluster_id: str, generation: int, mark: SyncMark) -> Scan:
    """Read the segments up to the first damage. Damage and torn tails are reported in the result."""
    serials = list_serials(directory)
    start = _find_log_start(directory, serials, cluster_id, generation)
    result = Scan([], 1, records.INITIAL_DIGEST, 0, False, [], serials[:start], 0, 0, b"", 0, 0, [], [])
    # A mark that is older than the first segment is valid: it may come from the older slot.
    if not serials or mark.segment > serials[-1]:
        path = segment_path(directory, mark.segment)
        result.damaged.append(Damage(str(path), 0, f"the file is missing; it was synced up to byte {mark.offset}"))
        return result
    reader = _SegmentReader(directory, result, mark, cluster_id, generation)
    expected_serial = serials[start]
    for serial in serials[start:]:
        if serial != expected_serial:
            path = segment_path(directory, expected_serial)
            result.damaged.append(
                Damage(str(path), 0, f"the file is missing; {segment_path(directory, serial).name} follows")
            )
        else:
            reader.read_segment(serial, serial == serials[-1])
        if result.damaged:
            break
        expected_serial = serial + 1
    return result


def _find_log_start(directory: Path, serials: list[int], cluster_id: str, generation: int) -> int:
    """Return the position in `serials` of the last segment that restarts the log. Earlier ones are obsolete.

    A corrupt header is skipped here. Reading then reaches it from the previous segment and reports the damage.
    """
    for position in range(len(serials) - 1, 0, -1):
        with segment_path(directory, serials[position]).open("rb") as file:
            data = file.read(_MAX_HEADER_BYTES)
        try:
            record = records.decode(data, 0, records.SEEDS[records.SEGMENT], records.SEGMENT)
            header = records.decode_payload(record, SegmentHeader)
        except records.BadRecord:
            continue
        if (header.cluster_id, header.generation, header.serial, header.previous_batches) == (
            cluster_id,
            generation,
            serials[position],
            None,
        ):
            return position
    return 0


def _kind_at(data: bytes, offset: int) -> int:
    """Return the kind of the record at `offset`, or 0 if the file ends before it."""
    return data[offset + records.KIND_OFFSET] if offset + records.KIND_OFFSET < len(data) else 0


class _TornBatch(records.BadRecord):
    """The batch is incomplete, possibly because of a crash during the write."""


class _PreviousSegmentTruncated(records.BadRecord):
    """The previous segment is truncated at this position."""


class _SegmentReader:
    """Reads consecutive segments into a `Scan`."""

    def __init__(self, directory: Path, result: Scan, mark: SyncMark, cluster_id: str, generation: int) -> None:
        self._folder, self._result, self._mark = directory, result, mark
        self._cluster_id, self._generation = cluster_id, generation
        self._last_digest = b""  # Empty until the first segment is read.

    def read_segment(self, serial: int, is_last: bool) -> None:
        result, path = self._result, segment_path(self._folder, serial)
        data = path.read_bytes()
        synced_bytes = self._mark.offset if self._mark.segment == serial else 0
        position = 0
        try:
            position = self._read_header(data, serial)
            while position < len(data) and (data[position] or data[position:].strip(b"\0")):
                position = self._read_batch(data, position, serial)
        except _TornBatch as error:
            later_batch = self._find_later_batch(data, error.position + 1)
            if is_last and self._mark.segment <= serial and position >= synced_bytes and not later_batch:
                reason = f"{error.reason}; discarded unacknowledged data from byte {position}"
                result.torn.append(Damage(str(path), error.position, reason))
            else:
                self._report_damage(path, position, synced_bytes, later_batch, error)
        except _PreviousSegmentTruncated as error:
            result.damaged.append(Damage(str(segment_path(self._folder, serial - 1)), error.position, error.reason))
        except records.BadRecord as error:
            self._report_damage(path, position, synced_bytes, 0, error)
        if not result.damaged and position < synced_bytes:
            reason = f"truncated: it ends at byte {position} and was synced up to byte {synced_bytes}"
            result.damaged.append(Damage(str(path), position, reason))
        result.valid_bytes, result.file_bytes, result.synced_bytes = position, len(data), synced_bytes

    def _report_damage(
        self, path: Path, position: int, synced_bytes: int, later_batch: int, error: records.BadRecord
    ) -> None:
        reason = error.reason
        if position < synced_bytes:
            reason += f"; the file was synced up to byte {synced_bytes}"
        elif later_batch:
            reason += f"; a later batch at byte {later_batch} proves that this one was synced"
        self._result.damaged.append(Damage(str(path), error.position, reason))

    def _read_header(self, data: bytes, serial: int) -> int:
        """Read and verify a segment's header, and return the offset after it."""
        result = self._result
        record = records.decode(data, 0, records.SEEDS[records.SEGMENT], records.SEGMENT)
        header = records.decode_payload(record, SegmentHeader)
        if (header.cluster_id, header.generation) != (self._cluster_id, self._generation):
            raise records.BadRecord(
                0, f"belongs to cluster {header.cluster_id} generation {header.generation}, not to this one"
            )
        if header.serial != serial:
            raise records.BadRecord(0, f"it is file {header.serial} of the log: it was renamed or moved")
        if not self._last_digest:
            result.first_index, result.base_digest, self._last_digest = (
                record.index,
                header.previous_digest,
                header.previous_digest,
            )
            result.starts_log = header.previous_batches is None
            result.commit_index = record.index - 1 if result.starts_log else 0
        else:
            if header.previous_batches is not None and header.previous_batches > result.last_batch:
                reason = (
                    f"truncated: it ends with batch {result.last_batch}, "
                    f"but the next segment expects {header.previous_batches}"
                )
                raise _PreviousSegmentTruncated(result.valid_bytes, reason)
            if (header.previous_batches, record.index, header.previous_digest) != (
                result.last_batch,
                result.last_index + 1,
                self._last_digest,
            ):
                raise records.BadRecord(0, "does not continue the previous segment: it was renamed or moved")
        result.segments.append(Segment(serial, record.index))
        result.salt, result.last_batch = header.salt, 0
        self._check_sync_mark(serial, record.end)
        return record.end

    def _read_batch(self, data: bytes, position: int, serial: int) -> int:
        """Read and verify one batch, and return the offset after it."""
        result = self._result
        try:
            record = records.decode(data, position, result.salt, records.BATCH)
        except records.BadRecord as error:
            raise _TornBatch(error.position, error.reason) from None
        header = records.decode_payload(record, _BatchHeader)
        end = record.end + header.length
        if end > len(data):
            raise _TornBatch(position, f"truncated: the batch ends at byte {end}, the file at byte {len(data)}")
        if records.compute_digest(result.salt, memoryview(data)[record.end : end]) != header.digest:
            raise self._locate_corruption(data, record.end, end)
        if (header.number, record.index) != (result.last_batch + 1, result.last_index + 1):
            raise records.BadRecord(position, f"expected batch {result.last_batch + 1}, found {header.number}")
        offset = record.end
        while offset < end:
            offset = self._read_entries(data, offset, end)
            if offset < end:
                offset = self._read_control_record(data, offset)
        result.last_batch += 1
        self._check_sync_mark(serial, end)
        return end

    def _locate_corruption(self, data: bytes, offset: int, end: int) -> _TornBatch:
        """Return the error for a batch with a wrong digest, pointing to its first corrupt record if there is one."""
        digest = self._last_digest
        start = offset
        try:
            while offset < end:
                kind = _kind_at(data, offset)
                record = records.decode(data, offset, records.SEEDS.get(kind, digest))
                offset = record.end
                digest = (
                    record.payload if kind == records.TRUNCATION else digest if kind in records.SEEDS else record.digest
                )
        except records.BadRecord as error:
            return _TornBatch(error.position, error.reason)
        return _TornBatch(start, "checksum mismatch: the batch is corrupt")

    def _read_entries(self, data: bytes, offset: int, end: int) -> int:
        """Read the consecutive entries at `offset` in a verified batch, and return the offset after them.

        Nearly all records are entries, so they have their own tight loop.
        """
        entries, digest = self._result.entries, self._last_digest
        expected_index = self._result.last_index + 1
        while offset + records.KIND_OFFSET < end and data[offset + records.KIND_OFFSET] < records.SEGMENT:
            record = records.decode(data, offset, digest)
            if record.index != expected_index:
                raise records.BadRecord(offset, f"expected entry {expected_index}, found {record.index}")
            entries.append(record)
            digest, offset, expected_index = record.digest, record.end, expected_index + 1
        self._last_digest = digest
        return offset

    def _read_control_record(self, data: bytes, offset: int) -> int:
        """Apply a truncation or a commit hint in a verified batch, and return the offset after it."""
        result = self._result
        kind = _kind_at(data, offset)
        record = records.decode(data, offset, records.SEEDS.get(kind, self._last_digest))
        if kind == records.TRUNCATION:
            self._apply_truncation(record)
        elif kind == records.COMMIT_HINT:
            if record.index <= result.last_index:
                result.commit_index = max(result.commit_index, record.index)
        else:
            raise records.BadRecord(offset, f"a record of kind {kind} is not allowed in a batch")
        return record.end

    def _apply_truncation(self, record: records.Record) -> None:
        """Drop the entries after a truncation point, which may precede the oldest segment that still exists."""
        result, index = self._result, record.index
        if not result.commit_index <= index <= result.last_index:
            reason = (
                f"truncation at {index} of a log that ends at {result.last_index} "
                f"and is committed up to {result.commit_index}"
            )
            raise records.BadRecord(record.position, reason)
        if index < result.first_index - 1 and not result.starts_log:
            result.first_index, result.base_digest = index + 1, record.payload
        elif record.payload != result.digest_at(index):
            raise records.BadRecord(record.position, f"truncation record does not match entry {index}")
        del result.entries[index - result.first_index + 1 :]
        self._last_digest = record.payload

    def _check_sync_mark(self, serial: int, offset: int) -> None:
        """If the sync mark points at this offset, verify that it describes this log."""
        if (self._mark.segment, self._mark.offset) != (serial, offset):
            return
        if (self._mark.index, self._mark.digest) != (self._result.last_index, self._last_digest):
            raise records.BadRecord(offset, "the sync mark belongs to another log")

    def _find_later_batch(self, data: bytes, start: int) -> int:
        """Return the offset of an intact batch record at or after `start`, or 0 if there is none."""
        while (start := data.find(records.MAGIC, start)) >= 0:
            try:
                records.decode(data, start, self._result.salt, records.BATCH)
            except records.BadRecord:
                start += 1
            else:
                return start
        return 0
