"""Lets pydantic validate the parts of an annotation that are pydantic's, while msgspec decodes the rest.

msgspec ignores pydantic's constraints and refuses many unions, but it passes any class that it does not know to its
`dec_hook`. So `adapt` replaces each such part by a `StandIn`, which is such a class. An annotation without such parts
stays as it is, and so does a model, for which msgspec calls the hook anyway.
"""

import dataclasses
import inspect
import logging
import sys
from collections.abc import Callable, Iterator
from enum import EnumType
from functools import cache, lru_cache, partial
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from covey.errors import CoveyError, InternalError, UsageError

from .annotations import read_parameters
from .pydantic_aliases import refusing_lost_fields

log = logging.getLogger(__name__)

MAX_CACHED_ANNOTATIONS = 1024

PACKAGES = frozenset({"pydantic", "pydantic_core", "annotated_types"})
"""The packages that define pydantic's types and constraints."""

STRUCT_OPTIONS = ("array_like", "forbid_unknown_fields", "tag", "tag_field")
"""The options of a struct that determine which data it accepts."""

DecodeHook = Callable[[Any, Any], Any]


class StandIn(type):
    """A class that takes the place of the annotation `original`. `validate` turns plain data into such a value."""

    original: Any
    validate: Callable[[Any], Any]
    json_schema: Callable[[], dict[str, Any]] | None
    """None for a record, which msgspec can describe."""

    def __instancecheck__(cls, instance: object) -> bool:
        """Accept any result of `validate`, which msgspec requires to be an instance."""
        return True


class _Field(NamedTuple):
    """A field of a *record*, which is a struct, a dataclass, an attrs class, a named tuple or a typed dict.

    If the `default` is UNSET, the field is optional, and the record's constructor does not get it.
    """

    name: str
    encode_name: str
    annotation: Any
    default: Any


def is_model(annotation: object) -> bool:
    """Whether a type is a pydantic model."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(annotation, type) and issubclass(annotation, pydantic.BaseModel)


def is_pydantics(part: object) -> bool:
    """Whether a class, or an item of `Annotated`, comes from pydantic or tells it how to validate."""
    package = str(getattr(part, "__module__", "")).partition(".")[0]
    return package in PACKAGES or hasattr(part, "__get_pydantic_core_schema__") or _has_own_fields(part)


def _has_own_fields(part: object) -> bool:
    """Whether this is a pydantic model or dataclass."""
    return hasattr(part, "__pydantic_fields__")


def _is_field_call(default: object) -> bool:
    """Whether a default value is `pydantic.Field(...)`."""
    fields = sys.modules.get("pydantic.fields")
    return fields is not None and isinstance(default, fields.FieldInfo)


def read_default(annotation: Any, default: Any) -> tuple[Any, Any]:
    """Return a parameter's annotation with the constraints of `= Field(...)`, and its default for `defstruct`."""
    if not _is_field_call(default):
        return annotation, msgspec.NODEFAULT if default is inspect.Parameter.empty else default
    from pydantic import Field

    options = Field(description=default.description, discriminator=default.discriminator)
    annotation = Annotated[annotation, *default.metadata, options]
    if default.is_required():
        return annotation, msgspec.NODEFAULT
    return annotation, msgspec.field(default_factory=partial(default.get_default, call_default_factory=True))


def adapt(annotation: Any, hook: DecodeHook) -> Any:
    """Return the annotation for a msgspec decoder whose `hook` validates stand-ins; raises UsageError."""
    try:
        hash(annotation)
    except TypeError:
        return _adapt.__wrapped__(annotation, hook)
    return _adapt(annotation, hook)


@lru_cache(MAX_CACHED_ANNOTATIONS)
def _adapt(annotation: Any, hook: DecodeHook) -> Any:
    is_pydantic_loaded = "pydantic" in sys.modules or "annotated_types" in sys.modules
    if not (is_pydantic_loaded or _is_refused_by_msgspec(annotation)):
        return annotation
    if not any(map(_needs_pydantic, _list_parts(annotation))):
        return annotation
    if _needs_pydantic(annotation) or len(_union_members(annotation)) > 1:  # msgspec has no unions of stand-ins.
        return _make_validating_stand_in(annotation, hook)
    if (target := _alias_target(annotation)) is not None:
        return adapt(target, hook)
    if fields := read_fields(annotation):
        return _make_record_stand_in(annotation, fields, hook)
    return _map_arguments(annotation, partial(adapt, hook=hook))


# --- reading annotations ------------------------------------------------------------------------------------


def _needs_pydantic(part: Any) -> bool:
    """Whether msgspec would ignore or refuse this part of an annotation, whatever is nested in it."""
    if get_origin(part) is Annotated:
        return any(map(is_pydantics, part.__metadata__))
    if len(members := _union_members(part)) > 1:
        return any(map(is_model, members)) or _is_refused_by_msgspec(part)
    if get_origin(part) is Literal or isinstance(part, EnumType):  # msgspec allows only integers and strings in them.
        return _is_refused_by_msgspec(part)
    return is_pydantics(get_origin(part) or part) and not is_model(part)


