"""Expressions over a class's attributes. Sensitive attributes are excluded because queries would leak them."""

from collections.abc import Mapping

from covey.bus import wall_clock
from covey.config.expressions.predicate import FieldType, Kind, Predicate, compile_predicate

from .classes import NUMERIC, Attribute, ClassDescription, Field, TypeName

_KINDS: dict[TypeName, Kind] = {
    "bool": "truth",
    "string": "text",
    "binary": "text",
    "timestamp": "time",
    "duration": "number",
    "map": "map",
    "record": "record",
    "any": "any",
    "content": "text",
    **dict.fromkeys(NUMERIC, "number"),
}


def compile_selection(description: ClassDescription, text: str, previous: bool = False) -> Predicate:
    """Compile an expression for a class. `previous` allows `X@prev`. Raises BadExpression."""
    return compile_predicate(text, field_types(description), "attribute", previous, wall_clock.now)


def field_types(description: ClassDescription) -> Mapping[str, FieldType]:
    """Return the field types of a class's attributes."""
    return {attribute.name: _field_type(attribute) for attribute in description.attributes}


def _field_type(field: Field) -> FieldType:
    return FieldType(
        _KINDS[field.type],
        "s" if field.type == "duration" else field.unit,
        field.many,
        choices=field.enum if field.type == "string" else (),
        hidden="it is sensitive" if field.sensitive else "",
        members={part.name: _field_type(part) for part in field.fields},
        entries=None if field.values is None else _field_type(field.values),
        former_names=field.renamed_from if isinstance(field, Attribute) else (),
    )
