"""The JSON Schema of the node configuration, generated from the model for `covey config schema`.

It accepts every valid file, including `${env:…}` in any value, but omits duration limits and cross-field rules.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from pydantic import BaseModel

from .fields.field_types import BUILT_IN_SOURCES
from .node import AnyOptions, ComponentModels, NodeConfig, OptionsOf

_DIALECT = "https://json-schema.org/draft/2020-12/schema"
_VARIABLE = {"type": "string", "pattern": r"\$\{env:"}
_ABOUT = ("description", "default", "examples")
_FORMED = ("pattern", "enum", "const")


def node_schema(
    *,
    controllers: Collection[str] | None = None,
    components: ComponentModels | None = None,
    identity_sources: Collection[str] | None = None,
    options_of: OptionsOf | None = None,
) -> dict[str, Any]:
    """Return the schema (draft 2020-12). An argument of None allows any name or any options."""
    schema = NodeConfig.model_json_schema()
    if controllers is not None:
        settings = schema["properties"]["controllers"]
        settings["properties"] = dict.fromkeys(sorted(controllers), settings["additionalProperties"])
        settings["additionalProperties"] = False
        if options_of is not None:
            for name in controllers:
                settings["properties"][name] = _with_options(schema["$defs"], name, options_of(name))
    if components is not None:
        settings = schema["properties"]["components"]
        settings["properties"] = dict.fromkeys(sorted(components), settings["additionalProperties"])
        settings["additionalProperties"] = False
    if identity_sources is not None:
        schema["$defs"]["NodeSection"]["properties"]["identity"]["anyOf"] = _identity(identity_sources)
    _require_unless_cluster(schema)
    parts = {name: _tidy(part) for name, part in schema.pop("$defs").items()}
    return {"$schema": _DIALECT, "title": "covey node", **_tidy(schema), "$defs": parts}


def _require_unless_cluster(schema: dict[str, Any]) -> None:
    """A file with a `cluster` section may omit the settings that are otherwise required."""
    node = {"required": schema["$defs"]["NodeSection"].pop("required")}
    schema["if"] = {"required": ["cluster"], "properties": {"cluster": {"type": "object"}}}
    schema["else"] = {"required": schema.pop("required"), "properties": {"node": node}}


def _with_options(parts: dict[str, Any], name: str, model: type[BaseModel] | None) -> dict[str, Any]:
    """The settings of one controller, its own options among them; their parts are added to `parts`."""
    if model is AnyOptions:
        return {"$ref": "#/$defs/ControllerSettings"}
    general = parts["ControllerSettings"]
    own: dict[str, Any] = {"type": "object", "maxProperties": 0}
    if model is not None:
        own = model.model_json_schema(ref_template=f"#/$defs/{name}.{{model}}")
        parts.update({f"{name}.{part}": found for part, found in own.pop("$defs", {}).items()})
    return {**general, "properties": {**general["properties"], "options": own}}


def _identity(sources: Collection[str]) -> list[dict[str, Any]]:
    text = {"type": "string", "minLength": 1}
    shapes: dict[str, dict[str, Any]] = {
        "file": text,
        "value": text,
        "command": {"type": "array", "items": text, "minItems": 1},
    }
    alone = [name for name in sorted(sources) if not BUILT_IN_SOURCES.get(name)]
    valued = {name: shapes.get(name, {}) for name in sorted(sources) if BUILT_IN_SOURCES.get(name) != ""}
    section = {"type": "object", "properties": valued, "additionalProperties": False}
    return [{"enum": alone}, {**section, "minProperties": 1, "maxProperties": 1}]


def _tidy(schema: dict[str, Any]) -> dict[str, Any]:
    """Drop the titles (they repeat the keys) and allow variables where text of any form would not do."""
    found = {key: value for key, value in schema.items() if key != "title"}
    if "properties" in found:
        found["properties"] = {name: _tidy(field) for name, field in found["properties"].items()}
    for key in ("items", "additionalProperties"):
        if isinstance(found.get(key), dict):
            found[key] = _tidy(found[key])
    if "anyOf" in found:
        found["anyOf"] = [_tidy(choice) for choice in found["anyOf"]]
    if found.get("type") in ("integer", "number", "boolean") or any(key in found for key in _FORMED):
        about = {key: found.pop(key) for key in _ABOUT if key in found}
        return {**about, "anyOf": [found, _VARIABLE]}
    return found
