"""Reads annotations: their parts, the fields of their records, and which parts are pydantic's.

A *record* is a struct, a dataclass, an attrs class, a named tuple, a typed dict or a pydantic model.
"""

import dataclasses
import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Iterator
from enum import Enum, EnumType
from functools import lru_cache, partial
from types import NoneType, get_original_bases
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NotRequired,
    ReadOnly,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

MAX_CACHED_ANNOTATIONS = 1024

PACKAGES = frozenset({"pydantic", "pydantic_core", "annotated_types"})
"""The packages that define pydantic's types and constraints."""

HIDDEN_LABEL = "\0"
"""Starts the label of a step within a union, which an error's location omits."""


class StandIn(type):
    """A class that takes the place of the annotation `original`. `validate` turns plain data into such a value."""

    original: Any
    validate: Callable[[Any], Any]

    def __instancecheck__(cls, instance: object) -> bool:
        """Accept any result of `validate`, which msgspec requires to be an instance."""
        return True


class RecordField(NamedTuple):
    """A field of a record, which is sent under `key`.

    `make_default` is given only if the record's constructor would not fill in the default by itself.
    """

    name: str
    key: str
    annotation: Any
    is_required: bool
    make_default: Callable[[], Any] | None = None


def is_model(annotation: object) -> bool:
    """Whether a type is a pydantic model."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(annotation, type) and issubclass(annotation, pydantic.BaseModel)


def is_pydantics(part: object) -> bool:
    """Whether a class, or an item of `Annotated`, comes from pydantic or tells it how to validate."""
    package = str(getattr(part, "__module__", "")).partition(".")[0]
    return package in PACKAGES or hasattr(part, "__get_pydantic_core_schema__") or has_own_fields(part)


def has_own_fields(part: object) -> bool:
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

    options = Field(
        description=default.description,
        discriminator=default.discriminator,
        exclude=default.exclude,
        exclude_if=default.exclude_if,
    )
    annotation = Annotated[annotation, *default.metadata, options]
    if default.is_required():
        return annotation, msgspec.NODEFAULT
    return annotation, msgspec.field(default_factory=partial(default.get_default, call_default_factory=True))


def class_of(annotation: Any) -> Any:
    """Return an annotation without its square brackets."""
    return get_origin(annotation) or annotation


def is_union(annotation: Any) -> bool:
    """Whether an annotation is a union with more to choose from than a type and its absence."""
    return get_origin(annotation) is Union and len(set(map(id, get_args(annotation))) - _ABSENT) > 1


_ABSENT = {id(NoneType), id(msgspec.UnsetType)}


def needs_pydantic(part: Any) -> bool:
    """Whether msgspec would ignore or refuse this part of an annotation, whatever is nested in it."""
    if get_origin(part) is Annotated:
        return any(map(is_pydantics, part.__metadata__))
    if is_union(part):
        return any(map(is_model, list_members(part))) or is_refused_by_msgspec(part)
    if get_origin(part) is Literal or isinstance(part, EnumType):  # msgspec allows only integers and strings in them.
        return is_refused_by_msgspec(part)
    return is_pydantics(class_of(part)) and not is_model(part)


def is_refused_by_msgspec(annotation: Any) -> bool:
    """Whether msgspec cannot make a decoder for an annotation."""
    try:
        msgspec.msgpack.Decoder(annotation)
    except TypeError, RecursionError:
        return True
    except NameError:  # The caller reports this when it makes its own decoder.
        pass
    return False


def list_enum_literals(part: Any) -> list[Enum]:
    """Return the members of enums in a `Literal` that do not equal the value as which they are sent."""
    values = get_args(part) if get_origin(part) is Literal else ()
    return [value for value in values if isinstance(value, Enum) and value != value.value]


def list_changed_members(part: Any) -> list[Enum]:
    """Return the members of an enum or a `Literal` that pydantic would not recognize by what is sent for them."""
    if isinstance(part, EnumType):
        members: list[Enum] = list(part)
        return [member for member in members if read_sent_value(member) != member.value]
    return list_enum_literals(part)


def read_sent_value(member: Enum) -> Any:
    """Return the plain data that arrives for a member of an enum, such as a list for a tuple."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(member.value, enc_hook=str))


