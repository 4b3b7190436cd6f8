"""Format attribute values that could not be read."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ...config.display_units import format_duration
from ..core.output import format_cell

UNKNOWN = "unknown"


def value_text(row: Mapping[str, Any], name: str, formatter: Callable[[Any], Any], *, last: bool = False) -> Any:
    """Return an attribute of a row or event for display. With `last`, a null one comes with its last value.

    A null that was read, such as the process id of a stopped service, is not called unknown.
    """
    value = row["attributes"].get(name)
    last_known = row.get("last_known", {}).get(name)
    if value is not None:
        return formatter(value)
    text = UNKNOWN if row.get("unreadable") and (last_known or name in row["attributes"]) else formatter(None)
    if not (last_known and last):
        return text
    value, age = formatter(last_known["value"]), format_duration(round(last_known["age_s"]))
    return f"{format_cell(text)} (was {format_cell(value)}, {age} ago)"
