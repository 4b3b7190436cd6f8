"""The fixtures of `make long-test SUITE=ha`, and a table of the rounds that it has run."""

from collections import defaultdict
from collections.abc import Iterator
from statistics import median
from typing import Any

import pytest
from support.ha.cache import ClusterCache
from support.ha.cases import Cases
from support.ha.hosts import unavailable


@pytest.fixture(scope="session")
def clusters() -> Iterator[ClusterCache]:
    if reason := unavailable():
        pytest.fail(reason)
    cache = ClusterCache()
    yield cache
    cache.discard()


@pytest.fixture
def case(clusters: ClusterCache, request: pytest.FixtureRequest) -> Cases:
    return Cases(clusters, request.node.name)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    rounds: dict[tuple[str, str], list[dict[str, Any]]] = defaultdict(list)
    for report in [*terminalreporter.stats.get("passed", []), *terminalreporter.stats.get("failed", [])]:
        if "round" in (properties := dict(report.user_properties)):
            series, _, fault = properties["round"].split("-")
            rounds[series, fault].append(properties)
    if not rounds:
        return
    terminalreporter.section("faults, and the client's outage in seconds")
    terminalreporter.line(f"{'series':12}{'fault':34}{'rounds':>7}{'failed':>7}{'median':>8}{'longest':>8}")
    for (series, fault), results in sorted(rounds.items()):
        outages = [result["outage"] for result in results if "outage" in result]
        figures = f"{median(outages):8.1f}{max(outages):8.1f}" if outages else ""
        terminalreporter.line(f"{series:12}{fault:34}{len(results):7}{len(results) - len(outages):7}{figures}")
    sample_gap = max(result.get("sample_gap", 0) for results in rounds.values() for result in results)
    terminalreporter.line(f"The longest time between two samples of the owners was {sample_gap:.2f} s.")
