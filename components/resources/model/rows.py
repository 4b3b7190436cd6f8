"""Builds, sorts and searches the rows of `resource ls`. Pure: no I/O."""

from collections.abc import Iterable, Mapping
from typing import Any

from covey.bus.rpc.typed.results import Maybe, Result
from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.registry import RegistryEntry
from covey.controllers.schema.key_notation import format_named_key, key_text, names_resource, value_text
from covey.controllers.schema.queries import LastKnown, Row
from covey.errors import Ambiguous, ResourceNotFound
from msgspec import UNSET


class DynamicValues(Result, frozen=True, kw_only=True):
    """The dynamic attributes of a resource, and what else they add to its `Row`. `warning` concerns the whole class."""

    unreadable: Maybe[bool] = UNSET
    unreadable_since: Maybe[str] = UNSET
    last_known: Maybe[dict[str, LastKnown]] = UNSET
    unapplied: Maybe[dict[str, Any]] = UNSET
    warning: Maybe[str] = UNSET
    id: str
    attributes: dict[str, Any]
    age_s: float | None
    reason: str
    gone: Maybe[bool] = UNSET
    since: Maybe[str] = UNSET


def stored_rows(entries: Iterable[RegistryEntry], node: int | None = None, gone: bool = False) -> list[Row]:
    """Convert registry entries to sorted rows. Gone resources are included only if `gone` is set."""
    rows = []
    for entry in entries:
        value = entry.value
        if not isinstance(value, dict) or (node is not None and value.get("node") != node):
            continue
        if value.get("gone") and not gone:
            continue
        rows.append(
            Row(
                value["class"],
                value["id"],
                value["key"],
                value["node"],
                attributes={**value["key"], **value["attributes"]},
                age_s=None,
                unapplied=value.get("unapplied") or UNSET,
                gone=value.get("gone") or UNSET,
                since=value.get("since") or UNSET,
                units=value.get("units", UNSET),
            )
        )
    return sort_rows(rows)


def sort_rows(rows: Iterable[Row]) -> list[Row]:
    """Sort rows by node and key."""
    return sorted(rows, key=lambda row: (row.node, _key_order(row.key), row.id))


def add_values(rows: Iterable[Row], node: int, entries: Iterable[DynamicValues]) -> None:
    """Merge a node's dynamic attributes into its rows."""
    by_id = {entry.id: entry for entry in entries}
    for row in rows:
        entry = by_id.get(row.id) if row.node == node else None
        if entry is not None and not row.gone:
            row.attributes |= entry.attributes
            add_state(row, entry)


def add_state(row: Row, entry: DynamicValues) -> None:
    """Copy all that a node says about a resource into its row, except the attributes."""
    row.age_s = entry.age_s
    row.reason = entry.reason or UNSET
    row.unreadable = entry.unreadable
    row.unreadable_since = entry.unreadable_since
    row.last_known = entry.last_known
    row.unapplied = entry.unapplied or row.unapplied
    row.gone = entry.gone
    row.since = entry.since


def find_row(rows: Iterable[Row], cls: str, key: str, names: NodeNames) -> Row:
    """Find a row by key value, NAME=VALUE,… or id. Raises ResourceNotFound or Ambiguous."""
    rows = list(rows)
    matches = [row for row in rows if names_resource(key, row.id, row.key)]
    # A gone resource counts only if no existing one has the key.
    matches = [row for row in matches if not row.gone] or matches
    if len(matches) > 1:
        nodes = sorted({row.node for row in matches})
        raise Ambiguous(
            f"{cls} '{key}' is on {names.format(nodes)}", f"add --node, for example --node {names[nodes[0]]}"
        )
    if not matches:
        keys = [row.key for row in rows if not row.gone]
        available = sorted({f"'{format_named_key(key)}'" if len(key) > 1 else key_text(key) for key in keys})
        examples = ", ".join(available[:5]) + (", …" if len(available) > 5 else "")
        raise ResourceNotFound(
            f"there is no {cls} '{key}'", f"available: {examples}" if available else f"no {cls} resources exist"
        )
    return matches[0]


def _key_order(key: Mapping[str, Any]) -> tuple[tuple[int, float, str], ...]:
    """Sort numbers numerically and before other values. Rows of different class versions can mix both types."""
    return tuple(
        (0, float(value), "") if isinstance(value, int | float) else (1, 0.0, value_text(value))
        for value in key.values()
    )
