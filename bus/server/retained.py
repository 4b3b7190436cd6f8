"""Retained events: the last event of each source and topic, for new subscribers and for catch-up.

The event of a disconnected source stays current until the topic has a newer one, even across broker restarts. This does
not apply to components, whose events describe their own state. Bodies are not opened, so a whole batch is retained and
the subscriber takes its last item.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from ...errors import Malformed
from .. import codec
from ..messages import MAX_RETAINED_BYTES, MAX_RETAINED_EVENTS, Header, Kind, Subscribe

MAX_DISCONNECTED_PER_TOPIC = 10
"""Events of disconnected sources retained per topic."""

MAX_SAVED_EVENTS, MAX_SAVED_BYTES = 1000, 256 * 1024
"""Events and bytes that survive a broker restart, newest first."""

Key = tuple[int, str, str]
"""Node (0: this one), source, topic."""

SavedEvents = list[tuple[bytes, bytes, float]]


class RetainedEvent(NamedTuple):
    """An event with its size, its Unix time, and the Unix time of its source's first run."""

    header: Header
    body: Any
    size: int
    at: float
    first_run_at: float

    @property
    def last_sequence(self) -> int:
        """The number of the last item."""
        return self.header.sequence + self.header.count - 1

    def missed_since(self, since: float) -> int:
        """Return how many earlier events a subscriber has missed if it was subscribed from `since`."""
        preceding = self.last_sequence - 1
        return (
            preceding + self.header.earlier
            if self.first_run_at > since
            else preceding
            if self.header.run / 1e6 > since
            else 0
        )


