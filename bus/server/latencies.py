"""Request latency by topic, measured at the broker.

The histogram is log-linear, like HdrHistogram: 16 buckets (steps) per doubling from one microsecond, accurate to 3%.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

from ..transport.priorities import without_user_label
from .interface import LatencyHistogram, Side

if TYPE_CHECKING:
    from ..peers.endpoints import Route

BUCKETS_PER_DOUBLING = 16
"""Buckets per doubling."""

MAX_TOPICS = 1000
"""Maximum number of topics. Further ones are counted under `OTHER`."""

OTHER = "(other)"
_BITS = BUCKETS_PER_DOUBLING.bit_length()

_ROUTES: dict[Side, tuple[Route, ...]] = {
    "both": ("local", "inbound", "outbound"),
    "caller": ("local", "outbound"),
    "provider": ("local", "inbound"),
}


class Histogram:
    """The histogram of one topic, with its counts of errors and unanswered requests."""

    __slots__ = ("buckets", "errors", "unanswered")

    def __init__(self) -> None:
        self.buckets: dict[int, int] = {}
        self.errors = 0
        self.unanswered = 0


class Latencies:
    """Latency histograms by route and topic."""

    def __init__(self) -> None:
        self._routes: dict[Route, dict[str, Histogram]] = {route: {} for route in _ROUTES["both"]}
        self._topics: set[str] = set()

    def record_response(self, topic: str, seconds: float, count: int, error: bool, route: Route = "local") -> None:
        """Record `count` responses with the same latency."""
        histogram = self._routes[route].get(topic) or self._add_topic(route, topic)
        bucket = int(seconds * 1e6)
        # Small values get one bucket per microsecond. Larger ones keep only their leading `_BITS` bits, and each bit
        # that is dropped moves them up by one doubling's worth of buckets.
        if bucket >= 2 * BUCKETS_PER_DOUBLING:
            shift = bucket.bit_length() - _BITS
            bucket = shift * BUCKETS_PER_DOUBLING + (bucket >> shift)
        buckets = histogram.buckets
        buckets[bucket] = buckets.get(bucket, 0) + count
        if error:
            histogram.errors += count

    def record_unanswered(self, topic: str, count: int, route: Route = "local") -> None:
        """Count requests that got no response."""
        (self._routes[route].get(topic) or self._add_topic(route, topic)).unanswered += count

    def state(self, side: Side = "both") -> dict[str, LatencyHistogram]:
        """Return the histograms by topic."""
        state = {}
        for topic in sorted(self._topics):
            if parts := [self._routes[route][topic] for route in _ROUTES[side] if topic in self._routes[route]]:
                buckets: Counter[int] = Counter()
                for part in parts:
                    buckets.update(part.buckets)
                state[topic] = LatencyHistogram(
                    errors=sum(part.errors for part in parts),
                    unanswered=sum(part.unanswered for part in parts),
                    steps=sorted(buckets.items()),
                )
        return state

    def _add_topic(self, route: Route, topic: str) -> Histogram:
        topic = without_user_label(topic)
        if topic not in self._topics and len(self._topics) >= MAX_TOPICS:
            topic = OTHER
        self._topics.add(topic)
        return self._routes[route].setdefault(topic, Histogram())


def bucket_upper_bound(bucket: int) -> float:
    """Return the upper bound of a bucket in seconds."""
    shift = max(bucket // BUCKETS_PER_DOUBLING - 1, 0)
    return ((bucket - shift * BUCKETS_PER_DOUBLING + 1) << shift) / 1e6


def percentile(buckets: Iterable[tuple[int, int]], quantile: float) -> float | None:
    """Return the latency in seconds at quantile `quantile`, or None for an empty histogram."""
    ordered = sorted(buckets)
    remaining = quantile * sum(count for _, count in ordered)
    for bucket, count in ordered:
        remaining -= count
        if remaining <= 0 and count:
            return bucket_upper_bound(bucket)
    return None
