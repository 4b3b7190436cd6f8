"""Human-readable sizes, rates and durations. Units are UCUM codes, such as `By` for bytes."""

import math
from typing import Any

_SIZE_UNITS = ("KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
_RATE_UNITS = ("kbit/s", "Mbit/s", "Gbit/s", "Tbit/s")

MIN_SCALED_BYTES = 10 * 1024
"""Smaller sizes, such as an MTU, are shown in bytes."""


def format_quantity(value: Any, unit: str | None, kind: str | None = None) -> Any:
    """Format a size, rate or duration; return other values unchanged. `kind` is the attribute's type."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return value
    if unit == "By" and abs(value) >= MIN_SCALED_BYTES:
        return _format_scaled(value, 1024, "B", _SIZE_UNITS)
    if unit == "By":
        return f"{value:g} B"
    if unit == "bit/s":
        return _format_scaled(value, 1000, "bit/s", _RATE_UNITS)
    if kind == "duration":
        return format_duration(value)
    return value


def format_duration(seconds: float) -> str:
    """Return a time in its two largest units: `1h57m`, `3d4h`, `12.5s`."""
    if seconds < 0:
        return f"-{format_duration(-seconds)}"
    if seconds < 60 or not math.isfinite(seconds):
        return f"{seconds:.3g}s"
    parts: list[str] = []
    remaining = round(seconds)
    for size, letter in ((86400, "d"), (3600, "h"), (60, "m"), (1, "s")):
        number, remaining = divmod(remaining, size)
        if number or parts:
            parts.append(f"{number}{letter}")
    return "".join(part for part in parts[:2] if not part.startswith("0"))


def format_latency(seconds: float) -> str:
    """Return a measured time in two or three digits and at most six characters: `4.4 ms`, `111 ms`, `2.5 s`."""
    for unit, size, limit in (("ms", 0.001, 999.5), ("s", 1, 999.5), ("m", 60, 999.5), ("h", 3600, 9999.5)):
        value = max(seconds, 0) / size
        if value < limit:
            return f"{value:.1f} {unit}" if value < 9.95 else f"{value:.0f} {unit}"
    return "long"


def _format_scaled(value: float, step: int, base_unit: str, larger: tuple[str, ...]) -> str:
    if abs(value) < step:
        return f"{value:g} {base_unit}"
    power = 0
    while abs(value) >= step and power < len(larger):
        value /= step
        power += 1
    name = larger[power - 1]
    return f"{value:.3g} {name}" if abs(value) < 999.5 else f"{value:.0f} {name}"