class RetainedEvents:
    """The retained events. `is_reserved_topic` is true for the topics of components."""

    def __init__(self, is_reserved_topic: Callable[[str], bool] = lambda topic: False) -> None:
        self.events: dict[Key, RetainedEvent] = {}  # Oldest first.
        self.bytes = 0
        self.changed = False
        """Whether there are unsaved changes."""
        self._is_reserved_topic = is_reserved_topic
        self._disconnected: dict[Key, None] = {}  # The keys whose source has disconnected, earliest first.
        self._sources: dict[tuple[int, str], set[str]] = {}  # By node and topic.

    def retain(self, key: Key, header: Header, body: Any, size: int) -> RetainedEvent:
        """Replace the retained event of a source and topic."""
        now = time.time()
        previous = self.events.get(key)
        if previous is not None:
            self._drop(key)
        first_run_at = previous.first_run_at if previous is not None else header.run / 1e6
        event = self.events[key] = RetainedEvent(header, body, size, min(header.at / 1e6 or now, now), first_run_at)
        self.bytes += size
        if not (key[0] or self.changed or self._is_reserved_topic(key[2])):
            self.changed = True
        self._sources.setdefault((key[0], key[2]), set()).add(key[1])
        while self.bytes > MAX_RETAINED_BYTES or len(self.events) > MAX_RETAINED_EVENTS:
            self._drop(next(iter(self._disconnected or self.events)))
        return event

    def count_earlier_runs(self, key: Key, run: int) -> int:
        """Return the known number of events in a source's other runs."""
        event = self.events.get(key)
        if event is None:
            return 0
        return min(event.header.earlier + (event.last_sequence if event.header.run != run else 0), codec.MAX_COUNTER)

    def mark_disconnected(self, name: str) -> None:
        """Mark a local source as disconnected."""
        for key in [key for key in self.events if key[0] == 0 and key[1].rpartition("@")[0] == name]:
            self._disconnected[key] = None
            sources = self._sources[0, key[2]]
            if len(sources) > MAX_DISCONNECTED_PER_TOPIC:
                disconnected = sorted(
                    (other for source in sources if (other := (0, source, key[2])) in self._disconnected),
                    key=self._published_at,
                )
                for other in disconnected[:-MAX_DISCONNECTED_PER_TOPIC]:
                    self._drop(other)

    def rename(self, number: int) -> None:
        """Rename the local sources after the node number has changed."""
        for key in [key for key in self.events if key[0] == 0 and key[1].rpartition("@")[2] != str(number)]:
            event, is_disconnected = self.events[key], key in self._disconnected
            self._drop(key)
            renamed = (0, f"{key[1].rpartition('@')[0]}@{number}", key[2])
            header = msgspec.structs.replace(event.header, source=renamed[1], at=int(event.at * 1e6))
            self.retain(renamed, header, event.body, event.size)
            self.events[renamed] = self.events[renamed]._replace(first_run_at=event.first_run_at)
            if is_disconnected:
                self._disconnected[renamed] = None

    def initial_events(self, spec: Subscribe) -> list[tuple[Key, int]]:
        """Return a subscription's initial events, oldest first, with the number missed before each."""
        node, topic = spec.node, spec.topic
        topics = [topic]
        if topic.endswith("*"):
            topics = [name for number, name in self._sources if number == node and name.startswith(topic[:-1])]
        since = time.time() - spec.since if spec.since else float("inf")
        initial: list[tuple[Key, int]] = []
        for name in topics:
            keys = [(node, source, name) for source in self._sources.get((node, name), ())]
            newest = max(keys, key=self._published_at, default=None)
            current = None if self._is_reserved_topic(name) else newest
            for key in keys:
                event = self.events[key]
                if key not in self._disconnected or key == current or event.at > since:
                    initial.append((key, event.missed_since(since)))
        return sorted(initial, key=lambda entry: self._published_at(entry[0]))

    def drop_unsubscribed(self, node: int, has_subscribers: Callable[[int, str], Any]) -> None:
        """Drop remote events without subscribers, which would become stale."""
        for key in [key for key in self.events if key[0] == node and not has_subscribers(node, key[2])]:
            self._drop(key)

    def save(self) -> bytes:
        """Serialize the newest events, except those of components."""
        saved: SavedEvents = []
        remaining_bytes = MAX_SAVED_BYTES
        for key in sorted(self.events, key=self._published_at, reverse=True)[:MAX_SAVED_EVENTS]:
            header, body, size, at, first_run_at = self.events[key]
            if size <= remaining_bytes and not self._is_reserved_topic(key[2]):
                remaining_bytes -= size
                frame = codec.encode_header(msgspec.structs.replace(header, at=int(at * 1e6)))
                saved.append((frame, bytes(body), first_run_at))
        return msgspec.msgpack.encode(saved[::-1])

    def load(self, saved: bytes) -> None:
        """Restore the output of `save`, skipping corrupt data. Sources count as disconnected until they publish."""
        with suppress(msgspec.MsgspecError, Malformed, RecursionError):
            for frame, body, first_run_at in msgspec.msgpack.decode(saved, type=SavedEvents):
                header = codec.decode_header(frame)
                name, _, number = header.source.rpartition("@")
                if header.kind is Kind.EVENT and codec.is_valid_header(header) and name and number.isdecimal():
                    key = (0, header.source, header.topic)
                    self.retain(key, header, body, len(frame) + len(body))
                    self.events[key] = self.events[key]._replace(first_run_at=first_run_at)
                    self._disconnected[key] = None

    def check_invariants(self) -> None:
        """Raise AssertionError if the byte count or an index disagrees with the stored events."""
        assert self.bytes == sum(entry.size for entry in self.events.values()) <= MAX_RETAINED_BYTES
        assert len(self.events) <= MAX_RETAINED_EVENTS and self._disconnected.keys() <= self.events.keys()
        stored = {(node, topic, source) for node, source, topic in self.events}
        assert stored == {(*key, source) for key, sources in self._sources.items() for source in sources}

    def _published_at(self, key: Key) -> float:
        return self.events[key].at

    def _drop(self, key: Key) -> None:
        self.bytes -= self.events.pop(key).size
        if self._disconnected:
            self._disconnected.pop(key, None)
        sources = self._sources[key[0], key[2]]
        sources.discard(key[1])
        if not sources:
            del self._sources[key[0], key[2]]
