"""Converts a node's resources to samples, up to a limit on their number."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any

from covey.controllers.schema.key_notation import value_text
from covey.controllers.schema.queries import Row

from .naming import ClassMetrics, Exported
from .series import Metric, Samples, format_label

Sample = tuple[Metric, str, float]


def add_resources(samples: Samples, classes: Iterable[tuple[ClassMetrics, Sequence[Row]]], max_series: int) -> None:
    """Add whole resources while they fit. Small classes come first, so that a large one does not displace them."""
    remaining = max_series
    for metrics, rows in sorted(classes, key=lambda pair: len(pair[1])):
        exported = 0
        for row in rows:
            found = _resource_samples(metrics, row)
            if len(found) > remaining:
                break
            remaining -= len(found)
            exported += 1
            for sample in found:
                samples.add_formatted(*sample)
        name = metrics.description.name
        ages = [row.age_s for row in rows if not row.unreadable and row.age_s is not None]
        samples.add("covey_class_resources", len(rows), name)
        samples.add("covey_class_resources_unreadable", sum(bool(row.unreadable) for row in rows), name)
        samples.add("covey_class_resources_omitted", len(rows) - exported, name)
        samples.add("covey_class_oldest_value_age_seconds", max(ages, default=None), name)


def _resource_samples(metrics: ClassMetrics, row: Row) -> list[Sample]:
    labels = ",".join(format_label(label, value_text(row.key[name])) for name, label in metrics.key_labels.items())
    found: list[Sample] = [(metrics.readable, labels, not row.unreadable)]
    unknown: list[str] = []
    for attribute in metrics.attributes:
        _add_value(attribute, row.attributes.get(attribute.path), labels, found, unknown)
    return found + [(metrics.unknown, f'{labels},attribute="{path}"', 1) for path in dict.fromkeys(unknown)]


def _add_value(exported: Exported, value: Any, labels: str, found: list[Sample], unknown: list[str]) -> None:
    """Add a value's samples to `found`, or its path to `unknown`.

    A value of another type is unknown too: it is from before an upgrade of the controller.
    """
    field, metric = exported.field, exported.metric
    if metric is None and isinstance(value, Mapping):
        if field.values is None:
            for part in exported.parts:
                _add_value(part, value.get(part.field.name), labels, found, unknown)
        else:
            for key, entry in value.items():
                _add_value(exported.parts[0], entry, f"{labels},{format_label(exported.label, key)}", found, unknown)
    elif metric is not None and field.enum and value is not None:
        current = value if isinstance(value, list) else [value]
        for state in field.enum:
            found.append((metric, f"{labels},{format_label(exported.label, str(state))}", state in current))
    elif metric is not None and (number := _to_number(exported, value)) is not None:
        found.append((metric, labels, number))
    else:
        unknown.append(exported.path)


def _to_number(exported: Exported, value: Any) -> float | None:
    if exported.field.type == "timestamp":
        try:
            return datetime.fromisoformat(value).timestamp()
        except TypeError, ValueError:
            return None
    if not isinstance(value, (int, float)):
        return None
    # Dividing gives 0.57 for 57 %, and multiplying gives 0.5700000000000001.
    return value / round(1 / exported.factor) if exported.factor < 1 else value * exported.factor