def list_members(annotation: Any) -> list[Any]:
    """Return the alternatives that an annotation allows, looking through aliases and unions."""
    if (target := alias_target(annotation)) is not None:
        return list_members(target)
    if get_origin(annotation) is Union:
        return [each for member in get_args(annotation) for each in list_members(member)]
    return [annotation]


def strip_metadata(annotation: Any) -> Any:
    """Return the type of an `Annotated`, or any other annotation as it is."""
    return annotation.__origin__ if get_origin(annotation) is Annotated else annotation


def list_parts(annotation: Any, *, enters_models: bool = False) -> list[Any]:
    """Return an annotation and all that are nested in it. `enters_models` looks into pydantic's parts too."""
    parts = [annotation]
    for part in parts:  # The list grows meanwhile.
        nested = [part.original] if enters_models and isinstance(part, StandIn) else list(get_args(part))
        if enters_models or not is_pydantics(class_of(part)):
            nested += [alias_target(part), *(field.annotation for field in read_fields(part))]
        parts += [each for each in nested if each is not None and each not in parts]
    return parts


def has_secrets(annotation: Any) -> bool:
    """Whether an annotation has one of pydantic's secret types anywhere."""
    return any(hasattr(part, "get_secret_value") for part in list_parts(annotation, enters_models=True))


def has_models(annotation: Any) -> bool:
    """Whether an annotation has a pydantic model anywhere."""
    return "pydantic" in sys.modules and _has_models(annotation)


def cache_by_annotation[Result](function: Callable[[Any], Result]) -> Callable[[Any], Result]:
    """Cache a function of an annotation, which need not be hashable. `A | B` and `B | A` share their result."""
    cached = lru_cache(MAX_CACHED_ANNOTATIONS)(function)

    def look_up(annotation: Any) -> Result:
        try:
            return cached(annotation)
        except TypeError:  # It is not hashable.
            return function(annotation)

    return look_up


@cache_by_annotation
def _has_models(annotation: Any) -> bool:
    return any(map(is_model, list_parts(annotation, enters_models=True)))


def alias_target(annotation: Any) -> Any:
    """Return what a `NewType` or a `type` statement stands for, or None for any other annotation."""
    if hasattr(annotation, "__value__"):
        return _fill_in(annotation.__value__, annotation)
    return getattr(annotation, "__supertype__", None)


def _fill_in(annotation: Any, generic: Any) -> Any:
    """Replace the type variables in an annotation by the arguments of a generic class or alias, as in `Page[int]`."""
    arguments = dict(zip(getattr(get_origin(generic), "__parameters__", ()), get_args(generic), strict=False))
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    return map_arguments(annotation, partial(_fill_in, generic=generic)) if arguments else annotation


def map_arguments(annotation: Any, function: Callable[[Any], Any]) -> Any:
    """Apply a function to the types in the square brackets of an annotation, if it has any."""
    origin = get_origin(annotation)
    if origin is Annotated:
        return Annotated[function(annotation.__origin__), *annotation.__metadata__]
    arguments = tuple(map(function, get_args(annotation)))
    if arguments == get_args(annotation):
        return annotation
    return origin[arguments if len(arguments) > 1 else arguments[0]]


def is_record(annotation: Any) -> bool:
    """Whether an annotation is a record, which may have no fields."""
    cls = class_of(annotation)
    marks = ("__struct_fields__", "__required_keys__", "__dataclass_fields__", "__attrs_attrs__", "_field_defaults")
    return isinstance(cls, type) and (is_model(cls) or any(hasattr(cls, mark) for mark in marks))


def is_sent_as_list(cls: type) -> bool:
    """Whether a record is sent as the list of its values, instead of as a mapping."""
    return issubclass(cls, tuple) or (issubclass(cls, msgspec.Struct) and cls.__struct_config__.array_like)


def read_tag(cls: type) -> dict[str, Any]:
    """Return the key and the value that a tagged struct is sent with before its fields. Other records have none."""
    if issubclass(cls, msgspec.Struct) and (key := cls.__struct_config__.tag_field):
        return {key: cls.__struct_config__.tag}
    return {}


