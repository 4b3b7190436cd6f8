"""Keeps the meaning of declared numbers when a plugin changes an attribute's unit. Pure: no I/O.

The first time that a declaration has a plain number for an attribute, the cluster records the attribute's unit. The
record never changes, so it also holds for the versions in the history.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import msgspec

from .....config.loading.yaml_scalars import resolve
from .....controllers.schema.classes import ClassDescription, Field
from .....controllers.schema.values import from_text

UNITS_PREFIX = "/declared-units/"
"""The `Units` of each class."""

Units = dict[str, str]
"""Units by the path of a value, such as `Timeout`, `Target.Size` or `Quotas.*`, with the names as declared."""

Visit = Callable[[str, Any, Field], Any]


def replace_quantities(description: ClassDescription, values: Mapping[str, Any], visit: Visit) -> dict[str, Any]:
    """Replace each value that has a unit by `visit(path, value, field)`.

    This descends into lists and mappings. Sensitive values, and those that the class does not know, stay as they are.
    """

    def replace(path: str, value: Any, field: Field | None) -> Any:
        if field is None or field.sensitive:
            return value
        # A list of quantities may be written as one text, such as "5s, 10s".
        is_list_as_text = field.many and isinstance(value, str) and value[:1].isdigit()
        if is_list_as_text and unit_of(field):
            value = [item.strip() for item in value.split(",")]
        if field.many and isinstance(value, list):
            item_field = msgspec.structs.replace(field, many=False)
            return [replace(path, item, item_field) for item in value]
        if field.parts and isinstance(value, Mapping):
            part = "{0}.{1}" if field.fields else "{0}.*"  # The values of a mapping without fixed fields share a path.
            return {name: replace(part.format(path, name), value[name], field.field(name)) for name in value}
        if unit_of(field) and not field.many:
            return visit(path, value, field)
        return value

    return {
        name: replace(name, value, description.attribute(description.current_name(name)))
        for name, value in values.items()
    }


def unit_of(field: Field) -> str:
    """Return the unit of a field's plain numbers, or ""."""
    return "s" if field.type == "duration" else field.unit


def _has_quantity(field: Field) -> bool:
    """Return whether a field, or any part of it, has a unit."""
    return bool(unit_of(field)) or any(map(_has_quantity, field.parts))


def is_plain_number(value: Any) -> bool:
    """Return whether a value is a number without a unit, even a quoted one."""
    if isinstance(value, str):
        value = resolve(value)  # This reads the text as YAML would without the quotes.
    return type(value) in (int, float)  # `isinstance` would also accept a boolean.


def units_in_use(descriptions: Iterable[ClassDescription], all_values: Collection[Mapping[str, Any]]) -> Units:
    """Return the unit of each plain number, according to the oldest version of the class that has one."""
    units: Units = {}

    def note(path: str, value: Any, field: Field) -> None:
        if is_plain_number(value):
            units.setdefault(path, unit_of(field))

    for description in sorted(descriptions, key=lambda description: description.version):
        quantities = [each for each in description.attributes if _has_quantity(each)]
        names = {name for each in quantities for name in (each.name, *each.renamed_from)}
        for values in all_values:
            if not names.isdisjoint(values):
                replace_quantities(description, values, note)
    return units


def with_units(description: ClassDescription, values: Mapping[str, Any], units: Units) -> dict[str, Any]:
    """Return the values with the recorded unit added to each plain number that this version would misread.

    If the recorded unit is `s` and the class now has `ms`, 5 becomes "5 s".
    """

    def spell_out(path: str, value: Any, field: Field) -> Any:
        recorded = units.get(path, unit_of(field))
        if recorded != unit_of(field) and is_plain_number(value):
            return f"{value} {recorded}"
        return value

    if not units:
        return dict(values)
    return replace_quantities(description, values, spell_out)


def parse_quantities(description: ClassDescription, values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the texts with units into numbers, at any depth. An invalid one is left for the validation."""

    def parse(path: str, value: Any, field: Field) -> Any:
        if not isinstance(value, str):
            return value
        number, _, unit = value.partition(" ")
        try:
            # The field's own unit may have characters that `from_text` does not accept.
            return from_text(number if unit and unit == field.unit else value, field)
        except ValueError:
            return value

    return replace_quantities(description, values, parse)
