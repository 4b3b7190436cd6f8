"""The in-memory Raft log. Pure: no I/O.

Entries are kept as encoded, hash-chained records. `base` is the position just before the first entry, covered by a
snapshot. The newest `Configuration` entry is in effect whether or not it is committed (thesis 4.1), and truncating it
restores the previous one.
"""

import msgspec
from covey.components.registry.state import entries, records
from covey.components.registry.state.entries import Configuration
from covey.components.registry.state.jobs import ROW_COST_BYTES, Steps


class Position(msgspec.Struct, frozen=True, gc=False):
    """A log position: an index with its entry's term and digest."""

    index: int
    term: int
    digest: bytes


EMPTY_LOG_POSITION = Position(index=0, term=0, digest=records.INITIAL_DIGEST)

CHECKED_ENTRIES = 8
"""How many of the newest entries `check_invariants` examines. Older ones were checked while they were recent."""


class _StoredEntry(msgspec.Struct, frozen=True, gc=False):
    """An entry's encoded record, with its term and digest."""

    term: int
    digest: bytes
    data: bytes
    offset: int  # The total size of the entries before it, counted from an arbitrary one.


def _release(stored_entries: list[_StoredEntry]) -> Steps[None]:
    while stored_entries:
        yield ROW_COST_BYTES + len(stored_entries.pop().data)


class Log:
    """Entries `base.index + 1` to `last_index`. Committed entries are never truncated."""

    def __init__(self, base: Position, configuration: Configuration) -> None:
        self.base = base
        self.commit_index = base.index
        self.last_index = base.index
        self._entries: list[_StoredEntry] = []
        # Each membership with the index of the entry that set it, oldest first.
        self._configurations: list[tuple[int, Configuration]] = [(base.index, configuration)]

    @property
    def last_position(self) -> Position:
        """The position of the newest entry."""
        if not self._entries:
            return self.base
        newest = self._entries[-1]
        return Position(self.last_index, newest.term, newest.digest)

    @property
    def configuration(self) -> Configuration:
        """The membership in effect."""
        return self._configurations[-1][1]

    @property
    def configuration_index(self) -> int:
        """The index of the entry that set the membership."""
        return self._configurations[-1][0]

    def position_at(self, index: int) -> Position | None:
        """Return the position at an index, or None if it is out of range."""
        if index == self.base.index:
            return self.base
        if not self.base.index < index <= self.last_index:
            return None
        stored = self._entries[index - self.base.index - 1]
        return Position(index, stored.term, stored.digest)

    def entry_at(self, index: int) -> entries.Entry:
        """Return the decoded entry at an index that the log holds."""
        data = self._entries[index - self.base.index - 1].data
        return entries.decode(records.decode_trusted(data))

    def size_at(self, index: int) -> int:
        """Return the size in bytes of the record at an index."""
        return len(self._entries[index - self.base.index - 1].data)

    def committed_bytes_after(self, index: int) -> int:
        """Return the size of the committed entries after `index`, which must be below the commit index."""
        first, last = self._entries[index - self.base.index], self._entries[self.commit_index - self.base.index - 1]
        return last.offset + len(last.data) - first.offset

    def records_from(self, start_index: int, max_bytes: int) -> tuple[bytes, ...]:
        """Return records from `start_index`: up to `max_bytes`, but at least one if available."""
        first = start_index - self.base.index - 1
        if start_index == self.last_index:
            return (self._entries[first].data,)
        end, size = first, 0
        while end < len(self._entries):
            size += len(self._entries[end].data)
            if size > max_bytes and end > first:
                break
            end += 1
        return tuple(stored.data for stored in self._entries[first:end])

    def append(self, data: bytes, record: records.Record) -> None:
        """Append an entry. `record` is the decoded form of `data`."""
        offset = self._entries[-1].offset + len(self._entries[-1].data) if self._entries else 0
        self._entries.append(_StoredEntry(record.term, record.digest, data, offset))
        self.last_index += 1
        if record.kind == entries.CONFIGURATION_KIND:
            body = entries.decode(record).body
            assert isinstance(body, Configuration)
            self._configurations.append((record.index, body))

    def truncate_after(self, index: int) -> None:
        """Truncate the entries after `index`."""
        assert index >= self.commit_index, f"entry {self.commit_index} is committed and cannot be truncated at {index}"
        del self._entries[index - self.base.index :]
        self.last_index = min(self.last_index, index)
        while self._configurations[-1][0] > index:
            self._configurations.pop()

    def commit_to(self, index: int) -> None:
        """Advance the commit index."""
        assert self.commit_index <= index <= self.last_index, f"{index} cannot be committed after {self.commit_index}"
        self.commit_index = index

    def compact_to(self, index: int) -> Steps[None]:
        """Drop the entries up to `index`, which a snapshot covers. Return the steps that free their memory."""
        position = self.position_at(index)
        if position is None or index > self.commit_index:
            return _release([])
        dropped = self._entries[: index - self.base.index]
        del self._entries[: len(dropped)]
        self.base = position
        while len(self._configurations) > 1 and self._configurations[1][0] <= index:
            del self._configurations[0]
        return _release(dropped)

    def release(self) -> Steps[None]:
        """Free the entries of a log that is no longer used."""
        return _release(self._entries)

    def check_invariants(self) -> None:
        """Check INV-3 and INV-6."""
        assert self.last_index == self.base.index + len(self._entries), "INV-6: the last index is miscounted"
        assert self.base.index <= self.commit_index <= self.last_index, "INV-6: the commit index is outside the log"
        assert all(index <= self.last_index for index, _ in self._configurations), (
            "INV-3: a truncated membership entry is still in effect"
        )
        terms = [stored.term for stored in self._entries[-CHECKED_ENTRIES:]]
        if len(self._entries) <= CHECKED_ENTRIES:
            terms.insert(0, self.base.term)
        assert terms == sorted(terms), "INV-3: an entry has an older term than its predecessor"
