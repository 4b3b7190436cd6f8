"""A pytest plugin for Celery's own tests. It selects a shard of them, and records their outcomes."""

import json
import os
from pathlib import Path

import pytest

outcomes: dict[str, str] = {}


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    shard, shards = map(int, os.environ["SHARD"].split("/"))
    items[:] = items[shard::shards]
    for item in items:
        outcomes[item.nodeid] = "not run"


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """A test has a report for its setup, for each subtest, for itself and for its teardown. Any failure counts."""
    if outcomes[report.nodeid] != "failed" and (report.when == "call" or not report.passed):
        outcomes[report.nodeid] = report.outcome


def pytest_sessionfinish() -> None:
    Path(os.environ["OUTCOMES"]).write_text(json.dumps(outcomes))