def read_config(cls: Any) -> dict[str, Any]:
    """Return pydantic's configuration of a class, which may have none."""
    return dict(cls.model_config if is_model(cls) else getattr(cls, "__pydantic_config__", {}))


def read_computed_keys(cls: Any) -> set[str]:
    """Return the keys of the computed fields of one of pydantic's classes. Any other annotation has none."""
    computed = cls.__pydantic_decorators__.computed_fields if has_own_fields(cls) else {}
    return {field.info.alias or name for name, field in computed.items()}


def read_computed_types(cls: Any) -> dict[str, Any]:
    """Return the types of the computed fields of one of pydantic's classes, by their names."""
    computed = cls.__pydantic_decorators__.computed_fields if has_own_fields(cls) else {}
    return {
        name: get_type_hints(field.func, format=Format.FORWARDREF).get("return", field.info.return_type)
        for name, field in computed.items()
    }


def read_fields(annotation: Any) -> list[RecordField]:
    """Return the fields of a record. Any other annotation has none. An undefined name is a `ForwardRef`."""
    declared = _declared_fields(class_of(annotation)) if is_record(annotation) else ()
    return [field._replace(annotation=_fill_in(field.annotation, annotation)) for field in declared]


def _declared_fields(cls: Any) -> Iterator[RecordField]:
    if has_own_fields(cls):
        for name, field in cls.__pydantic_fields__.items():
            metadata = [*field.metadata, *_discriminator_of(field)]
            annotation = Annotated[field.annotation, *metadata] if metadata else field.annotation
            yield RecordField(name, field.serialization_alias or name, annotation, field.is_required())
        return
    hints = read_hints(cls)
    if issubclass(cls, msgspec.Struct):
        defaults = dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False))
        for name, key in zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True):
            default = defaults.get(name, msgspec.NODEFAULT)
            yield _read_field(name, hints[name], default, default is msgspec.NODEFAULT)._replace(key=key)
    elif hasattr(cls, "__required_keys__"):
        for name, hint in hints.items():
            yield _read_key(name, hint, name in cls.__required_keys__)
    elif dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            has_default = not (field.default is field.default_factory is dataclasses.MISSING)
            yield _read_field(field.name, hints[field.name], field.default, field.init and not has_default)
    elif issubclass(cls, tuple):
        for name in cls._fields:
            yield _read_field(
                name, hints.get(name, Any), cls._field_defaults.get(name), name not in cls._field_defaults
            )
    else:
        for field in cls.__attrs_attrs__:
            is_required = field.init and field.default is sys.modules["attr"].NOTHING
            yield _read_field(field.name, hints.get(field.name, Any), field.default, is_required)


def read_hints(cls: Any) -> dict[str, Any]:
    """Return the annotations of a class, with the arguments of its generic bases, as in `class Users(Page[User])`."""
    hints = get_type_hints(cls, include_extras=True, format=Format.FORWARDREF)
    for base in filter(is_record, get_original_bases(cls)) if issubclass(cls, Generic) else ():
        inherited = get_type_hints(class_of(base), include_extras=True, format=Format.FORWARDREF)
        for name, hint in read_hints(class_of(base)).items():
            if hints.get(name) == inherited[name]:  # The class has not declared it anew.
                hints[name] = _fill_in(hint, base)
    return hints


def _discriminator_of(field: Any) -> list[Any]:
    from pydantic import Discriminator

    chooser = field.discriminator
    if chooser is None:
        return []
    return [Discriminator(chooser) if isinstance(chooser, str) else chooser]


def _read_field(name: str, hint: Any, default: Any, is_required: bool) -> RecordField:
    if not _is_field_call(default):
        return RecordField(name, name, hint, is_required)
    annotation, adapted = read_default(hint, default)
    return RecordField(name, name, annotation, default.is_required(), getattr(adapted, "default_factory", None))


def _read_key(name: str, hint: Any, is_required: bool) -> RecordField:
    """Return a field of a typed dict, whose `__required_keys__` misses the marks if the annotations are strings."""
    mark = get_origin(hint)
    if mark not in (Required, NotRequired, ReadOnly):
        return RecordField(name, name, hint, is_required)
    return _read_key(name, get_args(hint)[0], is_required if mark is ReadOnly else mark is Required)
