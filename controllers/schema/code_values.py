"""Convert normalized values to what a controller's code receives.

In format 2, timestamps become `datetime`, durations `timedelta` and binary values `bytes`. In format 1 the code
receives the normal form. `values.normalize` is the inverse.
"""

import base64
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import Any

from covey.config.secrets.known_secrets import REDACTED

from .classes import STRUCTURED, Action, ClassDescription, Field

_CONVERTERS: dict[str, Callable[[Any], Any]] = {
    "timestamp": datetime.fromisoformat,
    "duration": lambda seconds: timedelta(seconds=seconds),
    "binary": base64.b64decode,
}


def attributes_for_code(description: ClassDescription, values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a key or other attributes."""
    return dict(values) if description.format < 2 else _convert_mapping(values, description.attribute)


def arguments_for_code(description: ClassDescription, action: Action, values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the arguments of an action."""
    return dict(values) if description.format < 2 else _convert_mapping(values, action.argument)


def for_code(value: Any, field: Field) -> Any:
    """Return a converted copy of one value. Raises OverflowError for a duration that `timedelta` cannot hold."""
    if value is None:
        return None
    return [_convert_item(item, field) for item in value] if field.many else _convert_item(value, field)


def _convert_item(value: Any, field: Field) -> Any:
    if field.type in STRUCTURED:
        return _convert_mapping(value, field.field)
    return _CONVERTERS[field.type](value) if field.type in _CONVERTERS else value


def _convert_mapping(values: Mapping[str, Any], field_of: Callable[[str], Field | None]) -> dict[str, Any]:
    """Convert named values. Redacted ones are left out, so that code never takes the placeholder for a secret."""
    converted = {}
    for name, value in values.items():
        field = field_of(name)
        if field is None:
            converted[name] = value
        elif not (field.sensitive and value == REDACTED):
            converted[name] = for_code(value, field)
    return converted
