"""Keeps the meaning of declared numbers when a plugin changes an attribute's unit. Pure: no I/O.

The first time that a declaration has a plain number for an attribute, the cluster records the attribute's unit. The
record never changes, so it also holds for the versions in the history.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec
from covey.config.loading.yaml_scalars import resolve
from covey.controllers.schema.classes import NUMERIC, ClassDescription, Field
from covey.controllers.schema.values import from_text

UNITS_PREFIX = "/declared-units/"
"""The `Units` of each class."""

Units = dict[str, str]
"""Units by the path of a value, such as `Timeout`, `Target.Size` or `Quotas.*`, with the names as declared."""

UNITLESS_UNTIL = "{}@unitless"
"""A further key of `Units` for a path whose unit a new version has added. Its value is the last version without it."""

NO_UNIT = "plain"
"""Follows a number to say that it is meant for a version of the class that has dropped the unit."""

Visit = Callable[[str, Any, Field], Any]


def replace_quantities(description: ClassDescription, values: Mapping[str, Any], visit: Visit) -> dict[str, Any]:
    """Replace each number or duration by `visit(path, value, field)`.

    This descends into lists and mappings. Sensitive values, and those that the class does not know, stay as they are.
    """

    def replace(path: str, value: Any, field: Field | None) -> Any:
        if field is None or field.sensitive:
            return value
        # A list of quantities may be written as one text, such as "5s, 10s".
        is_list_as_text = field.many and isinstance(value, str) and value[:1].isdigit()
        if is_list_as_text and _is_quantity(field):
            value = [item.strip() for item in value.split(",")]
        if field.many and isinstance(value, list):
            item_field = msgspec.structs.replace(field, many=False)
            return [replace(path, item, item_field) for item in value]
        if field.parts and isinstance(value, Mapping):
            part = "{0}.{1}" if field.fields else "{0}.*"  # The values of a mapping without fixed fields share a path.
            return {name: replace(part.format(path, name), value[name], field.field(name)) for name in value}
        if _is_quantity(field) and not field.many:
            return visit(path, value, field)
        return value

    return {
        name: replace(name, value, description.attribute(description.current_name(name)))
        for name, value in values.items()
    }


def unit_of(field: Field) -> str:
    """Return the unit of a field's plain numbers, or ""."""
    return "s" if field.type == "duration" else field.unit


def _is_quantity(field: Field) -> bool:
    """Return whether a field has a unit, or could have had one in another version of its class."""
    return field.type in (*NUMERIC, "duration")


def _has_quantity(field: Field) -> bool:
    """Return whether a field, or any part of it, is a quantity."""
    return _is_quantity(field) or any(map(_has_quantity, field.parts))


def is_plain_number(value: Any) -> bool:
    """Return whether a value is a number without a unit, even a quoted one."""
    if isinstance(value, str):
        value = resolve(value)  # This reads the text as YAML would without the quotes.
    return type(value) in (int, float)  # `isinstance` would also accept a boolean.


def units_in_use(descriptions: Iterable[ClassDescription], all_values: Collection[Mapping[str, Any]]) -> Units:
    """Return the unit of each plain number, according to the oldest version of the class that has one."""
    units: Units = {}
    unitless_versions: dict[str, int] = {}

    def note(version: int, path: str, value: Any, field: Field) -> None:
        if path in units or not is_plain_number(value):
            return
        if not unit_of(field):
            unitless_versions[path] = version
            return
        units[path] = unit_of(field)
        if unitless_versions.get(path, version) < version:
            units[UNITLESS_UNTIL.format(path)] = str(unitless_versions[path])

    for description in sorted(descriptions, key=lambda description: description.version):
        quantities = [each for each in description.attributes if _has_quantity(each)]
        names = {name for each in quantities for name in (each.name, *each.renamed_from)}
        for values in all_values:
            if not names.isdisjoint(values):
                replace_quantities(description, values, partial(note, description.version))
    return units


def with_units(description: ClassDescription, values: Mapping[str, Any], units: Units) -> dict[str, Any]:
    """Return the values with the recorded unit added to each plain number that this version would misread.

    If the recorded unit is `s` and the class now has `ms`, 5 becomes "5 s". A version that has dropped the unit
    then finds the value invalid, and one that predates the unit takes the number as it is.
    """

    def spell_out(path: str, value: Any, field: Field) -> Any:
        recorded = units.get(path, unit_of(field))
        predates_unit = description.version <= int(units.get(UNITLESS_UNTIL.format(path), -1))
        if recorded != unit_of(field) and is_plain_number(value) and not predates_unit:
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
            return from_text(number if unit == (field.unit or NO_UNIT) else value, field)
        except ValueError:
            return value

    return replace_quantities(description, values, parse)
