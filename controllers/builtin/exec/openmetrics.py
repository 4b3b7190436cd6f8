"""Select samples from output in the Prometheus text format or OpenMetrics. Bad syntax raises ValueError."""

import re
from collections.abc import Mapping
from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from .placeholders import substitute

_PLAIN_SAMPLE = re.compile(r"([\w:]+)(?:\{.*\})? [-+.0-9eE]+")
"""Recognizes most lines of other metrics, which are skipped: parsing them all would take seconds for a large output."""


def parse_selector(text: str, key: Mapping[str, Any]) -> Sample:
    """Parse `name` or `name{label="value"}` with the placeholders substituted."""
    try:
        sample = _parse_sample(substitute(text, key, quote=_escape_label_value) + " 0")
        if sample.timestamp is None:  # Otherwise the selector had a value, and the appended 0 became a timestamp.
            return sample
    except ValueError:
        pass
    raise ValueError(f"{text!r} is not a valid metric")


def select_values(output: str, selectors: Mapping[str, Sample]) -> dict[str, float | None]:
    """Return the value of the one series that each selector matches, or None if it matches none."""
    series: dict[str, dict[frozenset[tuple[str, str]], float]] = {selector.name: {} for selector in selectors.values()}
    for number, line in enumerate(map(str.strip, output.split("\n")), 1):
        plain = _PLAIN_SAMPLE.fullmatch(line)
        # Without the comments, the parser keeps every name as printed. Given a TYPE, it renames counters.
        if not line or line.startswith("#") or (plain and plain[1] not in series):
            continue
        try:
            sample = _parse_sample(line)
        except ValueError:
            raise ValueError(f"line {number} is not a valid metric") from None
        if sample.name in series:  # OpenMetrics allows several points of a series, with the latest last.
            series[sample.name][_nonempty_labels(sample)] = sample.value
    return {name: _find_single_value(series[selector.name], selector) for name, selector in selectors.items()}


def _find_single_value(series: Mapping[frozenset[tuple[str, str]], float], selector: Sample) -> float | None:
    absent = {name for name, value in selector.labels.items() if not value}
    present = _nonempty_labels(selector)
    values = [value for labels, value in series.items() if present <= labels and absent.isdisjoint(dict(labels))]
    if len(values) > 1:
        raise ValueError(f"{len(values)} samples of {selector.name} match: specify more labels")
    return values[0] if values else None


def _nonempty_labels(sample: Sample) -> frozenset[tuple[str, str]]:
    """A label with an empty value is the same as no label."""
    return frozenset(pair for pair in sample.labels.items() if pair[1])


def _parse_sample(line: str) -> Sample:
    try:
        (family,) = text_string_to_metric_families(line)
        return family.samples[0]
    except (IndexError, OverflowError) as error:
        raise ValueError from error


def _escape_label_value(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
