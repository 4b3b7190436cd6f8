"""Normalize attribute values to JSON: timestamps as RFC 3339 in UTC, durations as seconds, binary as base64.

Integers are accepted as floats, but not the reverse. Booleans are not numbers. Maps and records are objects.
"""

import base64
import binascii
import json
import math
import operator
import re
from array import array
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from numbers import Rational
from typing import Any, SupportsFloat

from covey.bus.text.timestamps import format_time
from covey.config.fields.quantity_text import parse_bytes, parse_seconds
from covey.config.fields.unit_conversion import accepted_units, conversion_factor
from covey.config.hints.suggestions import closest_match
from covey.config.loading.yaml_scalars import BOOLEANS, octal_warning
from covey.config.secrets.known_secrets import REDACTED, scrub
from covey.config.secrets.secret_text import hide_private_keys

from .classes import NUMERIC, STRUCTURED, Field
from .content import FOUND_PREFIX, is_content_reference
from .sensitive_values import redact_value

_MAX_DECIMAL_EXPONENT = 308
_MAX_ANY_DEPTH = 16
_INTEGER_RANGES = {
    "int32": (-(2**31), 2**31 - 1),
    "uint32": (0, 2**32 - 1),
    "int64": (-(2**63), 2**63 - 1),
    "uint64": (0, 2**64 - 1),
}


def normalize(value: Any, field: Field, *, reported: bool = False) -> Any:
    """Validate and normalize a value. Raises ValueError.

    `reported` marks a value from a controller, in which sensitive parts may already be redacted.
    """
    if value is None and field.optional:
        return None
    if reported and field.sensitive and isinstance(value, str) and value == REDACTED:
        return REDACTED
    try:
        return _normalize_items(value, field, reported)
    except ValueError:
        if field.sensitive:  # The original message would reveal the value.
            raise _redacted_error(field) from None
        raise


def _redacted_error(field: Field) -> ValueError:
    return ValueError(f"the value is not a valid {field.type_text}")


def _type_error(value: Any, type_name: str, reason: str = "") -> ValueError:
    return ValueError(f"{format_value(value)} is not a valid {type_name}" + (f": {reason}" if reason else ""))


def _normalize_items(value: Any, field: Field, reported: bool) -> Any:
    if not field.many:
        return _normalize_item(value, field, reported)
    if not isinstance(value, (list, tuple)):
        raise _redacted_error(field) if field.has_secrets else _type_error(value, field.type_text)
    result = []
    for index, item in enumerate(value):
        try:
            result.append(_normalize_item(item, field, reported))
        except ValueError as error:
            raise ValueError(f"item {index + 1}: {error}") from None
    return sorted(result, key=lambda item: _sort_key(item, field)) if field.unordered else result


def _sort_key(item: Any, field: Field) -> Any:
    """Order the items of a list. Sensitive parts do not count, so the order is the same once they are redacted."""
    if field.parts or field.type == "any":
        return json.dumps(redact_value(item, field), sort_keys=True)
    return item


def _normalize_any(value: Any, depth: int = 0) -> Any:
    if depth > _MAX_ANY_DEPTH:
        raise ValueError(f"lists and mappings are nested more than {_MAX_ANY_DEPTH} deep")
    if isinstance(value, Mapping):
        return {_normalize_string(name, "map key"): _normalize_any(item, depth + 1) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_normalize_any(item, depth + 1) for item in value]
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, int):
        return _normalize_integer(value, "int64")
    if isinstance(value, float):
        return _normalize_float(value, "float64")
    return _normalize_string(value, "JSON value")


def _normalize_item(value: Any, field: Field, reported: bool) -> Any:
    if field.type == "any":
        return _normalize_any(value)
    if field.type in STRUCTURED:
        return _normalize_structure(value, field, reported)
    if reported and field.type in NUMERIC and not field.unit and _has_unit(value):
        raise _type_error(value, field.type, "it has a unit; declare the `unit` to convert it to")
    normalized = _NORMALIZERS[field.type](_to_builtin_scalar(value, field.type), field.type)
    if field.enum and normalized not in field.enum:
        match = closest_match(normalized, field.enum) if isinstance(normalized, str) else None
        suggestion = f" (did you mean {match!r}?)" if match else ""
        raise ValueError(f"{format_value(normalized)} is not {limits_text(field)}{suggestion}")
    if field.min is not None or field.max is not None:
        minimum, maximum = (normalized if bound is None else bound for bound in (field.min, field.max))
        if not is_ascending(field, minimum, normalized, maximum):
            raise ValueError(f"{quantity_text(normalized, field)} is out of range: it must be {limits_text(field)}")
    return normalized


