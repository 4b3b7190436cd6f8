"""Request latency by topic, measured at the broker.

The histogram is log-linear, like HdrHistogram: 16 buckets (steps) per doubling from one microsecond, accurate to 3%.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

BUCKETS_PER_DOUBLING = 16
"""Buckets per doubling."""

MAX_TOPICS = 1000
"""Maximum number of histograms. Further topics are counted under `OTHER`."""

OTHER = "(other)"
_BITS = BUCKETS_PER_DOUBLING.bit_length()


class Histogram:
    """The histogram of one topic, with its counts of errors and unanswered requests."""

    __slots__ = ("buckets", "errors", "unanswered")

    def __init__(self) -> None:
        self.buckets: dict[int, int] = {}
        self.errors = 0
        self.unanswered = 0


class Latencies:
    """Latency histograms by topic."""

    def __init__(self) -> None:
        self._topics: dict[str, Histogram] = {}

    def record_response(self, topic: str, seconds: float, count: int, error: bool) -> None:
        """Record `count` responses with the same latency."""
        histogram = self._topics.get(topic) or self._add_topic(topic)
        bucket = int(seconds * 1e6)
        if bucket >= 2 * BUCKETS_PER_DOUBLING:
            shift = bucket.bit_length() - _BITS
            bucket = shift * BUCKETS_PER_DOUBLING + (bucket >> shift)
        buckets = histogram.buckets
        buckets[bucket] = buckets.get(bucket, 0) + count
        if error:
            histogram.errors += count

    def record_unanswered(self, topic: str, count: int) -> None:
        """Count requests that got no response."""
        (self._topics.get(topic) or self._add_topic(topic)).unanswered += count

    def state(self) -> dict[str, dict[str, Any]]:
        """Return `{errors, unanswered, steps}` by topic. The steps are (bucket, count) pairs."""
        return {
            name: {
                "errors": histogram.errors,
                "unanswered": histogram.unanswered,
                "steps": sorted(histogram.buckets.items()),
            }
            for name, histogram in sorted(self._topics.items())
        }

    def _add_topic(self, topic: str) -> Histogram:
        if len(self._topics) >= MAX_TOPICS:
            topic = OTHER
        return self._topics.setdefault(topic, Histogram())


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
