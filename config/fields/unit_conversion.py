"""Conversion of time and size units, including the UCUM spellings `By` and `min`.

`m` means minutes in user input, but metres as the unit of an attribute.
"""

from .quantity_text import parse_bytes, parse_seconds

SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
BYTES = {
    "B": 1,
    "kB": 1000,
    "MB": 1000**2,
    "GB": 1000**3,
    "KiB": 1024,
    "MiB": 1024**2,
    "GiB": 1024**3,
}

_TIMES = {"us": 1e-6, **SECONDS}
_SIZES = {**BYTES, "TB": 1000**4, "TiB": 1024**4}
_FAMILY = {unit: ("time", factor) for unit, factor in {**_TIMES, "min": 60.0}.items()}
_FAMILY |= {unit: ("size", float(factor)) for unit, factor in _SIZES.items()}
_FAMILY |= {unit.replace("B", "By"): ("size", float(factor)) for unit, factor in _SIZES.items()}
_FAMILY |= {unit[:-1]: ("size", float(factor)) for unit, factor in _SIZES.items() if "i" in unit}


def conversion_factor(unit: str, other: str) -> float | None:
    """Return the conversion factor from `unit` to `other`, or None if they are incompatible."""
    if unit == other:
        return 1
    family, size = _FAMILY.get(unit, ("", 1.0))
    other_family, other_size = _FAMILY.get(other, ("", 1.0))
    if not family or family != other_family or other == "m":
        return None
    ratio = size / other_size
    return round(ratio) if abs(ratio - round(ratio)) < 1e-9 * ratio else ratio


def written_factor(word: str, unit: str) -> float | None:
    """Like `conversion_factor`, for a unit that a user wrote after a number, in any spelling of `quantity_text`.

    Only `unit` tells whether `W` is weeks or watts, so this does not suit the units of two attributes.
    """
    if (factor := conversion_factor(word, unit)) is not None:
        return factor
    for base, amount in (("s", parse_seconds(f"1{word}")), ("B", parse_bytes(f"1{word}"))):
        if amount is not None and (factor := conversion_factor(base, unit)) is not None:
            return float(amount) * factor
    return None


def accepted_units(unit: str) -> tuple[str, ...]:
    """Return the input units accepted for a value measured in `unit`."""
    family = _FAMILY.get(unit, ("",))[0] if unit != "m" else ""
    if family:
        return tuple(_TIMES if family == "time" else _SIZES)
    return (unit,) if unit else ()
