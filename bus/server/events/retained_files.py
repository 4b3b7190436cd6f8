"""Keeps the retained events of programs for the next broker, with writes in proportion to what has changed.

The file `last` is a snapshot. Later changes are appended to the journal `last.journal`,
until that is full and a new snapshot replaces both. Neither is synced: they are to survive the broker, not the host.

The journal is a series of MessagePack records, each after its length. The first has the format's version and the
checksum of the snapshot that the journal continues. So a journal is ignored if its snapshot has been replaced, as
just before a crash.
"""

import os
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from covey.bus import codec
from covey.bus.messages import Kind
from covey.config.atomic_files import write_all, write_atomic
from covey.errors import CoveyError, Malformed

from .retained import RetainedEvents
from .retained_shares import Key

MAX_SAVED_EVENTS = 1000
"""Events in a snapshot."""

MAX_SAVED_BYTES = 256 * 1024
"""Bytes of events in a snapshot, and likewise in the journal."""

JOURNAL_FORMAT = 1
LENGTH_BYTES = 4

_UNREADABLE = (OSError, ValueError, msgspec.MsgspecError, Malformed, RecursionError)


class SavedEvent(NamedTuple):
    """An event with its encoded envelope, and the Unix time of its source's first run."""

    frame: bytes
    body: bytes
    first_run_at: float


class Changes(msgspec.Struct, array_like=True):
    """A record of the journal: the saved events that no longer hold, and the new ones, oldest first."""

    removed: list[Key]
    added: list[SavedEvent]


class RetainedFiles:
    """The snapshot and the journal of one broker's retained events."""

    def __init__(self, directory: Path, retained: RetainedEvents) -> None:
        self._snapshot = directory / "last"
        self._journal = directory / "last.journal"
        self._retained = retained
        self._saved: set[Key] = set()
        """The events that the files have."""
        self._journal_bytes: int | None = None
        """None unless this broker has written the whole journal. Any other may end in the middle of a record."""
        self._has_failed = False

    def load(self) -> None:
        """Restore the events, as far as the files are intact."""
        with suppress(*_UNREADABLE):
            snapshot = self._snapshot.read_bytes()
            self._apply(Changes([], msgspec.msgpack.decode(snapshot, type=list[SavedEvent])))
            journal = self._journal.read_bytes()
            start = _start_of_journal(snapshot)
            if journal.startswith(start):
                for record in _split_records(journal.removeprefix(start)):
                    self._apply(msgspec.msgpack.decode(record, type=Changes))

    @property
    def is_outdated(self) -> bool:
        """Whether `save` has anything to write."""
        return self._has_failed or bool(self._retained.unsaved)

    def save(self) -> None:
        """Write what has changed. If that fails, as on a full disk, the next call writes a snapshot."""
        try:
            if not self._append_changes():
                self._write_snapshot()
        except OSError, CoveyError:
            self._journal_bytes = None
            self._has_failed = True
        else:
            self._has_failed = False
        self._retained.unsaved.clear()

    def _apply(self, changes: Changes) -> None:
        for key in changes.removed:
            self._retained.discard(key)
        for frame, body, first_run_at in changes.added:
            envelope = codec.decode_envelope(frame)
            name, _, number = envelope.source.rpartition("@")
            has_source = bool(name) and number.isdecimal()
            if envelope.kind is Kind.EVENT and codec.is_valid_envelope(envelope) and has_source:
                self._retained.restore(envelope, body, len(frame) + len(body), first_run_at)

    def _append_changes(self) -> bool:
        """Append the unsaved changes to the journal as one record.

        Return False if a new snapshot is needed instead: the journal is full, or may end in an incomplete record.
        """
        if self._journal_bytes is None:  # This broker has not written the whole journal, so its end is unknown.
            return False
        changed = self._retained.unsaved
        added = set(filter(self._can_save, changed))
        removed = (changed - added) & self._saved
        if not (added or removed):
            return True
        if self._journal_bytes + sum(self._retained.events[key].size for key in added) > MAX_SAVED_BYTES:
            return False
        record = _encode_record(Changes(list(removed), self._encode_events(added)))
        descriptor = os.open(self._journal, os.O_WRONLY)
        try:
            write_all(descriptor, record, self._journal_bytes)
        finally:
            os.close(descriptor)
        self._journal_bytes += len(record)
        self._saved -= removed
        self._saved |= added
        return True

    def _write_snapshot(self) -> None:
        newest_first = self._retained.oldest_first(filter(self._can_save, self._retained.events))[::-1]
        self._saved = self._retained.select_within(newest_first, MAX_SAVED_EVENTS, MAX_SAVED_BYTES)
        snapshot = msgspec.msgpack.encode(self._encode_events(self._saved))
        start = _start_of_journal(snapshot)
        write_atomic(self._snapshot, snapshot, mode=0o600, sync=False, sole_writer=True)
        write_atomic(self._journal, start, mode=0o600, sync=False, sole_writer=True)
        self._journal_bytes = len(start)

    def _can_save(self, key: Key) -> bool:
        return self._retained.outlives_broker(key) and self._retained.events[key].size <= MAX_SAVED_BYTES

    def _encode_events(self, keys: set[Key]) -> list[SavedEvent]:
        encoded = []
        for key in self._retained.oldest_first(keys):
            event = self._retained.events[key]
            frame = codec.encode_envelope(msgspec.structs.replace(event.envelope, at=int(event.at * 1e6)))
            encoded.append(SavedEvent(frame, bytes(event.body), event.first_run_at))
        return encoded


def _start_of_journal(snapshot: bytes) -> bytes:
    return _encode_record((JOURNAL_FORMAT, zlib.crc32(snapshot)))


def _encode_record(value: object) -> bytes:
    data = msgspec.msgpack.encode(value)
    return len(data).to_bytes(LENGTH_BYTES) + data


def _split_records(data: bytes) -> Iterator[bytes]:
    """Yield the records of a journal. The last may be incomplete, and then fails to decode."""
    end = 0
    while end < len(data):
        start = end + LENGTH_BYTES
        end = start + int.from_bytes(data[end:start])
        yield data[start:end]
