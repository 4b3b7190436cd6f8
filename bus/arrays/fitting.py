"""Gives each array in plain data the form that an annotation asks for, before the data is validated.

Neither library can do this. msgspec refuses an array where it expects a list. pydantic reads one through floats, which
changes large integers, and it ignores the dtype of `NDArray[...]`. So `fit` walks the data beside the annotation, and
changes only arrays, and the lists that should be arrays. It does not choose among the members of a union: a value's
*alternatives* are all the types that it could have to fit.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Literal, NewType, TypeAliasType, TypeVar, get_args, get_origin

import msgspec
from covey.bus.pydantic_types import MAX_CACHED_ANNOTATIONS, StandIn, is_model, read_fields

from . import dtypes
from .packing import is_array, read_layout

Alternatives = Sequence[Any]

_PLAIN_MODULES = ("builtins", "collections", "collections.abc")
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})


def fit(value: Any, annotation: Any) -> Any:
    """Return a copy of plain data whose arrays fit an annotation; raises msgspec's ValidationError."""
    return _fit(value, _list_alternatives(annotation), "$")


def needs_fitting(value: Any, annotation: Any) -> bool:
    """Whether `fit` could change anything. This is much faster than `fit`."""
    if "numpy" not in sys.modules or type(value) in _SCALARS:
        return False
    return asks_for_array(annotation) or _has_array(value)


def asks_for_array(annotation: Any) -> bool:
    """Whether an annotation has an array type anywhere."""
    if "numpy" not in sys.modules:
        return False
    try:
        return _asks_for_array(annotation)
    except TypeError:  # It is not hashable.
        return _asks_for_array.__wrapped__(annotation)


@lru_cache(MAX_CACHED_ANNOTATIONS)
def _asks_for_array(annotation: Any) -> bool:
    parts = _list_alternatives(annotation)
    for part in parts:  # The list grows meanwhile.
        if dtypes.is_array_type(part):
            return True
        for nested in (*get_args(part), *_read_field_types(part).values()):
            parts += [each for each in _list_alternatives(nested) if each not in parts]
    return False


def _has_array(value: Any) -> bool:
    found: list[bool] = []
    msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=lambda other: found.append(is_array(other)))
    return any(found)


# --- the walk -----------------------------------------------------------------------------------------------


def _fit(value: Any, alternatives: Alternatives, path: str) -> Any:
    if type(value) in _SCALARS or not alternatives or any(map(_is_anything, alternatives)):
        return value
    if isinstance(value, dict):
        return _fit_dict(value, alternatives, path)
    if not (isinstance(value, list) or is_array(value)):
        return value
    try:
        value = _choose_form(value, alternatives)
    except (ValueError, TypeError) as error:
        raise msgspec.ValidationError(str(error) if path == "$" else f"{error} - at `{path}`") from None
    return _fit_list(value, alternatives, path) if isinstance(value, list) else value


def _choose_form(value: Any, alternatives: Alternatives) -> Any:
    """Return a list or an array in its own form if an alternative allows that, and else in the other."""
    array_types = [each for each in alternatives if dtypes.is_array_type(each)]
    takes_list = any(map(_takes_list, alternatives))
    if array_types and not (takes_list and isinstance(value, list)):
        try:
            return dtypes.convert(value, [cls for each in array_types for cls in dtypes.read_scalar_types(each)])
        except ValueError:
            if not takes_list:
                raise
    if is_array(value) and (takes_list or all(map(_is_plain, alternatives))):
        return read_layout(value).to_list()
    return value


def _fit_list(values: list[Any], alternatives: Alternatives, path: str) -> list[Any]:
    if _SCALARS.issuperset(map(type, values)):
        return values
    by_position = [_read_element_types(each, len(values)) for each in alternatives if _takes_list(each)]
    return [
        _fit(value, [each for types in by_position for each in types[index]], f"{path}[{index}]")
        for index, value in enumerate(values)
    ]


def _fit_dict(mapping: dict[Any, Any], alternatives: Alternatives, path: str) -> dict[Any, Any]:
    records = [_read_field_types(each) for each in alternatives if not _has_other_tag(mapping, each)]
    of_any_key = [each for alternative in alternatives for each in _read_value_types(alternative)]
    fitted = dict(mapping)
    for key, value in mapping.items():
        if type(value) not in _SCALARS:
            of_field = [each for fields in records if key in fields for each in _list_alternatives(fields[key])]
            fitted[key] = _fit(value, of_field + of_any_key, f"{path}.{key}" if of_field else f"{path}[...]")
    return fitted


