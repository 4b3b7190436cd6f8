"""Converts the output formats in `schemas.yaml` to JSON Schema, for `covey explain` and the tests."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import yaml

Schema = dict[str, Any]

DIALECT = "https://json-schema.org/draft/2020-12/schema"
SCALAR_TYPES: dict[str, Schema] = {
    "any": {},
    "bool": {"type": "boolean"},
    "int": {"type": "integer"},
    "number": {"type": "number"},
    "text": {"type": "string"},
    "time": {"type": "string", "format": "date-time"},
}


@cache
def schemas() -> dict[str, Schema]:
    """Return schemas by name, e.g. `covey/node.ls/1`. Each describes an enveloped result or a line of a stream."""
    text = Path(__file__).with_name("schemas.yaml").read_text(encoding="utf-8")
    file = yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    variants: dict[str, list[Schema]] = {}
    for usage, notation in {"error": file["error"], **file["answers"]}.items():
        name, title = _name_and_title(usage)
        schema = schema_of(notation if usage == "error" else {**file["envelope"], "data": notation})
        schema["properties"]["schema"] = {"const": name}
        variants.setdefault(name, []).append({"title": title, **schema})
    for usage, notation in file["lines"].items():
        name, title = _name_and_title(usage)
        variants.setdefault(name, []).append({"title": f"{title}: a line", **schema_of(notation)})
    return {
        name: {"$schema": DIALECT, **(alternatives[0] if len(alternatives) == 1 else {"anyOf": alternatives})}
        for name, alternatives in variants.items()
    }


def _name_and_title(usage: str) -> tuple[str, str]:
    """Return the schema's name and its title: `log.show --follow` is one of `covey/log.show/1`."""
    command, _, variant = usage.partition(" ")
    return f"covey/{command}/1", f"covey {command.replace('.', ' ')} {variant}".rstrip()


def schema_of(notation: Any) -> Schema:
    """Convert the notation of `schemas.yaml` to JSON Schema."""
    if isinstance(notation, list):
        (item,) = notation
        return {"type": "array", "items": schema_of(item)}
    if isinstance(notation, str):
        return {"enum": notation.split("|")} if "|" in notation else dict(SCALAR_TYPES[notation])
    schema: Schema = {"type": "object", "properties": {}, "required": [], "additionalProperties": False}
    for key, inner in notation.items():
        name = key.removesuffix("~")
        field_schema = _or_null(schema_of(inner)) if name != key else schema_of(inner)
        if name.startswith("<"):
            schema["additionalProperties"] = field_schema
            continue
        if not name.startswith("("):
            schema["required"].append(name)
        schema["properties"][name.strip("()")] = field_schema
    return schema


def _or_null(schema: Schema) -> Schema:
    """Make a schema nullable."""
    if "enum" in schema:
        return {"enum": [*schema["enum"], None]}
    return {**schema, "type": [schema["type"], "null"]}