def _is_refused_by_msgspec(annotation: Any) -> bool:
    try:
        msgspec.msgpack.Decoder(annotation)
    except TypeError:
        return True
    except NameError:  # The caller reports this when it makes its own decoder.
        pass
    return False


def _union_members(annotation: Any) -> list[Any]:
    """Return the members of a union, except those that only make it optional."""
    members = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else ()
    return [member for member in members if member not in (NoneType, msgspec.UnsetType)]


def _list_parts(annotation: Any) -> list[Any]:
    """Return an annotation and all that are nested in it, except within pydantic's own classes."""
    parts = [annotation]
    for part in parts:  # The list grows meanwhile.
        nested = list(get_args(part))
        if not is_pydantics(get_origin(part) or part):
            nested += [_alias_target(part), *(field.annotation for field in read_fields(part))]
        parts += [each for each in nested if each not in parts]
    return parts


def has_secrets(annotation: Any) -> bool:
    """Whether an annotation has one of pydantic's secret types anywhere."""
    return any(hasattr(part, "get_secret_value") for part in _list_all_parts(annotation))


def has_models(annotation: Any) -> bool:
    """Whether an annotation has a pydantic model anywhere."""
    if "pydantic" not in sys.modules:
        return False
    try:
        return _has_models(annotation)
    except TypeError:  # It is not hashable.
        return _has_models.__wrapped__(annotation)


@lru_cache(MAX_CACHED_ANNOTATIONS)
def _has_models(annotation: Any) -> bool:
    return any(map(is_model, _list_all_parts(annotation)))


def _list_all_parts(annotation: Any) -> list[Any]:
    """Like `_list_parts`, but also look into models and stand-ins."""
    parts = [annotation]
    for part in parts:  # The list grows meanwhile.
        nested = _list_parts(part.original if isinstance(part, StandIn) else part)
        nested += [field.annotation for field in getattr(part, "__pydantic_fields__", {}).values()]
        parts += [each for each in nested if each not in parts]
    return parts


def _alias_target(annotation: Any) -> Any:
    """Return what a `NewType` or a `type` statement stands for, or None for any other annotation."""
    if hasattr(annotation, "__value__"):
        return _fill_in(annotation.__value__, annotation)
    return getattr(annotation, "__supertype__", None)


def _fill_in(annotation: Any, generic: Any) -> Any:
    """Replace the type variables in an annotation by the arguments of a generic class or alias, as in `Page[int]`."""
    arguments = dict(zip(getattr(get_origin(generic), "__parameters__", ()), get_args(generic), strict=False))
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    return _map_arguments(annotation, partial(_fill_in, generic=generic)) if arguments else annotation


def _map_arguments(annotation: Any, function: Callable[[Any], Any]) -> Any:
    """Apply a function to the types in the square brackets of an annotation, if it has any."""
    origin = get_origin(annotation)
    if origin is Annotated:
        return Annotated[function(annotation.__origin__), *annotation.__metadata__]
    arguments = tuple(map(function, get_args(annotation)))
    if arguments == get_args(annotation):
        return annotation
    return (Union if origin is UnionType else origin)[arguments if len(arguments) > 1 else arguments[0]]


def read_fields(annotation: Any) -> list[_Field]:
    """Return the fields of a record. Any other annotation has none."""
    cls = get_origin(annotation) or annotation
    try:
        declared = list(_declared_fields(cls)) if isinstance(cls, type) else []
    except NameError, TypeError:  # msgspec reports this when it reads the same annotations.
        return []
    fields = []
    for name, encode_name, hint, default in declared:
        filled_in = _fill_in(hint, annotation)
        if _is_field_call(default):
            fields.append(_Field(name, encode_name, *read_default(filled_in, default)))
        else:
            is_required = default is msgspec.NODEFAULT or default is inspect.Parameter.empty
            fields.append(_Field(name, encode_name, filled_in, msgspec.NODEFAULT if is_required else msgspec.UNSET))
    return fields


def _declared_fields(cls: Any) -> Iterator[_Field]:
    if issubclass(cls, msgspec.Struct):
        for field in msgspec.structs.fields(cls):
            default = msgspec.UNSET if field.default_factory is not msgspec.NODEFAULT else field.default
            yield _Field(field.name, field.encode_name, field.type, default)
    elif hasattr(cls, "__required_keys__"):
        for name, hint in get_type_hints(cls, include_extras=True).items():
            # `__required_keys__` misses these marks if the annotations are strings.
            mark = get_origin(hint)
            is_required = mark is Required or (name in cls.__required_keys__ and mark is not NotRequired)
            unmarked = get_args(hint)[0] if mark in (Required, NotRequired) else hint
            yield _Field(name, name, unmarked, msgspec.NODEFAULT if is_required else msgspec.UNSET)
    elif any(hasattr(cls, mark) for mark in ("__dataclass_fields__", "__attrs_attrs__", "_field_defaults")):
        hints = get_type_hints(cls, include_extras=True)
        for name, parameter in read_parameters(cls).items():
            yield _Field(name, name, hints.get(name, Any), parameter.default)


