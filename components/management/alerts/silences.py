"""Registry data for silences, and the alerts that they cover. Pure: no I/O."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgspec
from covey.components.interfaces.conditions import Silence
from covey.components.resources.model.health_classes import CLUSTER_REGISTRY, FAILOVER_SERVICE, FINDING

from .definitions import Record


def seconds_left(silence: Silence, at: str) -> float:
    """Return for how long a silence lasts after a time."""
    return (datetime.fromisoformat(silence.until) - datetime.fromisoformat(at)).total_seconds()


def decode_silences(values: Iterable[Any]) -> list[Silence]:
    """Decode registry values. A silence that this release does not understand holds nothing back."""
    silences = []
    for value in values:
        with suppress(msgspec.ValidationError):
            silences.append(msgspec.convert(value, Silence))
    return silences


def active_silences(values: Iterable[Any], at: str) -> list[Silence]:
    """Return the stored silences that have not expired at a time, the first to end first."""
    return sorted((each for each in decode_silences(values) if seconds_left(each, at) > 0), key=lambda each: each.until)


def is_silenced(silences: Iterable[Silence], record: Record, values: Mapping[str, Any]) -> bool:
    """Return whether any of the silences covers an alert. `values` are those of its last transition."""
    return any(
        silence.condition in (None, record.condition)
        and silence.resource in (None, *map(str, record.key.values()))
        and silence.node in (None, _node_at_fault(record, values))
        for silence in silences
    )


def _node_at_fault(record: Record, values: Mapping[str, Any]) -> int | None:
    """Return the node whose maintenance would explain an alert. A failover service should run elsewhere meanwhile."""
    if record.cls == CLUSTER_REGISTRY:
        return record.node if values.get("FailedServers") == 1 else None
    if record.cls == FINDING:
        return record.node if values.get("Node") else None
    return None if record.cls == FAILOVER_SERVICE else record.node
