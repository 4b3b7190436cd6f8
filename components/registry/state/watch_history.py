"""Recent changes retained for watches. Pure: no I/O.

The history is bounded by size, count and log time, so every replica drops the same revisions.
"""

from bisect import bisect_left
from operator import attrgetter

import msgspec
from covey.components.registry.settings import Settings

EVENT_OVERHEAD_BYTES = 128  # The memory that an event takes beyond its key and value.


class Event(msgspec.Struct, frozen=True, gc=False):
    """A change to one key. `value` is the packed value, or None for a deletion."""

    key: str
    value: bytes | None
    lease: str | None = None


class Change(msgspec.Struct, frozen=True, gc=False):
    """One transaction that changed something."""

    revision: int
    time: int
    events: tuple[Event, ...]
    size: int


_DROPPED = Change(0, 0, (), 0)


class History:
    """Every change from revision `start` on. Only on etcd do the revisions have gaps."""

    def __init__(self, settings: Settings, start: int) -> None:
        self._settings = settings
        self._max_age_ms = int(settings.history_seconds * 1000)
        self._changes: list[Change] = []
        self._dropped = 0  # The changes at the head of the list that are no longer retained.
        self._bytes = 0
        self.start = start

    def __len__(self) -> int:
        return len(self._changes) - self._dropped

    @property
    def size(self) -> int:
        """The size of the retained changes in bytes."""
        return self._bytes

    @property
    def last_revision(self) -> int:
        """The revision of the last change, or 0."""
        return self._changes[-1].revision if self._changes else 0

    def add(self, revision: int, time: int, events: tuple[Event, ...]) -> None:
        """Append the next revision."""
        size = 0
        for event in events:
            size += len(event.key) + len(event.value or b"") + EVENT_OVERHEAD_BYTES
        self._changes.append(Change(revision, time, events, size))
        self._bytes += size

    def trim(self) -> None:
        """Drop the oldest revisions until within bounds, always keeping the newest."""
        changes, max_revisions, max_bytes = (
            self._changes,
            self._settings.max_history_revisions,
            self._settings.max_history_bytes,
        )
        min_time = changes[-1].time - self._max_age_ms if changes else 0
        while self._dropped < len(changes) - 1:
            oldest = changes[self._dropped]
            if len(changes) - self._dropped <= max_revisions and oldest.time >= min_time and self._bytes <= max_bytes:
                break
            self._bytes -= oldest.size
            changes[self._dropped] = _DROPPED  # This frees the events now, instead of many at once below.
            self._dropped += 1
            self.start = oldest.revision + 1
        if self._dropped > 64 and self._dropped * 2 > len(self._changes):
            del self._changes[: self._dropped]
            self._dropped = 0

    def read(self, prefixes: tuple[str, ...], start: int, max_bytes: int) -> tuple[list[tuple[int, Event]], int]:
        """Return the events under the prefixes from revision `start`, and the last revision scanned.

        `start` must be retained or be the next revision. Stops at the first revision boundary after `max_bytes` bytes.
        """
        events: list[tuple[int, Event]] = []
        size, last_revision = 0, start - 1
        first = len(self._changes) - 1  # Each commit asks for its own revision.
        if first < self._dropped or self._changes[first].revision != start:
            first = bisect_left(self._changes, start, self._dropped, key=attrgetter("revision"))
        for position in range(first, len(self._changes)):
            change = self._changes[position]
            for event in change.events:
                if event.key.startswith(prefixes):
                    events.append((change.revision, event))
                    size += len(event.key) + len(event.value or b"") + EVENT_OVERHEAD_BYTES
            last_revision = change.revision
            if size >= max_bytes:
                break
        return events, last_revision

    def check_invariants(self, revision: int) -> None:
        """Check INV-15 and INV-32."""
        retained = self._changes[self._dropped :]
        assert [change.revision for change in retained] == list(range(self.start, revision + 1)), (
            "INV-15: history has a gap"
        )
        assert self._bytes == sum(change.size for change in retained), "INV-32: history counts its bytes wrong"
        assert len(retained) <= 1 or self._bytes <= self._settings.max_history_bytes, "INV-32: history over its bound"
