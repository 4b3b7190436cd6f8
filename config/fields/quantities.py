"""pydantic types for durations and sizes, such as `250ms` and `10MiB`.

`quantity_text` defines the accepted spellings.
"""

import re
from collections.abc import Callable, Iterable
from typing import Annotated, Any

from covey.config.loading.error_messages import validation_error
from covey.config.loading.findings import quoted
from covey.config.loading.fixes import Repair
from pydantic import AfterValidator, BeforeValidator, PlainSerializer, SerializationInfo, WithJsonSchema

from .quantity_text import MAX_QUANTITY_LENGTH, NUMBER, SIZE_UNITS, TIME_UNITS, parse_bytes, parse_seconds
from .unit_conversion import BYTES, SECONDS


def validate_duration(value: Any) -> float:
    """Parse a duration into seconds. Raises a pydantic error with a hint."""
    text = _require_unit(value, "a duration", "duration", "s or {}m", "ms s m h d")
    seconds = parse_seconds(text)
    if seconds is None:
        hint, repair = _duration_hint(text)
        raise validation_error("bad_duration", f"{quoted(text)} is not a duration", hint, repair=repair)
    return seconds


def validate_size(value: Any) -> int:
    """Parse a size into bytes. Raises a pydantic error with a hint."""
    text = _require_unit(value, "a size", "size", "KiB or {}MiB", " ".join(BYTES))
    size = parse_bytes(text)
    if size is None:
        hint, repair = _size_hint(text)
        raise validation_error("bad_size", f"{quoted(text)} is not a size", hint, repair=repair)
    if size != int(size):
        raise validation_error("bad_size", f"{quoted(text)} is not a whole number of bytes", "write a smaller unit")
    return int(size)


def format_seconds(value: float) -> str:
    """Format a duration in the largest unit that divides it evenly."""
    for unit in ("d", "h", "m", "s", "ms"):
        number = value / SECONDS[unit]
        if number >= 1 and abs(number - round(number)) < 1e-9:
            return f"{round(number)}{unit}"
    return f"{value:g}s"


def format_bytes(value: int) -> str:
    """Format a size in the largest binary unit that divides it evenly."""
    for unit in ("GiB", "MiB", "KiB"):
        if value and value % BYTES[unit] == 0:
            return f"{value // BYTES[unit]}{unit}"
    return f"{value}B"


def _require_unit(value: Any, noun: str, kind: str, units: str, all_units: str) -> str:
    if isinstance(value, str) and not re.fullmatch(NUMBER, value):
        return value
    if isinstance(value, (int, float, str)) and not isinstance(value, bool):
        number = f"{value:g}" if isinstance(value, float) else str(value)
        hint, repair = f"units: {all_units}", None
        if len(number) <= MAX_QUANTITY_LENGTH and re.fullmatch(NUMBER, number):
            hint = f"write {number}{units.format(number)}  ({hint})"
            repair = Repair(number + units.partition(" ")[0])
        raise validation_error("needs_unit", f"{noun} needs a unit", hint, repair=repair)
    example = "3s" if kind == "duration" else "10MiB"
    raise validation_error("wrong_type", f"expected {noun}", f"for example {example}", repair=Repair(example))


def _duration_hint(text: str) -> tuple[str, Repair | None]:
    units = "units: ms s m h d"
    if text.endswith("M") and parse_seconds(corrected := text[:-1] + "m") is not None:
        return f"M could mean months; write {corrected} for minutes  ({units})", Repair(corrected)
    if parse_seconds(corrected := text.replace(",", ".")) is not None:
        return f"write {corrected} if the comma is a decimal point  ({units})", Repair(corrected)
    return f"{units}, with larger ones first: 1h30m", None


def _size_hint(text: str) -> tuple[str, Repair | None]:
    units = f"units: {' '.join(BYTES)}"
    match = re.fullmatch(rf"({NUMBER})\s*([KMGTkmgt])", text[:MAX_QUANTITY_LENGTH])
    if match is None:
        return units, None
    number, letter = match[1], match[2].upper()
    decimal = f"{'k' if letter == 'K' else letter}B"
    return f"write {number}{letter}iB or {number}{decimal}  ({units})", Repair(f"{number}{letter}iB")


def between(least: str, most: str) -> AfterValidator:
    """Restrict a `Duration` or `Size` field to an inclusive range, given with units."""
    is_duration = parse_seconds(least) is not None
    parse: Callable[[Any], float] = validate_duration if is_duration else validate_size
    low, high = parse(least), parse(most)

    def check(value: float) -> float:
        if not low <= value <= high:
            formatted = format_seconds(value) if is_duration else format_bytes(int(value))
            if value < low:
                message, hint, limit = f"{formatted} is less than {least}", f"write {least} or more", least
            else:
                message, hint, limit = f"{formatted} is more than {most}", f"write {most} or less", most
            raise validation_error("out_of_range", message, hint, repair=Repair(limit))
        return value

    return AfterValidator(check)


def _case_insensitive_pattern(words: Iterable[str]) -> str:
    """Return a pattern for the words in any case. JSON Schema has no flag for that."""
    return "|".join("".join(f"[{char}{char.upper()}]" for char in word) for word in words)


DURATION_PATTERN = rf"^\s*({NUMBER}\s*({_case_insensitive_pattern(TIME_UNITS)})\s*)+$"
SIZE_PATTERN = rf"^\s*{NUMBER}\s*({_case_insensitive_pattern(SIZE_UNITS)})\s*$"

AS_WRITTEN = {"as written": True}
"""Serialization context that writes units, so that the output can be loaded again."""


def _unit_serializer(formatter: Callable[[Any], str]) -> PlainSerializer:
    def serialize(value: Any, info: SerializationInfo) -> Any:
        return formatter(value) if info.context == AS_WRITTEN else value

    return PlainSerializer(serialize, when_used="json-unless-none")


Duration = Annotated[
    float,
    BeforeValidator(validate_duration),
    _unit_serializer(format_seconds),
    WithJsonSchema({"type": "string", "pattern": DURATION_PATTERN, "examples": ["500ms", "30s", "5m"]}),
]
"""A duration in seconds."""

Size = Annotated[
    int,
    BeforeValidator(validate_size),
    _unit_serializer(format_bytes),
    WithJsonSchema({"type": "string", "pattern": SIZE_PATTERN, "examples": ["64KiB", "10MiB"]}),
]
"""A size in bytes."""
