"""Refuses a pydantic model that has lost a value to a *one-way alias*.

A model is sent under its serialization aliases. If a field does not read that key, it silently gets its default.
"""

from collections.abc import Callable, Mapping
from typing import Any

from covey.errors import BadArguments


def refusing_lost_fields(schema: Mapping[str, Any], validate: Callable[..., Any]) -> Callable[..., Any]:
    """Return `validate`, which belongs to the core `schema`, with a check if the schema has a one-way alias."""

    def validate_and_check(data: Any, **options: Any) -> Any:
        value = validate(data, **options)
        _check(value, data)
        return value

    return validate_and_check if _has_one_way_alias(schema) else validate


def _has_one_way_alias(node: Any) -> bool:
    if isinstance(node, list | tuple):
        return any(map(_has_one_way_alias, node))
    if not isinstance(node, Mapping):
        return False
    if node.get("type") == "model-field" and node.get("serialization_alias") != node.get("validation_alias"):
        return True
    return node.get("validate_by_alias") is False or any(map(_has_one_way_alias, node.values()))


def _check(value: Any, data: Any) -> None:
    """Walk a validated value beside its data, and raise BadArguments for a field that was sent but not set."""
    from pydantic import BaseModel

    if isinstance(value, BaseModel) and isinstance(data, dict):
        for name, field in type(value).model_fields.items():
            key = field.serialization_alias or name
            if key in data and name not in value.model_fields_set:
                message = f"{type(value).__name__}.{name} is sent as '{key}', but does not read that key"
                raise BadArguments(message, "use `alias`, or add the key to the field's `AliasChoices`")
            _check(getattr(value, name, None), data.get(key))
    elif isinstance(value, dict) and isinstance(data, dict):
        _check(list(value.values()), list(data.values()))
    elif isinstance(value, list | tuple) and isinstance(data, list | tuple):
        for item, item_data in zip(value, data, strict=False):
            _check(item, item_data)
