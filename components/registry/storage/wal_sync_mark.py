"""The sync mark: how far the write-ahead log is known to be durable. It distinguishes lost data from a torn write.

Two sector-sized slots are written alternately after each log sync, so a torn mark leaves the previous one. Syncing the
mark every time would double write latency, so it is a lower bound: exact after a process crash, and behind by at most
the kernel's writeback delay after a power loss. It is synced before any file is deleted.
"""

import os
from pathlib import Path

import msgspec
from covey.components.registry.state import records
from covey.config.atomic_files import write_all

from .contents import Damage
from .durable_files import write_durably

SLOT_BYTES = 512
SYNC_MARK_FILE = "synced"


class SyncMark(msgspec.Struct, frozen=True, array_like=True):
    """The log is durable up to byte `offset` of `segment`, where the last entry has this index and digest."""

    index: int
    segment: int
    offset: int
    digest: bytes


def _encode_slot(serial: int, mark: SyncMark) -> bytes:
    payload = msgspec.msgpack.encode(mark)
    return records.encode(records.SYNC_MARK, serial, mark.index, payload, records.SEEDS[records.SYNC_MARK])


class MarkFile:
    """A replica's open mark file, used by the writer thread."""

    def __init__(self, path: Path, serial: int) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        self._serial = serial

    @staticmethod
    def create(path: Path, mark: SyncMark) -> None:
        """Write a new mark file with both slots filled."""
        data = b"".join(_encode_slot(serial, mark).ljust(SLOT_BYTES, b"\0") for serial in (0, 1))
        write_durably(path, data)

    @staticmethod
    def read(path: Path) -> tuple[SyncMark | None, int, list[Damage]]:
        """Return the newest mark (None if there is none), its serial number and any slot damage."""
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            return None, 0, [Damage(str(path), 0, "the file is missing, so the synced length of the log is unknown")]
        marks: list[tuple[int, SyncMark]] = []
        damage: list[Damage] = []
        for position in (0, SLOT_BYTES):
            try:
                record = records.decode(data, position, records.SEEDS[records.SYNC_MARK], records.SYNC_MARK)
                marks.append((record.term, records.decode_payload(record, SyncMark)))
            except records.BadRecord as error:
                damage.append(Damage(str(path), position, f"a slot of the sync mark cannot be read: {error.reason}"))
        if not marks:
            return None, 0, damage
        serial, mark = max(marks, key=lambda pair: pair[0])
        return mark, serial, damage

    def write(self, mark: SyncMark) -> None:
        """Update the mark without syncing it."""
        self._serial += 1
        write_all(self._descriptor, _encode_slot(self._serial, mark), SLOT_BYTES * (self._serial % 2))

    def sync(self) -> None:
        """Make the mark itself durable."""
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Close the file, if it is open."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
