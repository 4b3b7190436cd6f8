"""The JSON Schemas of the types that msgspec does not know, for what a method takes and for what it sends."""

import zlib
from functools import partial
from pathlib import PurePath
from typing import Annotated, Any, Literal, Union

from . import registered_types
from .arrays.dtypes import is_array_type
from .model_output import sends_computed_fields
from .pydantic_types import (
    StandIn,
    alias_target,
    class_of,
    has_secrets,
    is_pydantics,
    is_record,
    is_sent_as_list,
    map_arguments,
    read_fields,
)
from .result_annotations import is_secret

Mode = Literal["validation", "serialization"]


def describe_type(annotation: Any, mode: Mode) -> dict[str, Any]:
    """Return the schema of a type, as msgspec's `schema_hook`."""
    original = annotation.original if isinstance(annotation, StandIn) else annotation
    if isinstance(original, type) and issubclass(original, PurePath):
        return {"type": "string"}
    if is_array_type(original):
        return {"type": "array"}
    is_described = isinstance(annotation, StandIn) or is_pydantics(annotation)
    if not is_described or class_of(original) in registered_types.conversions:
        return {"description": "anything"}
    described = describe_with_pydantic(original, mode)
    if is_secret(original):  # `drop_secret_defaults` looks for this, which pydantic omits for a `Secret[T]`.
        described["format"] = "password"
    return described


def describe_with_pydantic(annotation: Any, mode: Mode) -> dict[str, Any]:
    """Return a schema that is complete in itself."""
    from pydantic import PydanticUserError, TypeAdapter

    name = getattr(annotation, "__name__", "Union")
    generator = _make_generator(sends_computed_fields(annotation))
    try:
        described = TypeAdapter(_translate(annotation, ())).json_schema(mode=mode, schema_generator=generator)
    except PydanticUserError:
        return {"title": name}
    if "$defs" in described:  # Types can have the same name, so the id that scopes the references has a checksum.
        described["$id"] = f"urn:covey:{name}:{zlib.crc32(repr(described).encode()):x}"
    return described or {"title": name}


def drop_secret_defaults(schema: Any) -> None:
    """Remove the default of each secret field from a schema. pydantic hides it only if it is a secret itself."""
    for part in _list_objects(schema):
        fields = part.get("properties")
        for field in fields.values() if isinstance(fields, dict) else ():
            if isinstance(field, dict) and any(each.get("format") == "password" for each in _list_objects(field)):
                field.pop("default", None)


def _list_objects(data: Any) -> list[dict[str, Any]]:
    """Return all objects in JSON data."""
    if isinstance(data, dict):
        return [data, *_list_objects(list(data.values()))]
    return [each for item in data for each in _list_objects(item)] if isinstance(data, list) else []


def _translate(annotation: Any, enclosing: tuple[Any, ...]) -> Any:
    """Return an annotation that pydantic knows, and whose values are sent in the same form."""
    from .pydantic_validation import as_typed_dict, is_known_to_pydantic

    cls = class_of(annotation)
    translate = partial(_translate, enclosing=(*enclosing, annotation))
    if annotation in enclosing or (isinstance(cls, type) and cls in registered_types.conversions):
        return Any
    if is_array_type(cls):
        return list[Any]
    if is_pydantics(cls) or cls is Literal:
        return annotation
    if is_record(annotation):
        return list[Any] if is_sent_as_list(cls) else as_typed_dict(cls, read_fields(annotation), translate)
    if (target := alias_target(annotation)) is not None:
        return translate(target)
    if cls not in (Union, Annotated) and isinstance(cls, type) and not is_known_to_pydantic(cls):
        return Any
    return map_arguments(annotation, translate)


def _make_generator(has_computed_fields: bool) -> Any:
    from pydantic.json_schema import GenerateJsonSchema
    from pydantic_core import PydanticOmit

    class Generator(GenerateJsonSchema):
        """Describes what covey sends, which is a dump in pydantic's Python mode that can be validated again."""

        ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}

        def is_instance_schema(self, schema: Any) -> Any:
            return {}

        def ser_schema(self, schema: Any) -> Any:
            return None if schema.get("when_used", "always").startswith("json") else super().ser_schema(schema)

        def json_schema(self, schema: Any) -> Any:
            return {"type": "string", "contentMediaType": "application/json"}

        def model_schema(self, schema: Any) -> Any:
            described = super().model_schema(schema)
            properties = described.get("properties", {})
            for field in read_fields(schema["cls"]):
                if has_secrets(field.annotation):  # The schema of a `Secret[T]` is that of `T`.
                    properties.get(field.key, {}).pop("default", None)
            return described

        def computed_field_schema(self, schema: Any) -> Any:
            if not has_computed_fields:
                raise PydanticOmit
            return super().computed_field_schema(schema)

    return Generator
