"""Counts of the events that were published for each subscribed pattern.

A subscriber compares a tally with what it has received, which reveals losses that no sequence number shows. The tally
of a local pattern outlives its subscribers, because they may be cut off. That of a remote one follows the other node's.

A subscription takes time to reach the publishing node. That node therefore remembers its latest messages, and tells
the subscriber what the tally was when the subscription began.
"""

import time
from collections import deque
from collections.abc import Container
from dataclasses import dataclass
from itertools import takewhile

from covey.bus.messages import Envelope, Lookback, Tally, matching_patterns, topic_matches

MAX_TALLIES = 10_000
"""Tallies beyond which the oldest one without subscribers is dropped."""

MAX_CACHED_TOPICS = 10_000
"""Topics whose tallies are cached."""

MAX_RECENT_MESSAGES = 4096
"""Messages of this node whose time, topic and number of events are remembered."""

CLOCK_STEP_SECONDS = 0.1
"""How far the stamps may be ahead of the clock. Beyond that, the clock was set back, and they tell no times."""

Pattern = tuple[int, str]
"""A node (0: this one), and a topic or a wildcard pattern."""


@dataclass(slots=True)
class _Count:
    """The fields of a `Tally`.

    A remote count is not reported while retained events may be on their way, which would be taken for lost.
    `unanswered` is the number of requests for them that the other node has not confirmed.
    """

    epoch: int
    published: int
    at: int
    is_reportable: bool = True
    unanswered: int = 0


class Tallies:
    """The tallies of one broker. `subscribed` has the patterns that are in use."""

    def __init__(self, subscribed: Container[Pattern]) -> None:
        self._subscribed = subscribed
        self._counts: dict[Pattern, _Count] = {}  # Least recently subscribed first.
        self._cache: dict[Pattern, list[_Count]] = {}
        self._last_stamp = 0
        self._started_at = self.stamp()
        self._recent: deque[tuple[int, str, int]] = deque(maxlen=MAX_RECENT_MESSAGES)

    def stamp(self) -> int:
        """Return the time in microseconds. It always increases, so that it orders events and subscriptions."""
        self._last_stamp = max(self._last_stamp + 1, int(time.time() * 1e6))
        return self._last_stamp

    def count(self, node: int, envelope: Envelope) -> None:
        """Count a message of events, unless it repeats a retained one."""
        if envelope.welcome:
            return
        if not node:
            self._recent.append((envelope.at, envelope.topic, envelope.count))
        key = (node, envelope.topic)
        counts = self._cache.get(key)
        if counts is None:
            if len(self._cache) >= MAX_CACHED_TOPICS:
                self._cache.clear()
            patterns = [(node, pattern) for pattern in matching_patterns(envelope.topic)]
            counts = self._cache[key] = [self._counts[pattern] for pattern in patterns if pattern in self._counts]
        for count in counts:
            count.published += envelope.count
            count.at = max(count.at, envelope.at)

    def begin(self, node: int, topic: str) -> Tally:
        """Return the tally from which a new subscriber counts. Another node must have confirmed the subscription."""
        key = (node, topic)
        if not node:
            now = self.stamp()
            count = self._counts.pop(key, None) or _Count(epoch=now, published=0, at=now)
            count.at = now
            self._store(key, count)
        return self._make_tally(key, 0)

    def look_back(self, pattern: str, since: float) -> Lookback:
        """Return what the tally of a local pattern, which has just begun, would have been at a Unix time."""
        at = int(max(since, 0) * 1e6)
        remembered_from = self._recent[0][0] if len(self._recent) == self._recent.maxlen else self._started_at
        if at < remembered_from or self._last_stamp / 1e6 > time.time() + CLOCK_STEP_SECONDS:
            return Lookback(at, None)
        later = takewhile(lambda message: message[0] > at, reversed(self._recent))
        published_later = sum(count for _, topic, count in later if topic_matches(pattern, topic))
        return Lookback(at, self._counts[0, pattern].published - published_later)

    def report(self, key: Pattern, undelivered: int) -> Tally | None:
        """Return the tally for a subscriber that may still get `undelivered` of its events, if it can be reported."""
        count = self._counts.get(key)
        return self._make_tally(key, undelivered) if count and count.is_reportable else None

    def follow(self, key: Pattern, tally: Tally) -> None:
        """Start from the tally with which another node has confirmed a subscription."""
        self._store(key, _Count(tally.epoch, tally.published, tally.at, is_reportable=False))

    def suspend(self, key: Pattern, requests: int = 0) -> None:
        """Report no remote tally until the other node has confirmed `requests` more subscriptions and sent its own."""
        if count := self._counts.get(key):
            count.is_reportable = False
            count.unanswered += requests

    def handle_confirmation(self, key: Pattern) -> None:
        """Note that the other node has confirmed a repeated subscription."""
        if count := self._counts.get(key):
            count.unanswered = max(count.unanswered - 1, 0)

    def update(self, key: Pattern, tally: Tally) -> None:
        """Apply the tally that another node has reported."""
        count = self._counts.get(key)
        if count and count.epoch == tally.epoch:
            count.published, count.at = tally.published, tally.at
            count.is_reportable = not count.unanswered

    def remove(self, key: Pattern) -> None:
        """Drop a tally."""
        if self._counts.pop(key, None):
            self._cache.clear()

    def _store(self, key: Pattern, count: _Count) -> None:
        self._counts[key] = count
        self._cache.clear()
        if len(self._counts) > MAX_TALLIES:
            unused = next((other for other in self._counts if other not in self._subscribed), None)
            if unused:
                del self._counts[unused]

    def _make_tally(self, key: Pattern, undelivered: int) -> Tally:
        count = self._counts[key]
        return Tally(key[1], key[0], count.epoch, max(count.published - undelivered, 0), count.at)
