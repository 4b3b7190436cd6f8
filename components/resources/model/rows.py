"""The rows of `resource ls`: `{class, id, key, node, attributes, age_s}`. Pure: no I/O.

`attributes` includes the key. `age_s` is the age of the dynamic attributes (or of the discovery, if there are none),
and None if the node did not respond. A row has each of the `REMARKS` only while it applies.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ....controllers.schema.key_notation import key_text, names_resource, value_text
from ....errors import Ambiguous, ResourceNotFound

REMARKS = ("reason", "unreadable", "unreadable_since", "last_known", "unapplied", "gone", "since")


def remarks(answer: Mapping[str, Any]) -> dict[str, Any]:
    """Return the optional row fields in a node's answer about a resource."""
    return {name: answer[name] for name in REMARKS if answer.get(name)}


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
        rows.append(row | remarks(value) | ({"units": value["units"]} if "units" in value else {}))
    return ordered(rows)


def ordered(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort rows by node and key."""
    return sorted(rows, key=lambda row: (row["node"], _key_order(row["key"]), row["id"]))


def add_values(rows: Iterable[dict[str, Any]], node: int, answers: Iterable[Mapping[str, Any]]) -> None:
    """Merge a node's dynamic attributes into its rows."""
    by_id = {answer["id"]: answer for answer in answers}
    for row in rows:
        answer = by_id.get(row["id"]) if row["node"] == node else None
        if answer is not None and not row.get("gone"):
            row["attributes"] |= answer["attributes"]
            row["age_s"] = answer["age_s"]
            row |= remarks(answer)


def pick(rows: Iterable[dict[str, Any]], cls: str, key: str) -> dict[str, Any]:
    """Find a row by key value, NAME=VALUE,… or id. Raises ResourceNotFound or Ambiguous."""
    rows = list(rows)
    found = [row for row in rows if names_resource(key, row["id"], row["key"])]
    # One that is gone matters only where nothing of that key is there.
    found = [row for row in found if not row.get("gone")] or found
    if len(found) > 1:
        nodes = sorted({row["node"] for row in found})
        raise Ambiguous(
            f"{cls} '{key}' is on nodes {', '.join(map(str, nodes))}", f"add --node, for example --node {nodes[0]}"
        )
    if not found:
        there = sorted({key_text(row["key"]) for row in rows if not row.get("gone")})
        some = ", ".join(there[:5]) + (", …" if len(there) > 5 else "")
        raise ResourceNotFound(
            f"there is no {cls} '{key}'", f"available: {some}" if there else f"no {cls} resources exist"
        )
    return found[0]


def _key_order(key: Mapping[str, Any]) -> tuple[tuple[int, float, str], ...]:
    """Numbers by size, everything else by its text: a key may have either, and rows of old versions both."""
    return tuple(
        (0, float(value), "") if isinstance(value, int | float) else (1, 0.0, value_text(value))
        for value in key.values()
    )
