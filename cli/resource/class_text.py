"""The tables of `covey resource class`."""

from collections.abc import Iterator
from typing import Any

from covey.bus.text.display_units import format_duration, format_quantity
from covey.cli.core.output import Block, Fields, Table, format_cell

Entry = dict[str, Any]
"""An attribute, a field or an action as the resource manager describes it."""

_DURATION_SUFFIXES = ("_every", "_deadline", "settle")

_MERGED_KEYS = ("many", "has_default", "enum", "min", "max", "fields", "values")
"""Keys that have no column of their own."""


def class_text(data: dict[str, Any]) -> list[Block]:
    """Format a class description. It is plain data, because the columns are those of the fields that it has."""
    data = data | {"nodes": data["node_names"]} if "node_names" in data else data
    scalars = [(name, value) for name, value in data.items() if name not in ("attributes", "actions", "node_names")]
    head = [
        (n.replace("_", " "), (format_duration(v) if v else None) if n.endswith(_DURATION_SUFFIXES) else v)
        for n, v in scalars
    ]
    attributes = [row for entry in data.get("attributes", ()) for row in _attribute_rows(entry["name"], entry)]
    actions = [_action_row(entry) for entry in data.get("actions", ())]
    return [Fields(head), *_table("attribute", attributes), *_table("action", actions)]


def _table(noun: str, rows: list[Entry]) -> list[Block]:
    if not rows:
        return []
    present = dict.fromkeys(["name", *(key for row in rows for key in row)])
    columns = sorted(present, key=lambda key: key == "summary")  # The longest column comes last.
    return ["", Table([noun, *columns[1:]], [tuple(row.get(column) for column in columns) for row in rows])]


def _attribute_rows(name: str, entry: Entry) -> Iterator[Entry]:
    """Yield the row of an attribute, then those of its parts, named `Owner.Name` or `Labels.*`."""
    row = {key: value for key, value in entry.items() if key not in _MERGED_KEYS} | {
        "name": name,
        "type": _format_type(entry),
    }
    if entry.get("default") is not None:
        row["default"] = _format_value(entry["default"], entry)
    yield row | ({"allowed": _format_allowed(entry)} if _format_allowed(entry) else {})
    for field in entry.get("fields", ()):
        yield from _attribute_rows(f"{name}.{field['name']}", field)
    if set(entry.get("values") or ()) - {"name", "type", "many"}:
        yield from _attribute_rows(f"{name}.*", entry["values"])


def _action_row(entry: Entry) -> Entry:
    row = dict(entry)
    for part in ("arguments", "result"):
        if entry.get(part):
            row[part] = _format_fields(entry[part])
    if "deadline" in entry:
        row["deadline"] = format_duration(entry["deadline"])
    return row


def _format_fields(fields: list[Entry]) -> str:
    """Format fields on one line: `Line: string, Times: uint32 (1 to 9) = 1`."""
    return ", ".join(
        f"{field['name']}: {_format_full_type(field)}"
        + (f" = {_format_value(field.get('default'), field)}" if field.get("has_default") else "")
        for field in fields
    )


def _format_full_type(entry: Entry) -> str:
    text = entry["type"]
    if entry.get("fields"):
        text = f"{{{_format_fields(entry['fields'])}}}"
    elif entry.get("values"):
        text = f"map of {_format_full_type(entry['values'])}"
    text = ("optional " if entry.get("optional") else "") + ("list of " if entry.get("many") else "") + text
    text += f" in {entry['unit']}" if entry.get("unit") else ""
    return f"{text} ({_format_allowed(entry)})" if _format_allowed(entry) else text


def _format_type(entry: Entry) -> str:
    text = f"map of {_format_type(entry['values'])}" if entry.get("values") else str(entry["type"])
    return f"list of {text}" if entry.get("many") else text


def _format_allowed(entry: Entry) -> str:
    if entry.get("enum"):
        return " | ".join(map(format_cell, entry["enum"]))
    minimum, maximum = (_format_value(entry[key], entry) if key in entry else "" for key in ("min", "max"))
    if minimum and maximum:
        return f"{minimum} to {maximum}"
    return f"at least {minimum}" if minimum else f"at most {maximum}" if maximum else ""


def _format_value(value: Any, entry: Entry) -> str:
    return format_cell(format_quantity(value, entry.get("unit"), entry["type"]))
