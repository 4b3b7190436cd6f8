"""The rows of `resource ls`: `{class, id, key, node, attributes, age_s}`. Pure: no I/O.

`attributes` includes the key. `age_s` is the age of the dynamic attributes (or of the discovery, if there are none),
and None if the node did not respond. A row has each of the `OPTIONAL_FIELDS` only while it applies.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ....controllers.schema.key_notation import format_named_key, key_text, names_resource, value_text
from ....errors import Ambiguous, ResourceNotFound

OPTIONAL_FIELDS = ("reason", "unreadable", "unreadable_since", "last_known", "unapplied", "gone", "since")


def optional_fields(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the optional row fields in a node's entry for a resource."""
    return {name: entry[name] for name in OPTIONAL_FIELDS if entry.get(name)}


def stored_rows(
    items: Iterable[Mapping[str, Any]], node: int | None = None, gone: bool = False
) -> list[dict[str, Any]]:
    """Convert registry items to sorted rows. Gone resources are included only if `gone` is set."""
    rows = []
    for item in items:
        value = item["value"]
        if not isinstance(value, dict) or (node is not None and value.get("node") != node):
            continue
        if value.get("gone") and not gone:
            continue
        row = {
            "class": value["class"],
            "id": value["id"],
            "key": dict(value["key"]),
            "node": value["node"],
            "attributes": {**value["key"], **value["attributes"]},
            "age_s": None,
        }
        rows.append(row | optional_fields(value) | ({"units": value["units"]} if "units" in value else {}))
    return sort_rows(rows)


def sort_rows(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort rows by node and key."""
    return sorted(rows, key=lambda row: (row["node"], _key_order(row["key"]), row["id"]))


def add_values(rows: Iterable[dict[str, Any]], node: int, entries: Iterable[Mapping[str, Any]]) -> None:
    """Merge a node's dynamic attributes into its rows."""
    by_id = {entry["id"]: entry for entry in entries}
    for row in rows:
        entry = by_id.get(row["id"]) if row["node"] == node else None
        if entry is not None and not row.get("gone"):
            row["attributes"] |= entry["attributes"]
            row["age_s"] = entry["age_s"]
            row |= optional_fields(entry)


def find_row(rows: Iterable[dict[str, Any]], cls: str, key: str) -> dict[str, Any]:
    """Find a row by key value, NAME=VALUE,… or id. Raises ResourceNotFound or Ambiguous."""
    rows = list(rows)
    matches = [row for row in rows if names_resource(key, row["id"], row["key"])]
    # A gone resource counts only if no existing one has the key.
    matches = [row for row in matches if not row.get("gone")] or matches
    if len(matches) > 1:
        nodes = sorted({row["node"] for row in matches})
        raise Ambiguous(
            f"{cls} '{key}' is on nodes {', '.join(map(str, nodes))}", f"add --node, for example --node {nodes[0]}"
        )
    if not matches:
        keys = [row["key"] for row in rows if not row.get("gone")]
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