def _has_unit(value: Any) -> bool:
    match = _NUMBER_PATTERN.fullmatch(value) if isinstance(value, str) else None
    return bool(match and match[2])


def _to_builtin_scalar(value: Any, type_name: str) -> Any:
    """Convert a number of any class, or a boolean of numpy, if it fits the type. Other values are unchanged."""
    if isinstance(value, (str, int, float, datetime)) or getattr(value, "ndim", 0) != 0:
        return value
    # numpy's dates and complex numbers have `__float__` too. These are its boolean, integer and floating-point kinds.
    if kind := getattr(getattr(value, "dtype", None), "kind", None):
        return {"b": bool, "i": int, "u": int, "f": float}.get(kind, lambda other: other)(value)
    if isinstance(value, Decimal) and (not value.is_finite() or value.adjusted() > _MAX_DECIMAL_EXPONENT):
        return value
    with suppress(TypeError):
        return operator.index(value)
    with suppress(TypeError, ValueError, ArithmeticError):
        if type_name in _INTEGER_RANGES and isinstance(value, Rational | Decimal) and value == math.floor(value):
            return math.floor(value)
        if isinstance(value, SupportsFloat):
            return float(value)
    return value


def _normalize_structure(value: Any, field: Field, reported: bool) -> dict[str, Any]:
    """Normalize a map, or a record with its defaults applied."""
    if not isinstance(value, Mapping):
        raise _redacted_error(field) if field.has_secrets else _type_error(value, field.type)
    normalized = {}
    for given_name, item in value.items():
        name = _normalize_string(given_name, "field name" if field.fields else "map key")
        part = field.field(name)
        if part is None:
            raise ValueError(
                f"there is no field {format_value(name)}: declared: {', '.join(field.name for field in field.fields)}"
            )
        try:
            normalized[name] = normalize(item, part, reported=reported)
        except ValueError as error:
            raise ValueError(f"{name if field.fields else format_value(name)}: {error}") from None
        if part.sensitive and not reported and normalized[name] == REDACTED:
            raise ValueError(f"{name}: {REDACTED} is a placeholder: give the real value")
    for part in field.fields:
        if part.name not in normalized and not (part.has_default or part.optional):
            raise ValueError(f"the field {part.name} ({part.type_text}) is missing")
    return {part.name: normalized.get(part.name, part.default) for part in field.fields} if field.fields else normalized


def is_ascending(field: Field, *values: Any) -> bool:
    """Whether normalized values of a field are in ascending order."""
    keys = [datetime.fromisoformat(value) for value in values] if field.type == "timestamp" else list(values)
    return keys == sorted(keys)


def limits_text(field: Field) -> str:
    """Describe a field's enum or range: `one of a, b`, `from 1 to 9`, `at least 30s`, or ""."""
    if field.enum:
        return f"one of {', '.join(map(str, field.enum))}"
    if field.min is None:
        return "" if field.max is None else f"at most {quantity_text(field.max, field)}"
    minimum = quantity_text(field.min, field)
    return f"at least {minimum}" if field.max is None else f"from {minimum} to {quantity_text(field.max, field)}"


def quantity_text(value: Any, field: Field) -> str:
    """Format a normalized number, duration or timestamp with its unit."""
    if field.type == "duration":
        from covey.config.fields.quantities import format_seconds

        return format_seconds(value)
    return f"{value} {field.unit}".strip()


def _normalize_bool(value: Any, type_name: str) -> bool:
    if not isinstance(value, bool):
        raise _type_error(value, type_name)
    return value


def _normalize_integer(value: Any, type_name: str) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise _type_error(value, type_name)
    minimum, maximum = _INTEGER_RANGES[type_name]
    if not minimum <= value <= maximum:
        raise ValueError(f"{value} is not a valid {type_name}: it must be from {minimum} to {maximum}")
    return int(value)


def _normalize_float(value: Any, type_name: str) -> float:
    if not isinstance(value, (int, float)) or isinstance(value, bool):
        raise _type_error(value, type_name)
    try:
        number = float(value)
    except OverflowError:
        number = math.inf
    if type_name == "float32":
        number = _round_to_float32(number)
    if not math.isfinite(number):
        raise _type_error(value, type_name, "it must be finite; use null if unknown")
    return number


