"""The format of times in results, logs and stored records. Pure: no I/O."""

from datetime import UTC, datetime


def format_time(at: datetime | float, timespec: str = "milliseconds") -> str:
    """Format a UTC time or a Unix time as RFC 3339."""
    moment = at if isinstance(at, datetime) else datetime.fromtimestamp(at, UTC)
    return moment.isoformat(timespec=timespec).replace("+00:00", "Z")
