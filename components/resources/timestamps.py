"""The RFC 3339 timestamps in rows, alert records and the list of actions."""

from __future__ import annotations

from datetime import datetime

from ...bus import wall_clock


def format_timestamp(at: datetime) -> str:
    """Format a UTC time with millisecond precision."""
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def current_timestamp() -> str:
    """Return the current time, formatted."""
    return format_timestamp(wall_clock.now())
