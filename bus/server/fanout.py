"""Deliver events to subscribers, and track what each has missed.

Subscriptions are indexed by node (0 is this one) and topic. An event that does not fit into a subscriber's window is
dropped and counted. When there is room again, the subscriber gets the retained event of that source and topic.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ...errors import Overloaded, TooLarge, UsageError
from .. import codec
from ..messages import MAX_TOPIC, Header, Kind, Subscribe
from ..peers.endpoints import Endpoint, LocalClient, Out
from ..peers.session import PEER_TIMEOUT_SECONDS
from ..transport.compression import compress
from .retained import Key, RetainedEvents

MAX_SUBSCRIPTIONS = 1000
"""Subscriptions per client."""

MAX_FORWARDED = 10_000
"""Subscriptions per peer, for all its clients together."""

MAX_MISSED = 10_000
"""Sources and topics tracked as missed per subscriber. Beyond this, the oldest gets no catch-up."""

LONGEST = codec.MAX_HEADER - 1024
"""Bytes in an event's header. A redelivery adds fields."""

ON_ITS_WAY = 0.5
"""Seconds that a subscription's confirmation may have been in transit."""

MAX_CACHED = 10_000
"""Topics whose readers are remembered."""


EVENT = Kind.EVENT


class Fanout:
    """Selects each event's subscribers.

    Invariants: 1. the indexes match the subscriptions; 2. retained events are counted exactly and bounded.
    """

    def __init__(self, counters: Counter[str], owned: Callable[[str], bool] = lambda topic: False) -> None:
        self.counters = counters
        self.on_local: Callable[[Header, Any], None] = lambda header, body: None
        """Called with each event that is published on this node."""
        self.retained = RetainedEvents(owned)
        self.elsewhere = RetainedEvents(owned)
        """The retained events of other nodes."""
        self.confirmed: dict[tuple[int, str], float] = {}  # what another node has confirmed to us, and when
        self._broken: dict[tuple[int, str], float] = {}  # what it had, and since when something may be missing
        self._readers: dict[tuple[int, str], dict[Endpoint, None]] = {}
        self._prefixes: dict[int, int] = {}  # subscriptions by prefix, per node: without any, no prefix is looked up
        self._cache: dict[tuple[int, str], tuple[Endpoint, ...]] = {}

    # --- subscriptions --------------------------------------------------------------------------------------

    def subscribe(self, end: Endpoint, wanted: Subscribe, most: int = MAX_SUBSCRIPTIONS) -> bool:
        """Add a subscription; True when it is the first on that node and topic. Raises UsageError, Overloaded."""
        key = (wanted.node, check_topic(wanted.topic))
        if key in end.subscriptions:
            return False
        if len(end.subscriptions) >= most:
            raise Overloaded(f"{most} subscriptions are open already", "subscribe to `name.*`, or end some")
        end.subscriptions.add(key)
        readers = self._readers.setdefault(key, {})
        readers[end] = None
        if key[1].endswith("*"):
            self._prefixes[key[0]] = self._prefixes.get(key[0], 0) + 1
        self._cache.clear()
        return len(readers) == 1

    def unsubscribe(self, end: Endpoint, wanted: Subscribe) -> bool:
        """End a subscription; True when nobody wants that any more."""
        key = (wanted.node, wanted.topic)
        if key not in end.subscriptions:
            return False
        end.subscriptions.discard(key)
        readers = self._readers[key]
        del readers[end]
        if key[1].endswith("*"):
            self._prefixes[key[0]] -= 1
        self._cache.clear()
        for missed in [missed for missed in end.missed if not self._wants(end, missed[0], missed[2])]:
            del end.missed[missed]
        if readers:
            return False
        del self._readers[key]
        self.confirmed.pop(key, None)
        self._broken.pop(key, None)
        if key[0]:
            self.elsewhere.forget(key[0], self.readers)
        return True

    def leave(self, end: Endpoint) -> list[Subscribe]:
        """End all subscriptions of a reader that is gone; return what nobody wants any more."""
        wanted = [Subscribe(topic, node) for node, topic in sorted(end.subscriptions)]
        end.missed.clear()
        return [each for each in wanted if self.unsubscribe(end, each)]

    def unconfirmed(self) -> list[tuple[int, str]]:
        """Return the unconfirmed remote subscriptions as (node, topic)."""
        return sorted(key for key in self._readers if key[0] and key not in self.confirmed)

    def abroad(self) -> list[tuple[int, str]]:
        """Return the remote subscriptions as (node, topic)."""
        return sorted(key for key in self._readers if key[0])

    def unconfirm(self, wanted: Iterable[tuple[int, str]]) -> None:
        """Mark remote subscriptions as unconfirmed after their link has failed."""
        for key in wanted:
            confirmed = self.confirmed.pop(key, None)
            if confirmed is not None:
                self.broke(*key, min(PEER_TIMEOUT_SECONDS, time.monotonic() - confirmed + ON_ITS_WAY))

    def broke(self, node: int, topic: str, seconds: float) -> None:
        """Record that remote events of the last `seconds` may be missing."""
        self._broken.setdefault((node, topic), time.monotonic() - seconds)

    def since(self, node: int, topic: str) -> float:
        """Return for how many seconds events of another node may have been missed, 0: it was not wanted before."""
        began = self._broken.get((node, topic))
        return time.monotonic() - began if began else 0.0

    def confirm(self, node: int, topic: str) -> None:
        """Record a remote subscription's confirmation."""
        self.confirmed[node, topic] = time.monotonic()
        self._broken.pop((node, topic), None)

    def readers(self, node: int, topic: str) -> tuple[Endpoint, ...]:
        """Return a topic's subscribers, each once."""
        key = (node, topic)
        found = self._cache.get(key)
        if found is None:
            if len(self._cache) >= MAX_CACHED:
                self._cache.clear()
            merged = dict(self._readers.get(key, {}))
            if self._prefixes.get(node):
                for pattern in _patterns(topic):
                    merged |= self._readers.get((node, pattern), {})
            found = self._cache[key] = tuple(merged)
        return found

    def waiting_for(self, node: int, topic: str) -> tuple[Endpoint, ...]:
        """Return the subscribers with exactly this pattern."""
        return tuple(self._readers.get((node, topic), ()))

    # --- events ---------------------------------------------------------------------------------------------

    def publish(self, node: int, header: Header, body: Any) -> list[Out]:
        """Retain an event and return its deliveries."""
        topic = header.topic
        key = (node, header.source, topic)
        retained = self.elsewhere if node else self.retained
        frame = codec.encode_header(header)
        if len(frame) > LONGEST:
            raise TooLarge(f"'{topic}': an event's header of {len(frame)} bytes, at most {LONGEST} are allowed")
        size = len(frame) + len(body)
        anew = header.sequence > 1 and not node and key not in retained.events  # it spoke to the broker before this one
        last = retained.keep(key, header, body, size)
        outs: list[Out] = []
        if not node:
            self.on_local(header, body)
        outside: tuple[bytes, Any] | None = None
        for end in self.readers(node, topic) if not header.destination else self._named(node, header):
            lost = end.missed.pop(key, 0) if end.missed else 0
            if anew:
                lost += last.before(end.since) - (0 if header.welcome else header.count - 1)
            window = end.window
            if end.missed and any(source == header.source for _, source, _ in end.missed):
                self.lost(end, node, header, lost)  # it must not overtake this publisher's earlier events
            elif lost:
                out = self._out(end, event_header(header, lost=min(lost + header.lost, codec.MOST_COUNTED)), body)
                if out:
                    outs.append(out)
                else:
                    self.lost(end, node, header, lost)
            elif window is None:
                outside = outside or _outside(header, frame, body)
                outs.append(Out(end.connection, EVENT, *outside, topic))
            elif window.take(EVENT, size):
                outs.append(Out(end.connection, EVENT, frame, body, "", not header.welcome))
            else:
                self.lost(end, node, header)
        if outs:
            self.counters["events_delivered"] += header.count * len(outs)
        return outs

    def lost(self, end: Endpoint, node: int, header: Header, before: int = 0) -> None:
        """Record a dropped event. `before` is the number of earlier losses that were already counted."""
        end.dropped += header.count
        self.counters["events_dropped"] += header.count
        key = (node, header.source, header.topic)
        end.missed[key] = min(end.missed.pop(key, 0) + before + header.lost + header.count, codec.MOST_COUNTED)
        if len(end.missed) > MAX_MISSED:
            del end.missed[next(iter(end.missed))]

    def welcome(self, end: Endpoint, wanted: Subscribe) -> list[Out]:
        """Return the retained events for a new subscription. Those that do not fit are sent later."""
        outs: list[Out] = []
        if wanted.since:
            end.since = min(end.since, time.time() - wanted.since)
        for key, lost in self.retained.fitting(wanted):
            if end.missed or not self._tell(end, key, outs, lost + 1, wanted.reader):
                end.missed.setdefault(key, lost + 1 if lost else 0)
        return outs

    def room(self, end: Endpoint) -> list[Out]:
        """Return as much of a subscriber's catch-up as fits into its window."""
        outs: list[Out] = []
        while end.missed:
            key = next(iter(end.missed))
            if not self._tell(end, key, outs, end.missed[key]):
                break
            del end.missed[key]
        return outs

    def check_invariants(self, ends: Iterable[Endpoint]) -> None:
        """Raise AssertionError when a numbered invariant of the class does not hold."""
        wants = {(key, end) for end in ends for key in end.subscriptions}
        assert wants == {(key, end) for key, readers in self._readers.items() for end in readers}
        assert all(self._readers.values())
        for node, count in self._prefixes.items():
            assert count == sum(key[0] == node and key[1].endswith("*") for key, _ in wants)
        for (node, topic), found in self._cache.items():
            fitting = {end for (number, name), end in wants if number == node and fits(name, topic)}
            assert set(found) == fitting and len(found) == len(fitting)
        assert self.confirmed.keys() <= self._readers.keys()
        self.retained.check_invariants()
        self.elsewhere.check_invariants()

    # --- inside ---------------------------------------------------------------------------------------------

    def _tell(self, end: Endpoint, key: Key, outs: list[Out], lost: int, reader: str = "") -> bool:
        """Redeliver a retained event, the last of `lost` missed ones. Return False if it does not fit."""
        last = (self.elsewhere if key[0] else self.retained).events.get(key)
        if last is None:
            return True  # too old to be kept: the next event's number tells the gap
        header = event_header(last.header, welcome=True, lost=max(lost - 1, 0), destination=reader)
        out = self._out(end, header, last.body)
        if out is None:
            return False
        outs.append(out)
        self.counters["events_told_again"] += 1
        return True

    def _named(self, node: int, header: Header) -> list[Endpoint]:
        """Return the one reader that an event is for."""
        found = self.readers(node, header.topic)
        return [end for end in found if isinstance(end, LocalClient) and end.source == header.destination]

    @staticmethod
    def _out(end: Endpoint, header: Header, body: Any) -> Out | None:
        """Return an event for one reader, if there is room for it."""
        frame = codec.encode_header(header)
        if end.window is None:
            return Out(end.connection, EVENT, *_outside(header, frame, body), header.topic)
        return Out(end.connection, EVENT, frame, body) if end.window.take(EVENT, len(frame) + len(body)) else None

    @staticmethod
    def _wants(end: Endpoint, node: int, topic: str) -> bool:
        return (node, topic) in end.subscriptions or any(
            (node, pattern) in end.subscriptions for pattern in _patterns(topic)
        )


