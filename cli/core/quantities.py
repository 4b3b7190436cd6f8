"""Human-readable sizes, rates and durations. Units are UCUM codes, such as `By` for bytes."""

from __future__ import annotations

from typing import Any

_BINARY = ("KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
_DECIMAL = ("kbit/s", "Mbit/s", "Gbit/s", "Tbit/s")

EXACT = 10 * 1024
"""Smaller sizes, such as an MTU, are shown in bytes."""


def format_quantity(value: Any, unit: str | None, kind: str | None = None) -> Any:
    """Format a size, rate or duration; return other values unchanged. `kind` is the attribute's type."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return value
    if unit == "By" and abs(value) >= EXACT:
        return _scaled(value, 1024, "B", _BINARY)
    if unit == "By":
        return f"{value:g} B"
    if unit == "bit/s":
        return _scaled(value, 1000, "bit/s", _DECIMAL)
    if kind == "duration":
        return format_duration(value)
    return value


def format_duration(seconds: float) -> str:
    """Return a time in its two largest units: `1h57m`, `3d4h`, `12.5s`."""
    if seconds < 0:
        return f"-{format_duration(-seconds)}"
    if seconds < 60:
        return f"{seconds:.3g}s"
    parts: list[str] = []
    left = round(seconds)
    for size, letter in ((86400, "d"), (3600, "h"), (60, "m"), (1, "s")):
        number, left = divmod(left, size)
        if number or parts:
            parts.append(f"{number}{letter}")
    return "".join(part for part in parts[:2] if not part.startswith("0"))


def _scaled(value: float, step: int, small: str, larger: tuple[str, ...]) -> str:
    if abs(value) < step:
        return f"{value:g} {small}"
    power = 0
    while abs(value) >= step and power < len(larger):
        value /= step
        power += 1
    name = larger[power - 1]
    return f"{value:.3g} {name}" if abs(value) < 999.5 else f"{value:.0f} {name}"
