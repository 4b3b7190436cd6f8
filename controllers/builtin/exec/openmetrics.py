"""Select samples from output in the Prometheus text format or OpenMetrics. Bad syntax raises ValueError."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from .placeholders import filled

_PLAIN_SAMPLE = re.compile(r"([\w:]+)(?:\{.*\})? [-+.0-9eE]+")
"""Recognizes most lines of other metrics, which are skipped: parsing them all would take seconds for a large output."""


def selector(written: str, key: Mapping[str, Any]) -> Sample:
    """Parse `name` or `name{label="value"}` with the placeholders substituted."""
    try:
        found = _sample(filled(written, key, quote=_label_value) + " 0")
        if found.timestamp is None:  # else the selector had a value of its own
            return found
    except ValueError:
        pass
    raise ValueError(f"{written!r} is not a valid metric")


def selected(printed: str, selectors: Mapping[str, Sample]) -> dict[str, float | None]:
    """Return the value of the one series that each selector matches, or None if it matches none."""
    series: dict[str, dict[frozenset[tuple[str, str]], float]] = {one.name: {} for one in selectors.values()}
    for number, line in enumerate(map(str.strip, printed.split("\n")), 1):
        plain = _PLAIN_SAMPLE.fullmatch(line)
        # Without the comments, the parser keeps every name as printed. Given a TYPE, it renames counters.
        if not line or line.startswith("#") or (plain and plain[1] not in series):
            continue
        try:
            sample = _sample(line)
        except ValueError:
            raise ValueError(f"line {number} is not a valid metric") from None
        if sample.name in series:  # OpenMetrics allows several points of a series, the latest last
            series[sample.name][_labels(sample)] = sample.value
    return {name: _only(series[one.name], one) for name, one in selectors.items()}


def _only(series: Mapping[frozenset[tuple[str, str]], float], wanted: Sample) -> float | None:
    absent = {name for name, value in wanted.labels.items() if not value}
    present = _labels(wanted)
    found = [value for labels, value in series.items() if present <= labels and absent.isdisjoint(dict(labels))]
    if len(found) > 1:
        raise ValueError(f"{len(found)} samples of {wanted.name} match: specify more labels")
    return found[0] if found else None


def _labels(sample: Sample) -> frozenset[tuple[str, str]]:
    """A label with an empty value is the same as no label."""
    return frozenset(pair for pair in sample.labels.items() if pair[1])


def _sample(line: str) -> Sample:
    try:
        (family,) = text_string_to_metric_families(line)
        return family.samples[0]
    except (IndexError, OverflowError) as error:
        raise ValueError from error


def _label_value(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
