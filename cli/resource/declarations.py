"""Format attribute values. Where versions of a class differ, as during an upgrade, a column has the newest's unit."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from covey.bus.text.display_units import format_quantity
from covey.cli.core.output import format_cell
from covey.cli.core.session import Session
from covey.config.fields.unit_conversion import conversion_factor
from covey.errors import CoveyError

from .unknown_values import value_text

if TYPE_CHECKING:
    from covey.controllers.schema.classes import Attribute
    from covey.controllers.schema.queries import Row


class Declarations:
    """The attributes that the classes of some rows declare. An undeclared value has the unit stored with it."""

    def __init__(self) -> None:
        self._variants: dict[str, dict[str, Attribute]] = {}
        self._column_units: dict[str, str] = {}

    async def fetch(self, session: Session, cls: str, rows: Sequence[Row]) -> None:
        """Fetch each variant of the class that the rows use, unless the output is raw."""
        if session.settings.output in ("json", "yaml"):
            return
        resources = session.resources()
        for row in sorted(rows, key=lambda row: row.class_version or 0):
            self._column_units |= row.units or {}
        for variant, row in {_variant(row): row for row in rows}.items():
            with suppress(CoveyError):
                # A row has a version only if the class differs between the nodes.
                call = resources.class_(cls=cls, of_node=row.node) if row.class_version else resources.class_(cls=cls)
                self._variants[variant] = {attribute.name: attribute for attribute in (await call).attributes}

    def is_dynamic(self, name: str) -> bool:
        """Whether an attribute is dynamic in any variant."""
        return any(name in variant and variant[name].kind == "dynamic" for variant in self._variants.values())

    def format_attribute(self, row: Row, name: str, last: bool = False) -> Any:
        """Format an attribute of a row, which may be unknown. With `last`, a null one comes with its last value."""
        declared = self._variants.get(_variant(row), {}).get(name)
        formatter = partial(_format_value, row, name, declared, self._column_units.get(name))
        if declared and declared.kind == "persistent" and not _was_discarded(row, declared):
            return formatter(row.attributes.get(name))
        return value_text(row, name, formatter, last=last, dynamic=declared is not None)


def _was_discarded(row: Row, attribute: Attribute) -> bool:
    """Return whether a persistent attribute is null because its discovered value did not match the class."""
    if attribute.name in (row.last_known or {}):
        return True
    if row.age_s is None:  # Its node has not responded, so the row has only the stored values.
        return False
    is_null = attribute.name in row.attributes and row.attributes[attribute.name] is None
    return is_null and not attribute.optional


def _format_value(row: Row, name: str, declared: Attribute | None, column_unit: str | None, value: Any) -> Any:
    """Format a value. Where the class differs between nodes or is unavailable, a number carries its unit."""
    unit = declared.unit if declared else (row.units or {}).get(name)
    kind = declared.type if declared else None
    if column_unit and kind != "duration" and type(value) in (int, float):
        if not unit:
            return f"{format_cell(value)} (no unit)"
        if factor := conversion_factor(unit, column_unit):
            value, unit = value * factor, column_unit
    text = format_quantity(value, unit, kind)
    if (row.class_version or not declared) and unit and isinstance(text, int | float):
        return f"{format_cell(text)} {unit}"
    return text


def _variant(row: Row) -> str:
    return f"{row.class_version} {row.units}"
