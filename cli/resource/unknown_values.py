"""Format attribute values that could not be read."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ..core.output import format_cell
from ..core.quantities import format_duration

UNKNOWN = "unknown"


def value_text(row: Mapping[str, Any], name: str, shown: Callable[[Any], Any], *, last: bool = False) -> Any:
    """Return an attribute of a row or event for display. With `last`, a null one comes with its last value.

    A null that was read, such as the process id of a stopped service, is not called unknown.
    """
    value = row["attributes"].get(name)
    known = row.get("last_known", {}).get(name)
    if value is not None:
        return shown(value)
    text = UNKNOWN if row.get("unreadable") and (known or name in row["attributes"]) else shown(None)
    if not (known and last):
        return text
    return (
        f"{format_cell(text)} (was {format_cell(shown(known['value']))}, {format_duration(round(known['age_s']))} ago)"
    )