def _round_to_float32(number: float) -> float:
    """Return the shortest decimal that means the same float32, so that 0.9950000047683716 equals 0.995."""
    rounded = array("f", [number])
    decimals = (float(f"{rounded[0]:.{digits}g}") for digits in range(6, 10))  # Nine digits always suffice.
    return next((each for each in decimals if array("f", [each]) == rounded), number)


def _normalize_string(value: Any, type_name: str) -> str:
    if not isinstance(value, str):
        raise _type_error(value, type_name)
    text = str.__str__(value)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{text!a} is not a valid {type_name}: it contains invalid UTF-8") from None
    return text


def _normalize_content(value: Any, type_name: str) -> str:
    text = _normalize_string(value, type_name)
    if not is_content_reference(text) and not text.startswith(FOUND_PREFIX):
        raise ValueError("it takes the reference sha256:HEX of a stored content; text can only be in a cluster file")
    return text


def _normalize_binary(value: Any, type_name: str) -> str:
    if isinstance(value, (bytes, bytearray, memoryview)):
        return base64.b64encode(value).decode()
    if isinstance(value, str):
        try:
            return base64.b64encode(base64.b64decode(value, validate=True)).decode()
        except binascii.Error, ValueError:
            raise _type_error(value, type_name, "a string must be base64") from None
    raise _type_error(value, type_name)


def _normalize_timestamp(value: Any, type_name: str) -> str:
    if isinstance(value, str):
        try:
            value = datetime.fromisoformat(value)
        except ValueError:
            raise _type_error(value, type_name, "write it like 2026-01-31T12:00:00Z") from None
    if not isinstance(value, datetime):
        raise _type_error(value, type_name, "use a datetime with a time zone, or RFC 3339")
    if value.tzinfo is None:
        raise ValueError(f"{value.isoformat()} is not a valid {type_name}: it has no time zone")
    try:
        utc = value.astimezone(UTC)
    except OverflowError:
        raise ValueError(f"{value.isoformat()} is not a valid {type_name}: the UTC year must be 1 to 9999") from None
    return format_time(utc, "auto")


def _normalize_duration(value: Any, type_name: str) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str):
        from covey.config.fields.quantities import validate_duration  # Slow to import, and rarely needed.

        return validate_duration(value)
    return _normalize_float(value, type_name)


def from_text(text: str, field: Field) -> Any:
    """Parse command-line text into a value for `normalize`. Raises ValueError.

    Numbers may have a compatible unit, and durations must. Lists are `a,b` or JSON, and maps and records are `a=1,b=2`
    or JSON. In an optional field, `null` is no value and `"null"` is the word.
    """
    if field.optional and text in ("null", '"null"'):
        return json.loads(text)
    try:
        if field.type in STRUCTURED:
            return _structure_from_text(text, field)
        return _list_from_text(text, field) if field.many else _scalar_from_text(text, field)
    except ValueError:
        if field.sensitive:  # The original message would reveal the value.
            raise _redacted_error(field) from None
        if field.has_secrets:
            raise ValueError(f"{_redacted_error(field)}: check its fields, or write it as JSON") from None
        raise


def octal_warnings(value: Any, field: Field | None) -> Iterator[str]:
    """Yield a warning for each integer that is written like 0644 in text for `from_text`."""
    if field is None or field.has_secrets or not isinstance(value, str):
        return
    for item in value.split(","):
        name, _, text = (word.strip() for word in item.rpartition("="))
        part = field.field(name) if field.parts else field
        if part is not None and part.type in _INTEGER_RANGES and (warning := octal_warning(text)):
            yield f"{field.name}: {warning}"


def _list_from_text(text: str, field: Field) -> Any:
    if text.startswith("["):
        try:
            return json.loads(text)
        except ValueError, RecursionError:
            raise ValueError(f"{format_value(text)} is not a valid list: write a,b or JSON") from None
    return [_scalar_from_text(part.strip(), field) for part in text.split(",")] if text.strip() else []