def _outside(header: Header, frame: bytes, body: Any) -> tuple[bytes, Any]:
    """Return an event as it leaves the node: compressed when that helps."""
    if not header.compressed:
        body, smaller = compress(body)
        if smaller:
            frame = codec.encode_header(
                event_header(header, compressed=True, lost=header.lost, destination=header.destination)
            )
    return frame, body


def fits(pattern: str, topic: str) -> bool:
    """Whether a topic is what a subscription names: that topic, or one below `name.*`."""
    return topic.startswith(pattern[:-1]) if pattern.endswith("*") else topic == pattern


def check_topic(topic: str) -> str:
    """Return a topic that can be subscribed to; raises UsageError."""
    if not topic or len(topic) > MAX_TOPIC or "*" in (topic.removesuffix(".*") if topic != "*" else ""):
        raise UsageError(f"cannot subscribe to '{topic[:40]}'", "a topic is a name, or `name.*` for all below it")
    return topic


def event_header(
    header: Header, *, welcome: bool = False, compressed: bool = False, lost: int = 0, destination: str = ""
) -> Header:
    """Return a copy of an event's header for redelivery or compression."""
    return Header(
        header.kind,
        (),
        header.source,
        destination,
        header.topic,
        header.count,
        header.cluster,
        header.role,
        header.uid,
        header.budget,
        header.sequence,
        header.compressed or compressed,
        header.welcome or welcome,
        header.causes,
        header.request_ids,
        header.key,
        lost,
        run=header.run,
        earlier=header.earlier,
    )


def _patterns(topic: str) -> Iterator[str]:
    """Yield the wildcard patterns that match a topic."""
    yield "*"
    dot = topic.find(".")
    while dot >= 0:
        yield f"{topic[:dot]}.*"
        dot = topic.find(".", dot + 1)
