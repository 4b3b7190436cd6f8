"""The latency histograms are accurate, and arbitrary topics cannot exhaust memory."""

import math

import pytest
from covey.bus.server.routing import latencies
from covey.bus.server.routing.latencies import OTHER, Latencies, percentile
from hypothesis import given
from hypothesis import strategies as st


@pytest.mark.slow
@given(st.lists(st.floats(1e-6, 5000), min_size=1, max_size=50), st.sampled_from([0.5, 0.9, 0.99, 1.0]))
def test_a_percentile_is_known_to_three_percent(times: list[float], part: float) -> None:
    histograms = Latencies()
    for time in times:
        histograms.record_response("t", time, 1, False)
    estimate = percentile(histograms.state()["t"].steps, part)
    exact = sorted(times)[max(math.ceil(part * len(times)) - 1, 0)]
    assert estimate is not None
    assert exact <= estimate * (1 + 1e-9)
    assert estimate <= exact * (1 + 1 / latencies.BUCKETS_PER_DOUBLING) + 2e-6


def test_responses_errors_and_unanswered_requests_are_counted_separately() -> None:
    histograms = Latencies()
    histograms.record_response("t", 0.001, 3, False)
    histograms.record_response("t", 0.001, 1, True)
    histograms.record_unanswered("t", 2)
    histograms.record_unanswered("u", 1)
    state = histograms.state()
    assert (state["t"].errors, state["t"].unanswered) == (1, 2)
    assert sum(count for _, count in state["t"].steps) == 4
    assert percentile(state["u"].steps, 0.5) is None


def test_topics_beyond_the_limit_are_counted_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(latencies, "MAX_TOPICS", 3)
    histograms = Latencies()
    for number in range(10):
        histograms.record_response(f"t{number}", 0.1, 1, False)
    state = histograms.state()
    assert set(state) == {"t0", "t1", "t2", OTHER}
    assert state[OTHER].steps[0][1] == 7


def test_recent_latencies_cover_two_periods() -> None:
    histograms = Latencies()
    histograms.record_response("t", 0.001, 10_000, False)
    histograms.sweep(0.0)
    histograms.record_response("t", 1.0, 20, False)
    assert histograms.state()["t"].recent_steps == histograms.state()["t"].steps
    histograms.sweep(latencies.PERIOD_SECONDS)
    assert percentile(histograms.state()["t"].recent_steps or [], 0.5) == pytest.approx(1.0, rel=0.06)
    histograms.sweep(2 * latencies.PERIOD_SECONDS)
    assert histograms.state()["t"].recent_steps == []
    assert latencies.total_seconds(histograms.state()["t"].steps) == pytest.approx(30.0, rel=0.03)
