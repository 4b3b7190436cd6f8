"""Retained events: the last event of each source and topic, for new subscribers and for catch-up.

The event of a disconnected source stays current until the topic has a newer one, even across broker restarts. This does
not apply to components, whose events describe their own state. Bodies are not opened, so a whole batch is retained and
the subscriber takes its last item.
"""

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec
from covey.bus import codec
from covey.bus.messages import (
    MAX_RETAINED_BYTES,
    MAX_RETAINED_EVENTS,
    Envelope,
    Role,
    Subscribe,
    size_class,
    topic_matches,
)

from .retained_shares import PROGRAM_ALLOWANCE, Candidate, Key, select_within

log = logging.getLogger(__name__)

MAX_DISCONNECTED_PER_TOPIC = 10
"""Events of disconnected sources per topic that count as recent. Older ones are superseded."""

MAX_SUPERSEDED_EVENTS = 1000
"""Superseded events, which are kept only for subscribers that missed them. Older ones are evicted and counted."""

MAX_EVICTION_COUNTS = 10_000
"""Counters of evicted events, one for each topic and second."""

FILL_AFTER_EVICTION = 0.95
"""The fraction of each limit that an eviction leaves in use. It compares all events, so it makes room for many."""

EVICTION_WARNING_SECONDS = 3600.0
"""Minimum seconds between two warnings about evictions."""


class RetainedEvent(NamedTuple):
    """An event with its size, its Unix time, and the Unix time of its source's first run."""

    envelope: Envelope
    body: Any
    size: int
    at: float
    first_run_at: float

    @property
    def last_sequence(self) -> int:
        """The number of the last item."""
        return self.envelope.sequence + self.envelope.count - 1

    def missed_since(self, since: float) -> int:
        """Return how many earlier events a subscriber has missed if it was subscribed from `since`."""
        # Only the start times of the first and the current run are known. The events before this one are certain to
        # have been missed if their run began after `since`. `run` is its start time in microseconds.
        preceding = self.last_sequence - 1
        return (
            preceding + self.envelope.earlier
            if self.first_run_at > since
            else preceding
            if self.envelope.run / 1e6 > since
            else 0
        )


