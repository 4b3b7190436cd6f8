"""Checks of the output of `covey metrics` by Prometheus's own tools."""

import shutil
import subprocess
import urllib.error
import urllib.request
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families


def parse_samples(text: str) -> dict[Any, float]:
    """Return the sample values, keyed by metric name and sorted label values. Fails if a series is repeated."""
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    assert len({(sample.name, frozenset(sample.labels.items())) for sample in samples}) == len(samples), text
    return {(sample.name, *sorted(sample.labels.values())): sample.value for sample in samples}


def assert_promtool_accepts(text: str) -> None:
    """Lint an exposition. Call this last, because it skips the test without promtool."""
    if not shutil.which("promtool"):
        pytest.skip("needs promtool")
    result = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr


def http_status(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code