def _has_other_tag(mapping: dict[Any, Any], record: Any) -> bool:
    """Whether a field with a fixed value says that a mapping is not this member of a union."""
    for key, annotation in _read_field_types(record).items():
        if get_origin(annotation) is Literal and isinstance(mapping.get(key), str | int):
            allowed = [getattr(each, "value", each) for each in get_args(annotation)]  # An enum is sent as its value.
            if mapping[key] not in allowed:
                return True
    return False


# --- reading annotations ------------------------------------------------------------------------------------


def _list_alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, or else the one type, without aliases and other wrappers."""
    if isinstance(annotation, StandIn):
        return _list_alternatives(annotation.original)
    if get_origin(annotation) is Annotated:
        return _list_alternatives(annotation.__origin__)
    if get_origin(annotation) is UnionType:
        return [each for member in get_args(annotation) for each in _list_alternatives(member)]
    if isinstance(annotation, NewType):
        return _list_alternatives(annotation.__supertype__)
    if isinstance(get_origin(annotation) or annotation, TypeAliasType):
        return _list_alternatives(_expand_alias(annotation))
    if is_model(annotation) and issubclass(annotation, sys.modules["pydantic"].RootModel):
        return _list_alternatives(annotation.model_fields["root"].annotation)
    return [annotation]


def _expand_alias(alias: Any) -> Any:
    """Return what a `type` statement stands for, with the arguments of `alias` in place of its type variables."""
    arguments = dict(zip(alias.__type_params__, get_args(alias), strict=False))
    target = alias.__value__
    if isinstance(target, TypeVar):
        return arguments.get(target, target)
    variables = getattr(target, "__parameters__", ()) if arguments else ()
    return target[tuple(arguments.get(each, each) for each in variables)] if variables else target


def _is_anything(annotation: Any) -> bool:
    return annotation is Any or annotation is object or isinstance(annotation, TypeVar)


def _is_plain(annotation: Any) -> bool:
    """Whether this is one of Python's own types. Another class may have a registered decoder that takes an array."""
    return getattr(get_origin(annotation) or annotation, "__module__", "") in _PLAIN_MODULES


def _takes_list(annotation: Any) -> bool:
    cls = get_origin(annotation) or annotation
    if not isinstance(cls, type) or issubclass(cls, str | bytes | bytearray | memoryview | Mapping):
        return False
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_config__.array_like
    return issubclass(cls, tuple) or (_is_plain(cls) and hasattr(cls, "__iter__"))


def _read_element_types(annotation: Any, count: int) -> list[Alternatives]:
    """Return the alternatives for each of the first `count` elements of a type that takes a list."""
    arguments = get_args(annotation)
    types = list(_read_field_types(annotation).values())
    if not types and get_origin(annotation) is tuple and ... not in arguments:
        types = list(arguments)
    if not types:
        return [_list_alternatives(arguments[0] if arguments else Any)] * count
    return [*map(_list_alternatives, types), *[()] * count]


def _read_value_types(annotation: Any) -> Alternatives:
    """Return the alternatives for the values of a mapping. Any other type has none."""
    cls = get_origin(annotation) or annotation
    if not (isinstance(cls, type) and _is_plain(cls) and issubclass(cls, Mapping)):
        return ()
    return _list_alternatives(get_args(annotation)[-1] if get_args(annotation) else Any)


def _read_field_types(annotation: Any) -> dict[str, Any]:
    """Return the types of a record's or a model's fields, by each key that they can have in a message."""
    try:
        return _cached_field_types(annotation)
    except TypeError:  # It is not hashable.
        return dict(_list_field_types(annotation))


@lru_cache(MAX_CACHED_ANNOTATIONS)
def _cached_field_types(annotation: Any) -> dict[str, Any]:
    return dict(_list_field_types(annotation))


def _list_field_types(annotation: Any) -> Iterator[tuple[str, Any]]:
    cls = get_origin(annotation) or annotation
    if hasattr(cls, "__pydantic_fields__"):
        for name, field in cls.__pydantic_fields__.items():
            aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
            keys = [name, field.serialization_alias, *aliases]
            yield from ((key, field.annotation) for key in keys if isinstance(key, str))
        return
    config = getattr(cls, "__struct_config__", None)
    if config is not None and config.tag is not None:
        yield config.tag_field, Literal[config.tag]
    yield from ((field.key, field.annotation) for field in read_fields(annotation))
