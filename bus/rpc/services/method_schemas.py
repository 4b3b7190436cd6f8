"""The JSON Schemas with which `describe` reports a method's arguments and result. Each is complete in itself."""

import operator
from collections.abc import Awaitable, Callable
from functools import partial, reduce
from types import UnionType
from typing import Any, Union, get_args, get_origin

import msgspec
from covey.bus.annotations import evaluate_annotation
from covey.bus.values import models
from covey.bus.values.pydantic_types import list_members, list_parts
from covey.bus.values.type_schemas import Mode, describe_type, describe_with_pydantic, drop_secret_defaults
from covey.errors import CoveyError, UsageError


def describe_arguments(arguments_type: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the `properties` and `required` of an argument struct, and the `$defs` to which they refer."""
    try:
        schema = _make_schema(arguments_type)
    except TypeError:  # msgspec cannot write a default such as a path or a sentinel.
        fields = map(_describable_field, msgspec.structs.fields(arguments_type))
        schema = _make_schema(msgspec.defstruct(arguments_type.__name__, list(fields), kw_only=True))
    # msgspec puts the struct itself in `$defs`. That entry is needed only if a definition refers to the struct.
    definitions = schema["$defs"]
    name = schema["$ref"].removeprefix("#/$defs/")
    arguments = {key: value for key, value in definitions[name].items() if key in ("properties", "required")}
    is_recursive = msgspec.json.encode(schema["$ref"]) in msgspec.json.encode(definitions)
    if not is_recursive:
        del definitions[name]
    if definitions:
        arguments["$defs"] = definitions
    return arguments


def read_result_type(handler: Callable[..., Any], *, is_collection: bool = False) -> Any:
    """Return the type of a handler's result, or Any if it is unknown.

    With `is_collection`, return that of the items which it yields or lists.
    """
    try:
        declared = _awaited_type(evaluate_annotation(handler, "return"))
        list_parts(declared)  # This evaluates the aliases and records in it.
        if not is_collection:
            return declared
        items = [each for member in list_members(declared) for each in list_members(get_args(member)[0])]
        return Union[*(each for each in items if each is not CoveyError)]
    except Exception:  # Serving does not depend on this annotation, so it can be any expression.
        return Any


def describe_result(result_type: Any) -> dict[str, Any]:
    """Return the schema of what is sent for a type, or the empty schema, which allows anything, if it is unknown."""
    try:
        try:
            return _make_schema(result_type, "serialization")
        except UsageError:  # A type that cannot be received, such as an ambiguous union, can still be sent.
            schema = describe_with_pydantic(result_type, "serialization")
            drop_secret_defaults(schema)
            return schema
    except Exception:  # Serving does not depend on this annotation, so it can be any expression.
        return {}


def _describable_field(field: msgspec.structs.FieldInfo) -> tuple[str, Any, Any]:
    """Return a field's definition for `msgspec.defstruct`, without the parts that JSON Schema cannot express.

    A type for which no schema can be made becomes `Any`. A default that cannot be serialized becomes `UNSET`.
    """
    annotation = field.type
    try:
        _make_schema(annotation)
    except TypeError:
        annotation = Any
    default = field.default
    if not field.required:
        try:
            msgspec.to_builtins(default)
        except TypeError:
            default = msgspec.UNSET
    return field.name, annotation, msgspec.field(default=default, name=field.encode_name)


def _awaited_type(annotation: Any) -> Any:
    """Replace futures and other awaitables by the types of their results, also within a union."""
    origin = get_origin(annotation)
    if origin in (Union, UnionType):
        return reduce(operator.or_, map(_awaited_type, get_args(annotation)))
    if isinstance(origin, type) and issubclass(origin, Awaitable):
        return get_args(annotation)[-1]
    return annotation


def _make_schema(annotation: Any, mode: Mode = "validation") -> dict[str, Any]:
    schema = msgspec.json.schema(models.adapt(annotation), schema_hook=partial(describe_type, mode=mode))
    drop_secret_defaults(schema)
    return schema
