"""The part of a resource that metrics export, which every user may therefore see. Pure: no I/O.

That is its key, and the attributes that are numbers, booleans, times or states of an enum, also in records and maps.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

from msgspec.structs import replace

from .classes import NUMERIC, ClassDescription, Field
from .queries import Row


def is_exported(field: Field) -> bool:
    """Whether a value, or a part of it, has a numeric form and is not sensitive."""
    if field.sensitive or (field.many and not field.enum):
        return False
    if field.parts:
        return any(map(is_exported, field.parts))
    return bool(field.enum) or field.type in (*NUMERIC, "bool", "duration", "timestamp")


def exported_class(description: ClassDescription) -> ClassDescription:
    """Return a class without its actions, its defaults and the other attributes. They may come from the settings."""
    attributes = [each for each in description.attributes if each.name in description.key or is_exported(each)]
    return replace(description, attributes=tuple(map(_exported_field, attributes)), actions=(), summary="")


def exported_row(description: ClassDescription, row: Row) -> Row:
    """Return a row with only its key, its exported values, their age, and whether it could be read."""
    attributes = _exported_record(description.attributes, row.attributes) | row.key
    return Row(row.cls, row.id, row.key, row.node, attributes, row.age_s, unreadable=row.unreadable)


def _exported_field[F: Field](field: F) -> F:
    fields = tuple(_exported_field(each) for each in field.fields if is_exported(each))
    values = field.values and _exported_field(field.values)
    return replace(field, default=None, has_default=False, fields=fields, values=values)


def _exported_record(fields: Iterable[Field], values: Mapping[str, Any]) -> dict[str, Any]:
    return {field.name: _exported_value(field, values.get(field.name)) for field in fields if is_exported(field)}


def _exported_value(field: Field, value: Any) -> Any:
    """Return None for a value of another type. One from before an upgrade of the controller may be any text."""
    if value is None or (field.parts and not isinstance(value, Mapping)):
        return None
    if field.values is not None:
        return {name: _exported_value(field.values, entry) for name, entry in value.items()}
    if field.fields:
        return _exported_record(field.fields, value)
    if field.enum:
        if isinstance(value, list):
            return [state for state in value if state in field.enum]
        return value if value in field.enum else []  # No state applies, which is not the same as an unknown one.
    if field.type == "timestamp":
        with suppress(TypeError, ValueError):
            datetime.fromisoformat(value)
            return value
        return None
    return value if isinstance(value, int | float) else None
