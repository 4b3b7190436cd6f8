"""Expressions over a class's attributes. Sensitive attributes are excluded because queries would leak them."""

from __future__ import annotations

from collections.abc import Mapping

from ...bus import wall_clock
from ...config.expressions.predicate import FieldType, Kind, Predicate, compile_predicate
from .classes import NUMERIC, Attribute, ClassDescription, Field, TypeName

_KINDS: dict[TypeName, Kind] = {
    "bool": "truth",
    "string": "text",
    "binary": "text",
    "timestamp": "time",
    "duration": "number",
    "map": "map",
    "record": "record",
    **dict.fromkeys(NUMERIC, "number"),
}


def compile_selection(description: ClassDescription, text: str, previous: bool = False) -> Predicate:
    """Compile an expression for a class. `previous` allows `X@prev`. Raises BadExpression."""
    return compile_predicate(text, field_types(description), "attribute", previous, wall_clock.now)


def field_types(description: ClassDescription) -> Mapping[str, FieldType]:
    """Return the field types of a class's attributes."""
    return {one.name: _field(one) for one in description.attributes}


def _field(one: Field) -> FieldType:
    return FieldType(
        _KINDS[one.type],
        "s" if one.type == "duration" else one.unit,
        one.many,
        choices=one.enum if one.type == "string" else (),
        hidden="it is sensitive" if one.sensitive else "",
        members={part.name: _field(part) for part in one.fields},
        entries=None if one.values is None else _field(one.values),
        former_names=one.renamed_from if isinstance(one, Attribute) else (),
    )