def _structure_from_text(text: str, field: Field) -> Any:
    if not text.strip():
        return [] if field.many else {}
    if text.lstrip().startswith(("{", "[")):
        try:
            parsed = json.loads(text, object_pairs_hook=_dict_without_duplicates)
        except json.JSONDecodeError, RecursionError:
            raise ValueError(f"{format_value(text)} is not valid JSON") from None
    else:
        parsed = _dict_without_duplicates([_pair_from_text(pair, field) for pair in text.split(",")])
    return [parsed] if field.many and isinstance(parsed, dict) else parsed


def _pair_from_text(pair: str, field: Field) -> tuple[str, Any]:
    name, sign, text = (word.strip() for word in pair.partition("="))
    if not name or not sign:
        raise ValueError(f"{format_value(pair)} is not NAME=VALUE: write a=1,b=2, or JSON if a value has commas")
    part = field.field(name)
    if part is not None and part.type == "any":
        with suppress(ValueError, RecursionError):
            return name, json.loads(text)
    try:
        return name, text if part is None else from_text(text, part)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def _dict_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result: dict[str, Any] = {}
    for name, value in pairs:
        if name in result:
            raise ValueError(f"{format_value(name)} is given twice")
        result[name] = value
    return result


def _scalar_from_text(text: str, field: Field) -> Any:
    if field.type == "bool":
        if text.lower() not in BOOLEANS:
            raise ValueError(f"{format_value(text)} is not a valid bool: write true or false")
        return BOOLEANS[text.lower()]
    if field.type not in (*NUMERIC, "duration"):
        return text
    unit = "s" if field.type == "duration" else field.unit
    units = ", ".join(accepted_units(unit))
    match = _NUMBER_PATTERN.fullmatch(text)
    if match is None or conversion_factor(match[2], unit) is None:
        match = _NUMBER_PATTERN.fullmatch(_in_base_unit(text, unit)) or match
    if match is None:
        raise ValueError(f"{format_value(text)} is not a valid {field.type}" + (f"; units: {units}" if units else ""))
    digits, given_unit = match.groups()
    if field.type == "duration" and not given_unit:
        raise ValueError(f"{format_value(text)} has no unit: write {text}s or {text}ms")
    factor = conversion_factor(given_unit, unit) if given_unit else 1
    if factor is None:
        raise ValueError(
            f"{format_value(text)} has an incompatible unit: " + (f"units: {units}" if units else "expected none")
        )
    number = int(digits) if _INTEGER_PATTERN.fullmatch(digits) else float(digits)
    number = number * factor if factor != 1 else number
    is_integer = field.type in _INTEGER_RANGES and isinstance(number, float) and number.is_integer()
    return int(number) if is_integer else number


def _in_base_unit(text: str, unit: str) -> str:
    """Rewrite a spelling such as `1h30m` in seconds or bytes if `unit` is of that kind; otherwise return ""."""
    if conversion_factor("s", unit) and (seconds := parse_seconds(text)) is not None:
        return f"{seconds!r}s"
    if conversion_factor("B", unit) and (size := parse_bytes(text)) is not None:
        return f"{size}B"
    return ""


_NUMBER_PATTERN = re.compile(r"([+-]?[0-9]{1,40}(?:\.[0-9]+)?(?:[eE][+-]?[0-9]{1,3})?)\s*([A-Za-z%/]*)")
_INTEGER_PATTERN = re.compile(r"[+-]?[0-9]+")

_NORMALIZERS: dict[str, Callable[[Any, str], Any]] = {
    "bool": _normalize_bool,
    **dict.fromkeys(_INTEGER_RANGES, _normalize_integer),
    "float32": _normalize_float,
    "float64": _normalize_float,
    "string": _normalize_string,
    "content": _normalize_content,
    "binary": _normalize_binary,
    "timestamp": _normalize_timestamp,
    "duration": _normalize_duration,
}


def format_value(value: Any) -> str:
    """Format a value for a message: truncated if it is a scalar or a list, otherwise only its type."""
    text = f"[{', '.join(map(_format_item, value[:80]))}]" if isinstance(value, list) else _format_item(value)
    return text if len(text) <= 80 else scrub(text)[:79] + "…"


def _format_item(value: Any) -> str:
    """Format a scalar. The inside of anything else is left out, since a structure may have sensitive fields."""
    if value is None:
        return "null"
    if isinstance(value, bool | int | float | str):
        return repr(hide_private_keys(value))
    return "[…]" if isinstance(value, list) else f"a value of type {type(value).__name__}"
