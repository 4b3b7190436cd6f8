"""The closures that compiled expressions are built from. None stands for an unknown value, as in SQL."""

import operator
import re
from collections import ChainMap
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

Values = Mapping[str, Any]
Evaluate = Callable[[Values], Any]

ITEM = "item()"
"""The key of the current list item while `quantify` runs. No field can have this name."""


def constant(value: Any) -> Evaluate:
    return lambda _: value


def lookup(name: str) -> Evaluate:
    """Look up a name."""
    return lambda values: values.get(name)


def parse_timestamp(text: str) -> datetime | None:
    """Parse a timestamp, or return None if it is invalid or has no time zone."""
    try:
        timestamp = datetime.fromisoformat(text)
    except ValueError:
        return None
    return timestamp if timestamp.tzinfo is not None else None


def logical_not(operand: Evaluate) -> Evaluate:

    def evaluate(values: Values) -> bool | None:
        value = operand(values)
        return None if value is None else not value

    return evaluate


def logical_and(left: Evaluate, right: Evaluate) -> Evaluate:
    """Logical and: false if either operand is false."""

    def evaluate(values: Values) -> bool | None:
        left_value = left(values)
        if left_value is False:
            return False
        right_value = right(values)
        return right_value if left_value or right_value is False else None

    return evaluate


def logical_or(left: Evaluate, right: Evaluate) -> Evaluate:
    """Logical or: true if either operand is true."""

    def evaluate(values: Values) -> bool | None:
        left_value = left(values)
        if left_value:
            return True
        right_value = right(values)
        return right_value if left_value is False or right_value else None

    return evaluate


def apply_binary(function: Callable[[Any, Any], Any], left: Evaluate, right: Evaluate) -> Evaluate:
    """Apply a function to two known values."""

    def evaluate(values: Values) -> Any:
        left_value = left(values)
        right_value = right(values)
        if left_value is None or right_value is None:
            return None
        try:
            return function(left_value, right_value)
        except ArithmeticError, TypeError, ValueError:  # division by zero, overflow, or an undeclared type
            return None

    return evaluate


def match_pattern(operand: Evaluate, pattern: re.Pattern[str]) -> Evaluate:
    """Match a string against a pattern."""

    def evaluate(values: Values) -> bool | None:
        value = operand(values)
        return pattern.match(value) is not None if isinstance(value, str) else None

    return evaluate


def scale(operand: Evaluate, factor: float) -> Evaluate:
    """Multiply by a conversion factor."""
    return operand if factor == 1 else apply_binary(operator.mul, operand, constant(factor))


def apply_unary(function: Callable[[Any], Any], operand: Evaluate) -> Evaluate:
    """Apply a function to one known value."""
    return apply_binary(lambda value, _: function(value), operand, constant(0))


def of_type(types: tuple[type, ...], operand: Evaluate) -> Evaluate:
    """Evaluate to a value that has exactly one of these types, or else to unknown."""
    return apply_unary(lambda value: value if type(value) in types else None, operand)


def contains_value(value: Any, container: Any) -> bool | None:
    """Whether a value is an item of a list or a key of a map. Unknown for any other container."""
    return value in container if isinstance(container, list | tuple | Mapping) else None


def to_timestamps(value: Any) -> Any:
    """Convert a timestamp, or a list of timestamps, from text."""
    if isinstance(value, list | tuple):
        return [to_timestamps(item) for item in value]
    return parse_timestamp(value) if isinstance(value, str) else value if isinstance(value, datetime) else None


def get_member(value: Any, key: str | int) -> Any:
    """Return a list item, or a member of a record or map. For a list of records, return the list of their members."""
    if not isinstance(value, list | tuple):
        return value.get(key) if isinstance(value, Mapping) else None
    if isinstance(key, str):
        return [get_member(item, key) for item in value]
    return value[key] if key < len(value) else None


def quantify(every: bool, items: Evaluate, test: Evaluate) -> Evaluate:
    """Test whether any item, or `every` item, passes. The test finds the item under `ITEM`."""

    def evaluate(values: Values) -> bool | None:
        elements = items(values)
        if not isinstance(elements, list | tuple):
            return None
        current: dict[str, Any] = {}
        scope = ChainMap(current, dict(values))
        result: bool | None = every
        for item in elements:
            current[ITEM] = item
            passed = test(scope)
            if passed is None:
                result = None
            elif passed != every:
                return not every
        return result

    return evaluate
