"""Derives the names, units and labels of metrics from class descriptions."""

import hashlib
import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

from covey.config.fields.unit_conversion import conversion_factor
from covey.controllers.schema.classes import ClassDescription, Field
from covey.controllers.schema.metric_values import is_exported

from .series import Metric

_UNITS = {
    "%": ("ratio", 0.01),
    "Cel": ("celsius", 1.0),
    "K": ("kelvin", 1.0),
}
_PREFIXED_UNITS = {
    "s": ("seconds", 1.0),
    "bit": ("bytes", 0.125),
    "Hz": ("hertz", 1.0),
    "W": ("watts", 1.0),
    "J": ("joules", 1.0),
    "V": ("volts", 1.0),
    "A": ("amperes", 1.0),
    "m": ("meters", 1.0),
    "g": ("grams", 1.0),
}
_PREFIXES = {"n": 1e-9, "u": 1e-6, "m": 1e-3, "": 1.0, "k": 1e3, "M": 1e6, "G": 1e9}
_UNITS |= {
    prefix + unit: (name, factor * scale)
    for unit, (name, factor) in _PREFIXED_UNITS.items()
    for prefix, scale in _PREFIXES.items()
}

_TRAILING_UNIT = re.compile(r"_(bits|[kmgt]i?b|[num]?s|secs?|(milli|micro|nano)seconds|minutes|hours|days|weeks)$")
"""A unit at the end of an attribute's name, which is wrong once the value is converted."""

_RESERVED_SUFFIXES = ("_count", "_sum", "_bucket", "_total")
"""Prometheus takes a metric with one of these for a part of a summary, a histogram or a counter."""

_RESERVED_LABELS = ("job", "instance", "cluster", "le", "quantile", "attribute")
"""Prometheus, the example's scrape configuration or the exporter itself gives these a meaning."""


class Exported(NamedTuple):
    """How a value is exported: as a `metric`, or through the `parts` of a record or a map.

    `path` names it, as in `Target.Port`. `label` holds the states of an enum or the keys of a map.
    """

    field: Field
    path: str
    metric: Metric | None = None
    factor: float = 1.0
    label: str = ""
    parts: tuple[Exported, ...] = ()


class ClassMetrics(NamedTuple):
    """The metrics of a class. `key_labels` has the label of each key attribute."""

    description: ClassDescription
    key_labels: dict[str, str]
    readable: Metric
    unknown: Metric
    attributes: tuple[Exported, ...]


def snake_case(name: str) -> str:
    """Convert `HTTPServer2Load` to `http_server2_load`."""
    words = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name)
    return re.sub(r"_+", "_", words).strip("_").lower()


def base_unit(unit: str) -> tuple[str, float]:
    """Return the name of a UCUM unit's base unit, and the factor to it. An unknown unit has no name."""
    if unit in _UNITS:
        return _UNITS[unit]
    for base, name in (("By", "bytes"), ("s", "seconds")):
        if factor := conversion_factor(unit, base):
            return name, factor
    if unit.endswith("/s"):
        name, factor = base_unit(unit.removesuffix("/s"))
        if name or re.fullmatch(r"1?|\{.*\}", unit.removesuffix("/s")):
            return f"{name}_per_second".lstrip("_"), factor
    return "", 1.0


def derive_metrics(descriptions: Iterable[ClassDescription]) -> list[ClassMetrics]:
    """Return the metrics of a node's classes.

    If two would get the same name, the class and then the attribute that sorts first keeps it.
    """
    taken: set[str] = set()
    return [_ClassNamer(each, taken).derive() for each in sorted(descriptions, key=lambda each: each.name)]


class _ClassNamer:
    """Names the metrics of one class, and adds the names to `taken`."""

    def __init__(self, description: ClassDescription, taken: set[str]) -> None:
        self._description = description
        self._taken = taken

    def derive(self) -> ClassMetrics:
        description = self._description
        labels: dict[str, str] = {}
        for name in description.key:
            labels[name] = _label_name(name, labels.values())
        keys = tuple(labels.values())
        readable = Metric(self._reserve("readable"), f"Whether a {description.name} could be read.", keys)
        text = f"1 for each attribute of a {description.name} that has no value, and therefore no series."
        unknown = Metric(self._reserve("unknown"), text, (*keys, "attribute"))
        attributes = [attribute for attribute in description.attributes if attribute.name not in description.key]
        return ClassMetrics(description, labels, readable, unknown, self._export_fields(attributes, "", keys))

    def _export_fields(self, fields: Iterable[Field], prefix: str, labels: tuple[str, ...]) -> tuple[Exported, ...]:
        ordered = sorted(filter(is_exported, fields), key=lambda field: field.name)
        return tuple(self._export(field, prefix + field.name, field.summary, labels) for field in ordered)

    def _export(self, field: Field, path: str, summary: str, labels: tuple[str, ...]) -> Exported:
        if field.values is not None:
            label = _label_name("entry", labels)
            entry = self._export(field.values, path, summary, (*labels, label))
            return Exported(field, path, label=label, parts=(entry,))
        if field.fields:
            return Exported(field, path, parts=self._export_fields(field.fields, f"{path}.", labels))
        origin = f"{self._description.name}.{path}"
        if field.enum:
            label = _label_name(path.rpartition(".")[2], labels)
            metric = Metric(self._reserve(path), f"{summary} ({origin})".lstrip(), (*labels, label))
            return Exported(field, path, metric, label=label)
        unit, factor = base_unit("s" if field.type in ("duration", "timestamp") else field.unit)
        if field.type == "timestamp" or (field.unit and not unit):
            origin += f", in {field.unit or 'Unix time'}"
        name, text = self._reserve(path, unit, field.counter), f"{summary} ({origin})".lstrip()
        return Exported(field, path, Metric(name, text, labels, "counter" if field.counter else "gauge"), factor)

    def _reserve(self, path: str, unit: str = "", counter: bool = False) -> str:
        """Return an unused metric name. A digest, unlike a number, does not depend on what else is installed."""
        stem = "_".join(map(snake_case, ("covey_resource", self._description.name, *path.split("."))))
        stem = stem.removesuffix("_total") if counter else stem
        suffix = f"_{unit}" if unit else ""
        stem = _TRAILING_UNIT.sub("", stem).removesuffix(suffix) if unit else stem
        suffix += "_value" if (stem + suffix).endswith(_RESERVED_SUFFIXES) else ""
        while stem + suffix in self._taken:
            stem += "_" + hashlib.sha256(f"{self._description.name}.{path}".encode()).hexdigest()[:6]
        self._taken.add(stem + suffix)
        return stem + suffix


def _label_name(name: str, taken: Collection[str]) -> str:
    label = snake_case(name)
    while label in _RESERVED_LABELS or label in taken:
        label = f"resource_{label}"
    return label