# --- stand-ins ----------------------------------------------------------------------------------------------


def _make_record_stand_in(annotation: Any, fields: list[_Field], hook: DecodeHook) -> StandIn:
    """Return a stand-in that decodes the fields of a record as a struct of adapted types, and then builds it."""
    cls = get_origin(annotation) or annotation
    options: dict[str, Any] = {"array_like": issubclass(cls, tuple)}
    if issubclass(cls, msgspec.Struct):
        options = {name: getattr(cls.__struct_config__, name) for name in STRUCT_OPTIONS}

    @cache  # The struct is made on first use, because a record can contain itself.
    def make_struct() -> Any:
        # The struct's fields are numbered, because a typed dict's keys need not be identifiers.
        names = {f"field{number}": field.encode_name for number, field in enumerate(fields)}
        definitions = [
            (name, adapt(field.annotation, hook), field.default) for name, field in zip(names, fields, strict=True)
        ]
        return msgspec.defstruct(cls.__name__, definitions, kw_only=True, rename=names, **options)

    def build(data: Any) -> Any:
        values = zip(fields, msgspec.structs.astuple(_convert(data, make_struct(), hook)), strict=True)
        return cls(**{field.name: value for field, value in values if value is not msgspec.UNSET})

    return StandIn(cls.__name__, (), {"original": annotation, "validate": build, "json_schema": None})


@lru_cache(MAX_CACHED_ANNOTATIONS)
def find_validator(annotation: Any, hook: DecodeHook) -> Callable[[Any], Any] | None:
    """Return pydantic's validator for a class that msgspec does not know, such as `IPv4Address`, if it has one."""
    is_unknown = _is_unknown_to_pydantic(get_origin(annotation) or annotation)
    return None if is_unknown else _make_validating_stand_in(annotation, hook).validate


def _make_validating_stand_in(annotation: Any, hook: DecodeHook) -> StandIn:
    from pydantic import PydanticUserError, TypeAdapter

    try:
        adapter = TypeAdapter(_adapt_for_pydantic(annotation, hook))
    except PydanticUserError as error:
        raise UsageError(f"pydantic cannot validate {annotation}: {error.message}") from None
    classes = [part for part in _list_parts(annotation) if _has_own_fields(part)]
    # A strict class would refuse plain data, and msgspec sends a dataclass's fields by name instead of by alias.
    validate_python = partial(
        refusing_lost_fields(adapter.core_schema, adapter.validate_python),
        strict=False if classes else None,
        by_name=any(map(dataclasses.is_dataclass, classes)) or None,
    )
    name = getattr(annotation, "__name__", "Union")
    validate = partial(_run_validator, name, validate_python)
    return StandIn(name, (), {"original": annotation, "validate": validate, "json_schema": adapter.json_schema})


def _adapt_for_pydantic(annotation: Any, hook: DecodeHook) -> Any:
    """Return an annotation in which msgspec decodes records, its own constraints and what pydantic does not know."""
    from pydantic import PlainValidator

    def leave_to_msgspec(part: Any) -> Any:
        return Annotated[Any, PlainValidator(lambda data: _convert(data, adapt(part, hook), hook))]

    if get_origin(annotation) is Annotated:
        limits = [item for item in annotation.__metadata__ if isinstance(item, msgspec.Meta)]
        if limits:
            return Annotated[leave_to_msgspec(Annotated[annotation.__origin__, *limits]), *annotation.__metadata__]
    elif is_pydantics(cls := get_origin(annotation) or annotation):
        return annotation
    elif read_fields(annotation) or _is_unknown_to_pydantic(cls):
        return leave_to_msgspec(annotation)
    return _map_arguments(annotation, partial(_adapt_for_pydantic, hook=hook))


def _is_unknown_to_pydantic(cls: Any) -> bool:
    from pydantic import PydanticUserError, TypeAdapter

    if isinstance(cls, type) and cls not in (Union, UnionType):
        try:
            TypeAdapter(cls)
        except PydanticUserError:
            return True
    return False


def _convert(data: Any, annotation: Any, hook: DecodeHook) -> Any:
    """Like `msgspec.convert`, but raise the ValueError that both libraries take for invalid data."""
    try:
        return msgspec.convert(data, annotation, dec_hook=hook)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def _run_validator(name: str, validate: Callable[[Any], Any], data: Any) -> Any:
    try:
        return validate(data)
    except Exception as error:
        raise explain_failure(name, error) from None


def explain_failure(name: str, error: Exception) -> Exception:
    """Return what to raise if validating the type `name` has failed. For bad data that is a ValueError without it."""
    from pydantic import ValidationError

    if isinstance(error, ValidationError):
        problems = ((".".join(map(str, detail["loc"])), detail["msg"]) for detail in error.errors()[:5])
        messages = (f"{location}: {message}" if location else message for location, message in problems)
        return ValueError("; ".join(messages))
    if isinstance(error, CoveyError):
        return error
    log.error("a validator of %s failed", name, exc_info=error)
    return InternalError(f"a validator of {name} raised {type(error).__name__}")
