"""Request latency by topic, measured at the broker.

The histogram is log-linear, like HdrHistogram: 16 buckets (steps) per doubling from one microsecond, accurate to 3%.

Histograms are cumulative. To report recent latencies, time is divided into periods. A histogram's *baseline* is a copy
of its buckets from before its first use in a period.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

from covey.bus.routine import WAITING
from covey.bus.server.interface import LatencyHistogram, Side
from covey.bus.streams import PROVIDER_PREFIX, START_SUFFIX, is_stream
from covey.bus.transport.counted_names import CountedNames
from covey.bus.transport.priorities import without_user_label
from msgspec import UNSET

if TYPE_CHECKING:
    from covey.bus.peers.endpoints import Route

BUCKETS_PER_DOUBLING = 16
"""Buckets per doubling."""

MAX_TOPICS = 1000
"""Maximum number of topics. While all are in use, further ones are counted under `OTHER`."""

PERIOD_SECONDS = 10.0
"""The responses of the current period and of the one before it are *recent*."""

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
    """Latency histograms by topic and route. `is_provided` tells whether a local client serves a topic.

    A response only counts in a cached histogram. All other work is done on a cache miss, so the cache is cleared
    whenever the next use of each topic has to be noticed.
    """

    def __init__(self, is_provided: Callable[[str], bool] = lambda topic: True) -> None:
        self._topics: dict[str, dict[Route, Histogram]] = {}
        self._cache: dict[Route, dict[str, Histogram]] = {route: {} for route in _ROUTES["both"]}
        self._names = CountedNames(MAX_TOPICS, is_provided, self._forget)
        self._period_ends_at = 0.0
        self._baselines: deque[dict[Histogram, dict[int, int]]] = deque([{}], maxlen=2)
        """For the previous and the current period, the buckets of each histogram before its first use in it."""

    def record_response(self, topic: str, seconds: float, count: int, error: bool, route: Route = "local") -> None:
        """Record `count` responses with the same latency. The end of a stream counts only if it is an error."""
        histogram = self._cache[route].get(topic)
        if histogram is None:
            histogram = self._ensure_cached_histogram(route, topic)
            if is_stream(topic):  # Its latency is that of its start, which was recorded under the method's topic.
                histogram.errors += count if error else 0
                return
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
        (self._cache[route].get(topic) or self._ensure_cached_histogram(route, topic)).unanswered += count

    def sweep(self, now: float) -> None:
        """Forget unused topics, and begin a new period if one is due."""
        self._names.sweep(now)
        if now >= self._period_ends_at:
            self._period_ends_at = now + PERIOD_SECONDS
            self._baselines.append({})
            self._clear_cache()

    def state(
        self, side: Side = "both", routine: Mapping[str, int] | None = None, classes: Mapping[str, str] | None = None
    ) -> dict[str, LatencyHistogram]:
        """Return the histograms by topic, with these counts of `routine` responses and these traffic `classes`."""
        state = {}
        for topic, by_route in sorted(self._topics.items()):
            if parts := [by_route[route] for route in _ROUTES[side] if route in by_route]:
                state[topic] = LatencyHistogram(
                    errors=sum(part.errors for part in parts),
                    unanswered=sum(part.unanswered for part in parts),
                    steps=_sum_buckets(part.buckets for part in parts),
                    recent_steps=_sum_buckets(map(self._recent_buckets, parts)),
                    routine=UNSET if routine is None else routine.get(topic, 0),
                    long_poll=UNSET if classes is None else classes.get(topic) == WAITING,
                )
        return state

    def _recent_buckets(self, histogram: Histogram) -> dict[int, int]:
        """Return the counts that a histogram has gained in the previous and the current period, by bucket."""
        for baselines in self._baselines:  # The previous period comes first, so the older baseline is used.
            if histogram in baselines:
                return Counter(histogram.buckets) - Counter(baselines[histogram])
        return {}

    def _ensure_cached_histogram(self, route: Route, topic: str) -> Histogram:
        """Return and cache a topic's histogram. If there are too many topics, return the shared histogram `OTHER`."""
        if topic.startswith(PROVIDER_PREFIX):
            return Histogram()  # The wait for a stream's items is not a latency.
        topic = topic.removesuffix(START_SUFFIX)  # So the end of a stream is always a cache miss.
        name = without_user_label(topic)
        if not self._names.admit(name):
            return self._ensure_histogram(route, OTHER)
        histogram = self._ensure_histogram(route, name)
        self._cache[route][topic] = histogram
        return histogram

    def _ensure_histogram(self, route: Route, topic: str) -> Histogram:
        """Return a topic's histogram, creating it if necessary. Save its baseline at its first use in this period."""
        if topic not in self._topics:
            self._topics[topic] = {}
            # New topics make `_names` evict the least recently used ones, but it learns of a use only on a cache miss.
            # Clear the cache, so that the busy topics report a use again and are not evicted first.
            self._clear_cache()
        histogram = self._topics[topic].setdefault(route, Histogram())
        current_baselines = self._baselines[-1]
        if histogram not in current_baselines:
            current_baselines[histogram] = dict(histogram.buckets)
        return histogram

    def _forget(self, topic: str) -> None:
        for histogram in self._topics.pop(topic).values():
            for baselines in self._baselines:
                baselines.pop(histogram, None)
        self._clear_cache()

    def _clear_cache(self) -> None:
        for histograms in self._cache.values():
            histograms.clear()


def _sum_buckets(parts: Iterable[dict[int, int]]) -> list[tuple[int, int]]:
    buckets: Counter[int] = Counter()
    for part in parts:
        buckets.update(part)
    return sorted(buckets.items())


def bucket_upper_bound(bucket: int) -> float:
    """Return the upper bound of a bucket in seconds."""
    shift = max(bucket // BUCKETS_PER_DOUBLING - 1, 0)
    return ((bucket - shift * BUCKETS_PER_DOUBLING + 1) << shift) / 1e6


def total_seconds(buckets: Iterable[tuple[int, int]]) -> float:
    """Estimate the sum of all latencies from the middle of each bucket."""
    return sum(count * (bucket_upper_bound(bucket - 1) + bucket_upper_bound(bucket)) / 2 for bucket, count in buckets)


def percentile(buckets: Iterable[tuple[int, int]], quantile: float) -> float | None:
    """Return the latency in seconds at quantile `quantile`, or None for an empty histogram."""
    ordered = sorted(buckets)
    remaining = quantile * sum(count for _, count in ordered)
    for bucket, count in ordered:
        remaining -= count
        if remaining <= 0 and count:
            return bucket_upper_bound(bucket)
    return None
