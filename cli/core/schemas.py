"""Converts the output formats in `schemas.yaml` to JSON Schema, for `covey explain` and the tests."""

from collections.abc import Iterable
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import msgspec
import yaml
from msgspec import inspect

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
SCALAR_NOTATIONS: dict[type[inspect.Type], str] = {
    inspect.BoolType: "bool",
    inspect.IntType: "int",
    inspect.FloatType: "number",
    inspect.StrType: "text",
}

BASE_KEY = "..."
"""The key of a result type whose fields an object has besides its own."""

RESULT_MODULES = {
    "bus": "covey.bus.server.interface",
    "backups": "covey.components.management.backups.interface",
    "failover": "covey.components.management.failover.interface",
}
"""The modules of result types that are not in `covey.components.interfaces`."""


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
    if isinstance(notation, str) and ":" in notation:
        return schema_of(_notation_of_result(notation))
    if isinstance(notation, str):
        return {"enum": notation.split("|")} if "|" in notation else dict(SCALAR_TYPES[notation])
    schema: Schema = {"type": "object", "properties": {}, "required": [], "additionalProperties": False}
    base = _notation_of_result(notation[BASE_KEY]) if BASE_KEY in notation else {}
    for key, inner in (base | notation).items():
        if key == BASE_KEY:
            continue
        name = key.removesuffix("~")
        field_schema = _or_null(schema_of(inner)) if name != key else schema_of(inner)
        if name.startswith("<"):
            schema["additionalProperties"] = field_schema
            continue
        if not name.startswith("("):
            schema["required"].append(name)
        schema["properties"][name.strip("()")] = field_schema
    return schema


def _notation_of_result(reference: str) -> dict[str, Any]:
    """Return the notation for a result type, such as `health:NodeStatus`. Its warnings go in the envelope."""
    module, name = reference.split(":")
    module = RESULT_MODULES.get(module, f"covey.components.interfaces.{module}")
    fields = _notation_of(inspect.type_info(resolve_name(f"{module}:{name}")))
    return {key: notation for key, notation in fields.items() if key.strip("()") != "warnings"}


def _notation_of(info: inspect.Type) -> Any:
    match info:
        case inspect.Metadata(extra_json_schema={"enum": values}):
            return "|".join(values)
        case inspect.Metadata(extra_json_schema={"format": "date-time"}):
            return "time"
        case inspect.Metadata():
            return _notation_of(info.type)
        case inspect.LiteralType():
            return "|".join(map(str, info.values))
        case inspect.StructType():
            return dict(_notation_of_field(field, info.cls.__struct_config__.omit_defaults) for field in info.fields)
        case inspect.CollectionType():
            return [_notation_of(info.item_type)]
        case inspect.TupleType():
            return [_common_notation(info.item_types)]
        case inspect.DictType():
            return {"<key>": _notation_of(info.value_type)}
        case inspect.UnionType():
            return _common_notation(info.types)
    return SCALAR_NOTATIONS.get(type(info), "any")


def _common_notation(alternatives: Iterable[inspect.Type]) -> Any:
    first, *others = (_notation_of(each) for each in alternatives if not isinstance(each, inspect.NoneType))
    if all(other == first for other in others):
        return first
    return "number" if all(each in ("int", "number") for each in (first, *others)) else "any"


def _notation_of_field(field: inspect.Field, omits_defaults: bool) -> tuple[str, Any]:
    notation = _notation_of(field.type)
    # msgspec reports no default for a field whose default is UNSET.
    defaults_to_unset = field.default is field.default_factory is msgspec.NODEFAULT
    may_be_omitted = not field.required and (defaults_to_unset or omits_defaults)
    key = f"({field.encode_name})" if may_be_omitted else field.encode_name
    may_be_null = isinstance(field.type, inspect.UnionType) and field.type.includes_none and notation != "any"
    return (f"{key}~" if may_be_null else key), notation


def _or_null(schema: Schema) -> Schema:
    if "enum" in schema:
        return {"enum": [*schema["enum"], None]}
    return {**schema, "type": [schema["type"], "null"]}