class RetainedEvents:
    """The retained events. `is_reserved_topic` is true for the topics of components."""

    def __init__(self, is_reserved_topic: Callable[[str], bool] = lambda topic: False) -> None:
        self.events: dict[Key, RetainedEvent] = {}  # Oldest first.
        self.bytes = 0
        self.unsaved: set[Key] = set()
        """The events of local programs that were added, superseded or dropped since the last save."""
        self._warned_at = -math.inf
        self._is_reserved_topic = is_reserved_topic
        self._disconnected: dict[Key, None] = {}  # The keys whose source has disconnected, earliest first.
        self._superseded: dict[Key, None] = {}  # Those among them that are evicted first.
        # The events of disconnected sources that can no longer be delivered, by topic and Unix time, rounded up.
        self._evicted: Counter[tuple[str, int]] = Counter()
        self._last_evicted_at = 0.0  # When the newest of them was published.
        self._forgotten_until = 0.0  # The same for the evicted events of all sources.
        self._sources: dict[tuple[int, str], set[str]] = {}  # By node and topic.

    def retain(self, key: Key, envelope: Envelope, body: Any, size: int) -> RetainedEvent:
        """Replace the retained event of a source and topic."""
        now = time.time()
        if len(envelope.headers) > 1:
            # Only the last item is delivered again, and decoded headers take far more memory than `size` counts.
            no_headers: dict[str, str] = {}
            envelope = msgspec.structs.replace(
                envelope, headers=(no_headers,) * (envelope.count - 1) + envelope.headers[-1:]
            )
        previous = self.events.get(key)
        if previous is not None:
            self._drop(key)
        first_run_at = previous.first_run_at if previous is not None else envelope.run / 1e6
        event = self.events[key] = RetainedEvent(envelope, body, size, min(envelope.at / 1e6 or now, now), first_run_at)
        self.bytes += size
        self._mark_unsaved(key)
        self._sources.setdefault((key[0], key[2]), set()).add(key[1])
        while self.bytes > MAX_RETAINED_BYTES or len(self.events) > MAX_RETAINED_EVENTS:
            self._make_room()
        return event

    def is_new_source(self, key: Key, run: int) -> bool:
        """Whether a source's run has no earlier event on a topic here, not even one that may have been evicted."""
        return key not in self.events and run / 1e6 >= self._forgotten_until

    def count_earlier_runs(self, key: Key, run: int) -> int:
        """Return the known number of events in a source's other runs."""
        event = self.events.get(key)
        if event is None:
            return 0
        return min(
            event.envelope.earlier + (event.last_sequence if event.envelope.run != run else 0), codec.MAX_COUNTER
        )

    def mark_disconnected(self, name: str) -> None:
        """Mark a local source as disconnected."""
        for key in [key for key in self.events if key[0] == 0 and key[1].rpartition("@")[0] == name]:
            self._disconnected[key] = None
            sources = self._sources[0, key[2]]
            if len(sources) > MAX_DISCONNECTED_PER_TOPIC:
                keys = ((0, source, key[2]) for source in sources)
                recent = [other for other in keys if other in self._disconnected and other not in self._superseded]
                for older in self.oldest_first(recent)[:-MAX_DISCONNECTED_PER_TOPIC]:
                    self._superseded[older] = None
                    self._mark_unsaved(older)
        while len(self._superseded) > MAX_SUPERSEDED_EVENTS:
            self._evict(next(iter(self._superseded)))

    def is_disconnected(self, key: Key) -> bool:
        """Whether the source of a local event has disconnected."""
        return key in self._disconnected

    def rename(self, number: int) -> None:
        """Rename the local sources after the node number has changed."""
        for key in [key for key in self.events if key[0] == 0 and key[1].rpartition("@")[2] != str(number)]:
            event = self.events[key]
            marks = [keys for keys in (self._disconnected, self._superseded) if key in keys]
            self._drop(key)
            renamed = (0, f"{key[1].rpartition('@')[0]}@{number}", key[2])
            envelope = msgspec.structs.replace(event.envelope, source=renamed[1], at=int(event.at * 1e6))
            self.retain(renamed, envelope, event.body, event.size)
            self.events[renamed] = self.events[renamed]._replace(first_run_at=event.first_run_at)
            for keys in marks:
                keys[renamed] = None

    def initial_events(self, spec: Subscribe) -> list[tuple[Key, int]]:
        """Return a subscription's initial events, oldest first, with the number missed before each."""
        node, topic = spec.node, spec.topic
        topics = [topic]
        if topic.endswith("*"):
            topics = [name for number, name in self._sources if number == node and name.startswith(topic[:-1])]
        since = spec.gap_start(time.time())
        initial: list[tuple[Key, int]] = []
        for name in topics:
            keys = [(node, source, name) for source in self._sources.get((node, name), ())]
            newest = max(keys, key=self._published_at, default=None)
            # A component's event describes its own state, so it is not current once that component is gone.
            current = None if self._is_reserved_topic(name) else newest
            for key in keys:
                event = self.events[key]
                if key not in self._disconnected or key == current or event.at > since:
                    initial.append((key, event.missed_since(since)))
        initial.sort(key=lambda entry: self._published_at(entry[0]))
        return self._add_evicted(initial, topic, since) if initial and self._last_evicted_at > since else initial

    def has_gap(self, spec: Subscribe) -> bool:
        """Whether a subscription may have missed events that its initial events do not account for."""
        if not spec.since:
            return False
        since = spec.gap_start(time.time())
        if self._forgotten_until > since:
            return True
        # The events of a run that began before the gap cannot be told from those within it.
        events = (self.events[key] for key, _ in self.initial_events(spec))
        return any(event.envelope.run / 1e6 <= since < event.at and event.last_sequence > 1 for event in events)

    def _add_evicted(self, initial: list[tuple[Key, int]], pattern: str, since: float) -> list[tuple[Key, int]]:
        """Add the evicted events since a time to the missed counts of some initial events, if possible of their topic.

        The event is the first whose source began later. A subscriber that already has it missed none of the evicted
        ones, and ignores it together with its count.
        """
        missed = dict(initial)
        later = [key for key in missed if self.events[key].first_run_at >= self._last_evicted_at] or [initial[-1][0]]
        by_topic = {key[2]: key for key in reversed(later)}
        for (topic, second), count in self._evicted.items():
            if second > since and topic_matches(pattern, topic):
                key = by_topic.get(topic, later[0])
                missed[key] = min(missed[key] + count, codec.MAX_COUNTER - 1)
        return list(missed.items())

    def drop_unsubscribed(self, node: int, has_subscribers: Callable[[int, str], Any]) -> None:
        """Drop remote events without subscribers, which would become stale."""
        for key in [key for key in self.events if key[0] == node and not has_subscribers(node, key[2])]:
            self._drop(key)

    def drop_source(self, name: str) -> None:
        """Drop the events of a local source."""
        for key in [key for key in self.events if key[0] == 0 and key[1].rpartition("@")[0] == name]:
            self._drop(key)

    def discard(self, key: Key) -> None:
        """Drop an event if it is retained."""
        if key in self.events:
            self._drop(key)

    def restore(self, envelope: Envelope, body: bytes, size: int, first_run_at: float) -> None:
        """Retain an event that a previous broker has saved. Its source counts as disconnected until it publishes."""
        key = (0, envelope.source, envelope.topic)
        event = self.retain(key, envelope, body, size)
        if key in self.events:
            self.events[key] = event._replace(first_run_at=first_run_at)
            self._disconnected[key] = None

    def outlives_broker(self, key: Key) -> bool:
        """Whether an event should survive a broker restart: it is retained, not superseded, and not a component's.

        Of the events that disconnected local sources have left on one topic, all but the newest
        `MAX_DISCONNECTED_PER_TOPIC` are *superseded*.
        """
        _, _, topic = key  # The topics of components are reserved.
        return key in self.events and key not in self._superseded and not self._is_reserved_topic(topic)

    def oldest_first(self, keys: Iterable[Key]) -> list[Key]:
        """Sort events by the time of their publication."""
        return sorted(keys, key=self._published_at)

    def select_within(self, keys: Iterable[Key], max_events: int, max_bytes: int) -> set[Key]:
        """Return the keys of the events to keep within `max_events` and `max_bytes`.

        `retained_shares.py` divides that capacity among the publishers. In a tie, the event earlier in `keys` is kept.
        """
        candidates = []
        for key in keys:
            event = self.events[key]
            _, _, topic = key
            is_component = event.envelope.role is Role.COMPONENT or self._is_reserved_topic(topic)
            is_connected = key not in self._disconnected
            candidates.append(Candidate(key, event.size, event.envelope.uid, is_component, is_connected))
        return select_within(candidates, max_events, max_bytes)

    def check_invariants(self) -> None:
        """Raise AssertionError if the byte count or an index disagrees with the stored events."""
        assert self.bytes == sum(entry.size for entry in self.events.values()) <= MAX_RETAINED_BYTES
        assert len(self.events) <= MAX_RETAINED_EVENTS and self._disconnected.keys() <= self.events.keys()
        assert len(self._superseded) <= MAX_SUPERSEDED_EVENTS and self._superseded.keys() <= self._disconnected.keys()
        stored = {(node, topic, source) for node, source, topic in self.events}
        assert stored == {(*key, source) for key, sources in self._sources.items() for source in sources}

    def _published_at(self, key: Key) -> float:
        return self.events[key].at

    def _mark_unsaved(self, key: Key) -> None:
        """Note that an event's change must be saved to disk. Other nodes' and components' events are never saved."""
        node, _, topic = key
        # Node 0 is this node, and the topics of components are reserved.
        if not node and key not in self.unsaved and not self._is_reserved_topic(topic):
            self.unsaved.add(key)

    def _make_room(self) -> None:
        """Evict a superseded event, a large one of a disconnected source, or else those that `select_within` omits.

        An event is superseded if its source has disconnected, and many other such sources have left newer events on its
        topic. Choosing among the other events compares them all, so enough are evicted to get well below the limits.
        """
        if self._superseded:
            self._evict(next(iter(self._superseded)))
            return
        if self.bytes > MAX_RETAINED_BYTES and (abandoned := self._largest_abandoned()):
            self._evict(abandoned)
            self._warn_of_eviction(abandoned)
            return
        newest_first = reversed(self.events)
        # In a tie, `select_within` keeps the event that comes first, so this order favours connected sources.
        connected_first = sorted(newest_first, key=lambda key: key in self._disconnected)
        max_events = math.ceil(MAX_RETAINED_EVENTS * FILL_AFTER_EVICTION)
        max_bytes = math.ceil(MAX_RETAINED_BYTES * FILL_AFTER_EVICTION)
        kept = self.select_within(connected_first, max_events, max_bytes)
        evicted = [key for key in self.events if key not in kept]
        for key in evicted:
            self._evict(key)
        self._warn_of_eviction(evicted[0])

    def _largest_abandoned(self) -> Key | None:
        """Return the largest event of a disconnected source, the earliest among similar ones, if it is large."""
        large = [key for key in self._disconnected if self.events[key].size > MAX_RETAINED_BYTES * PROGRAM_ALLOWANCE]
        return max(large, key=lambda key: size_class(self.events[key].size), default=None)

    def _warn_of_eviction(self, key: Key) -> None:
        """Log a rate-limited warning if the evicted event was published on this node, which is node 0 in a key."""
        node, source, topic = key
        now = time.monotonic()
        # Evicting another node's event loses nothing, because new subscribers get that event from its own node.
        if not node and now - self._warned_at > EVICTION_WARNING_SECONDS:
            self._warned_at = now
            log.warning("too many retained events: new subscribers lose old ones, such as %r of %s", topic, source)

    def _evict(self, key: Key) -> None:
        """Drop an event for lack of space. If no later event of its source can reveal the gap, count it."""
        event = self.events[key]
        self._forgotten_until = max(self._forgotten_until, event.at)
        if key in self._disconnected:
            self._last_evicted_at = max(self._last_evicted_at, event.at)
            self._evicted[key[2], math.ceil(event.at)] += 1
            if event.last_sequence > 1:  # As in `missed_since`, they count if the run began after the gap did.
                self._evicted[key[2], math.ceil(event.envelope.run / 1e6)] += event.last_sequence - 1
            while len(self._evicted) > MAX_EVICTION_COUNTS:
                del self._evicted[next(iter(self._evicted))]
        self._drop(key)

    def _drop(self, key: Key) -> None:
        self.bytes -= self.events.pop(key).size
        self._mark_unsaved(key)
        if self._disconnected:
            self._disconnected.pop(key, None)
            self._superseded.pop(key, None)
        sources = self._sources[key[0], key[2]]
        sources.discard(key[1])
        if not sources:
            del self._sources[key[0], key[2]]
