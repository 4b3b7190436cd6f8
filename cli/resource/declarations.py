"""Format attribute values by the class of each row's own node, since versions can differ during an upgrade."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from ...config.display_units import format_quantity
from ...errors import CoveyError
from ..core.output import format_cell
from ..core.session import Session
from .unknown_values import value_text

Row = Mapping[str, Any]


class Declarations:
    """The declared attributes behind some rows. Without a declaration, a value has the unit stored with it."""

    def __init__(self) -> None:
        self._variants: dict[str, dict[str, Row]] = {}

    async def fetch(self, session: Session, cls: str, rows: Sequence[Row]) -> None:
        """Fetch each variant of the class that the rows use, unless the output is raw."""
        if session.settings.output in ("json", "yaml"):
            return
        for variant, row in {_variant(row): row for row in rows}.items():
            target = {"of_node": row["node"]} if "class_version" in row else {}
            with suppress(CoveyError):
                description = await session.call("resources", "class", cls=cls, **target)
                self._variants[variant] = {entry["name"]: entry for entry in description["attributes"]}

    def is_dynamic(self, name: str) -> bool:
        """Whether an attribute is dynamic in any variant."""
        return any(attributes.get(name, {}).get("kind") == "dynamic" for attributes in self._variants.values())

    def format_attribute(self, row: Row, name: str, last: bool = False) -> Any:
        """Format an attribute of a row, which may be unknown. With `last`, a null one comes with its last value."""
        kind = self._variants.get(_variant(row), {}).get(name, {}).get("kind")
        formatter = partial(self.format_value, row, name)
        if kind == "dynamic":  # The row of a node that is down lacks dynamic attributes.
            row = {**row, "attributes": {name: None, **row["attributes"]}}
        return (
            formatter(row["attributes"].get(name))
            if kind == "persistent"
            else value_text(row, name, formatter, last=last)
        )

    def format_value(self, row: Row, name: str, value: Any) -> Any:
        """Format a value. Where the class differs between nodes or is unavailable, a number carries its unit."""
        declaration = self._variants.get(_variant(row), {}).get(name, {})
        unit = declaration.get("unit") if declaration else row.get("units", {}).get(name)
        text = format_quantity(value, unit, declaration.get("type"))
        if ("class_version" in row or not declaration) and unit and isinstance(text, int | float):
            return f"{format_cell(text)} {unit}"
        return text


def _variant(row: Row) -> str:
    return f"{row.get('class_version')} {row.get('units')}"
