"""A pytest plugin for Celery's own tests. It selects a shard of them, limits their time, and records their outcomes."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

TIMEOUT_SECONDS = 150
"""Longer than the waits of Celery's tests, so that those fail with their own messages."""

outcomes: dict[str, str] = {}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    shard, shards = map(int, os.environ["SHARD"].split("/"))
    items[:] = items[shard::shards]
    for item in items:
        item.add_marker(pytest.mark.timeout(TIMEOUT_SECONDS), append=False)
        outcomes[item.nodeid] = "not run"


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """A test has a report for its setup, for each subtest, for itself and for its teardown. Any failure counts."""
    if outcomes[report.nodeid] != "failed" and (report.when == "call" or not report.passed):
        outcomes[report.nodeid] = report.outcome


def pytest_sessionfinish() -> None:
    Path(os.environ["OUTCOMES"]).write_text(json.dumps(outcomes))
