"""Request latency by topic, measured at the broker.

The histogram is log-linear, like HdrHistogram: 16 buckets (steps) per doubling from one microsecond, accurate to 3%.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

STEPS = 16
"""Buckets per doubling."""

MOST_TOPICS = 1000
"""Maximum number of histograms. Further topics are counted under `OTHER`."""

OTHER = "(other)"
_BITS = STEPS.bit_length()


class Topic:
    """The histogram of one topic, with its counts of errors and unanswered requests."""

    __slots__ = ("errors", "steps", "unanswered")

    def __init__(self) -> None:
        self.steps: dict[int, int] = {}
        self.errors = 0
        self.unanswered = 0


class Latencies:
    """Latency histograms by topic."""

    def __init__(self) -> None:
        self._topics: dict[str, Topic] = {}

    def record_response(self, topic: str, seconds: float, count: int, error: bool) -> None:
        """Record `count` responses with the same latency."""
        found = self._topics.get(topic) or self._new(topic)
        step = int(seconds * 1e6)
        if step >= 2 * STEPS:
            shift = step.bit_length() - _BITS
            step = shift * STEPS + (step >> shift)
        steps = found.steps
        steps[step] = steps.get(step, 0) + count
        if error:
            found.errors += count

    def record_unanswered(self, topic: str, count: int) -> None:
        """Count requests that got no response."""
        (self._topics.get(topic) or self._new(topic)).unanswered += count

    def state(self) -> dict[str, dict[str, Any]]:
        """Return `{errors, unanswered, steps}` by topic. `steps` holds (bucket, count) pairs."""
        return {
            name: {"errors": one.errors, "unanswered": one.unanswered, "steps": sorted(one.steps.items())}
            for name, one in sorted(self._topics.items())
        }

    def _new(self, topic: str) -> Topic:
        if len(self._topics) >= MOST_TOPICS:
            topic = OTHER
        return self._topics.setdefault(topic, Topic())


def longest(step: int) -> float:
    """Return the upper bound of a bucket in seconds."""
    shift = max(step // STEPS - 1, 0)
    return ((step - shift * STEPS + 1) << shift) / 1e6


def percentile(steps: Iterable[tuple[int, int]], part: float) -> float | None:
    """Return the latency in seconds at quantile `part`, or None for an empty histogram."""
    found = sorted(steps)
    wanted = part * sum(count for _, count in found)
    for step, count in found:
        wanted -= count
        if wanted <= 0 and count:
            return longest(step)
    return None
