"""The JSON Schema of the node configuration, generated from the model for `covey config schema`.

It accepts every valid file, including `${env:…}` in any value, but omits duration limits and cross-field rules.
"""

from collections.abc import Collection
from typing import Any

from pydantic import BaseModel

from .fields.field_types import BUILT_IN_SOURCES
from .node import AnyOptions, ComponentModels, NodeConfig, OptionsOf

_DIALECT = "https://json-schema.org/draft/2020-12/schema"
_VARIABLE = {"type": "string", "pattern": r"\$\{env:"}
_ANNOTATION_KEYS = ("description", "default", "examples")
_STRING_CONSTRAINTS = ("pattern", "enum", "const")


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
                settings["properties"][name] = _controller_schema(schema["$defs"], name, options_of(name))
    if components is not None:
        settings = schema["properties"]["components"]
        settings["properties"] = dict.fromkeys(sorted(components), settings["additionalProperties"])
        settings["additionalProperties"] = False
    if identity_sources is not None:
        schema["$defs"]["NodeSection"]["properties"]["identity"]["anyOf"] = _identity_schemas(identity_sources)
    _require_unless_cluster(schema)
    definitions = {name: _finalize(definition) for name, definition in schema.pop("$defs").items()}
    return {"$schema": _DIALECT, "title": "covey node", **_finalize(schema), "$defs": definitions}


def _require_unless_cluster(schema: dict[str, Any]) -> None:
    """A file with a `cluster` section may omit the settings that are otherwise required."""
    node = {"required": schema["$defs"]["NodeSection"].pop("required")}
    schema["if"] = {"required": ["cluster"], "properties": {"cluster": {"type": "object"}}}
    schema["else"] = {"required": schema.pop("required"), "properties": {"node": node}}


def _controller_schema(definitions: dict[str, Any], name: str, model: type[BaseModel] | None) -> dict[str, Any]:
    """Return the schema of one controller's settings, and add its options' sub-models to `definitions`."""
    if model is AnyOptions:
        return {"$ref": "#/$defs/ControllerSettings"}
    general = definitions["ControllerSettings"]
    options: dict[str, Any] = {"type": "object", "maxProperties": 0}
    if model is not None:
        options = model.model_json_schema(ref_template=f"#/$defs/{name}.{{model}}")
        definitions.update(
            {f"{name}.{model_name}": definition for model_name, definition in options.pop("$defs", {}).items()}
        )
    return {**general, "properties": {**general["properties"], "options": options}}


def _identity_schemas(sources: Collection[str]) -> list[dict[str, Any]]:
    text = {"type": "string", "minLength": 1}
    shapes: dict[str, dict[str, Any]] = {
        "file": text,
        "value": text,
        "command": {"type": "array", "items": text, "minItems": 1},
    }
    without_value = [name for name in sorted(sources) if not BUILT_IN_SOURCES.get(name)]
    with_value = {name: shapes.get(name, {}) for name in sorted(sources) if BUILT_IN_SOURCES.get(name) != ""}
    section = {"type": "object", "properties": with_value, "additionalProperties": False}
    return [{"enum": without_value}, {**section, "minProperties": 1, "maxProperties": 1}]


def _finalize(schema: dict[str, Any]) -> dict[str, Any]:
    """Drop the titles, which repeat the keys, and allow `${env:…}` wherever an arbitrary string is invalid."""
    result = {key: value for key, value in schema.items() if key != "title"}
    if "properties" in result:
        result["properties"] = {name: _finalize(field) for name, field in result["properties"].items()}
    for key in ("items", "additionalProperties"):
        if isinstance(result.get(key), dict):
            result[key] = _finalize(result[key])
    if "anyOf" in result:
        result["anyOf"] = [_finalize(choice) for choice in result["anyOf"]]
    if result.get("type") in ("integer", "number", "boolean") or any(key in result for key in _STRING_CONSTRAINTS):
        annotations = {key: result.pop(key) for key in _ANNOTATION_KEYS if key in result}
        return {**annotations, "anyOf": [result, _VARIABLE]}
    return result
