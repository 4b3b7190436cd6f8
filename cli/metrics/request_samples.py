"""The series of a broker's requests."""

import math

from covey.bus.server.routing.latencies import bucket_upper_bound, total_seconds
from covey.cli.tap.latency import latency_rows
from covey.cli.tap.sources.brokers import Histograms

from .series import Samples

BOUNDS_SECONDS = (0.001, 0.0025, 0.01, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, math.inf)
"""The upper bounds of the exported buckets. Each costs a series for each method."""


def add_requests(samples: Samples, histograms: Histograms) -> None:
    """Add the counters, the summary and the histogram of each method."""
    for row in latency_rows([histograms]):
        topic = row["topic"]
        samples.add("covey_requests", row["count"], topic)
        samples.add("covey_request_errors", row["errors"], topic)
        samples.add("covey_requests_unanswered", row["unanswered"], topic)
        for field, quantile in (("p50_ms", "0.5"), ("p99_ms", "0.99")):
            samples.add("covey_request_seconds", row[field] and row[field] / 1000, topic, quantile)
        samples.add_count("covey_request_seconds", row["count"], topic)
        steps = histograms[topic].steps
        samples.add_histogram("covey_request_duration_seconds", _count_by_bound(steps), total_seconds(steps), topic)


def _count_by_bound(steps: list[tuple[int, int]]) -> dict[float, int]:
    """Convert a broker's histogram, as pairs of bucket and count, to cumulative counts for `BOUNDS_SECONDS`.

    The broker's buckets are finer. One that straddles a bound counts only towards the larger bounds.
    """
    counts = [(bucket_upper_bound(bucket), count) for bucket, count in steps]
    return {bound: sum(count for seconds, count in counts if seconds <= bound) for bound in BOUNDS_SECONDS}
