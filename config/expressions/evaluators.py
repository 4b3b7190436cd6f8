"""The closures that compiled expressions are built from. None stands for an unknown value, as in SQL."""

from __future__ import annotations

import operator
import re
from collections import ChainMap
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

Values = Mapping[str, Any]
Evaluate = Callable[[Values], Any]

ITEM = "item()"
"""The key of the current list item while `quantified` runs. No field can have this name."""


def always(value: Any) -> Evaluate:
    """Evaluate to a constant."""
    return lambda _: value


def value_of(name: str) -> Evaluate:
    """Look up a name."""
    return lambda values: values.get(name)


def moment(text: str) -> datetime | None:
    """Parse a timestamp, or return None if it is invalid or has no time zone."""
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        return None
    return found if found.tzinfo is not None else None


def negation(operand: Evaluate) -> Evaluate:
    """Logical not."""

    def evaluate(values: Values) -> bool | None:
        found = operand(values)
        return None if found is None else not found

    return evaluate


def both(left: Evaluate, right: Evaluate) -> Evaluate:
    """Logical and: false if either operand is false."""

    def evaluate(values: Values) -> bool | None:
        one = left(values)
        if one is False:
            return False
        other = right(values)
        return other if one or other is False else None

    return evaluate


def either(left: Evaluate, right: Evaluate) -> Evaluate:
    """Logical or: true if either operand is true."""

    def evaluate(values: Values) -> bool | None:
        one = left(values)
        if one:
            return True
        other = right(values)
        return other if one is False or other else None

    return evaluate


def applied(function: Callable[[Any, Any], Any], left: Evaluate, right: Evaluate) -> Evaluate:
    """Apply a function to two known values."""

    def evaluate(values: Values) -> Any:
        one = left(values)
        other = right(values)
        if one is None or other is None:
            return None
        try:
            return function(one, other)
        except (ArithmeticError, TypeError, ValueError):  # division by zero, overflow, or an undeclared type
            return None

    return evaluate


def matched(operand: Evaluate, pattern: re.Pattern[str]) -> Evaluate:
    """Match a string against a pattern."""

    def evaluate(values: Values) -> bool | None:
        found = operand(values)
        return pattern.match(found) is not None if isinstance(found, str) else None

    return evaluate


def scaled(operand: Evaluate, times: float) -> Evaluate:
    """Multiply by a conversion factor."""
    return operand if times == 1 else applied(operator.mul, operand, always(times))


def converted(function: Callable[[Any], Any], operand: Evaluate) -> Evaluate:
    """Apply a function to one known value."""
    return applied(lambda value, _: function(value), operand, always(0))


def of_type(types: tuple[type, ...], operand: Evaluate) -> Evaluate:
    """Evaluate to a value that has exactly one of these types, or else to unknown."""
    return converted(lambda value: value if type(value) in types else None, operand)


def contained(value: Any, container: Any) -> bool | None:
    """Whether a value is an item of a list or a key of a map. Unknown for any other container."""
    return value in container if isinstance(container, list | tuple | Mapping) else None


def timestamps(value: Any) -> Any:
    """Convert a timestamp, or a list of timestamps, from text."""
    if isinstance(value, list | tuple):
        return [timestamps(item) for item in value]
    return moment(value) if isinstance(value, str) else value if isinstance(value, datetime) else None


def member(value: Any, key: str | int) -> Any:
    """Return a list item, or a member of a record or map. For a list of records, return the list of their members."""
    if not isinstance(value, list | tuple):
        return value.get(key) if isinstance(value, Mapping) else None
    if isinstance(key, str):
        return [member(item, key) for item in value]
    return value[key] if key < len(value) else None


def quantified(every: bool, items: Evaluate, test: Evaluate) -> Evaluate:
    """Test whether any item, or `every` item, passes. The test finds the item under `ITEM`."""

    def evaluate(values: Values) -> bool | None:
        found = items(values)
        if not isinstance(found, list | tuple):
            return None
        current: dict[str, Any] = {}
        scope = ChainMap(current, dict(values))
        result: bool | None = every
        for item in found:
            current[ITEM] = item
            holds = test(scope)
            if holds is None:
                result = None
            elif holds != every:
                return not every
        return result

    return evaluate
