"""Gives each array in plain data the form that an annotation asks for, before the data is validated.

Neither library can do this. msgspec refuses an array where it expects a list. pydantic reads one through floats, which
changes large integers, and it ignores the dtype of `NDArray[...]`. So `fit` walks the data beside the annotation, and
changes only arrays, and the lists that should be arrays. It does not choose among the members of a union: a value's
*alternatives* are all the types that it could have to fit.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin

import msgspec
from covey.bus.values.pydantic_types import (
    StandIn,
    cache_by_annotation,
    class_of,
    has_own_fields,
    is_record,
    is_sent_as_list,
    list_members,
    list_parts,
    read_fields,
    read_tag,
)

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


@cache_by_annotation
def asks_for_array(annotation: Any) -> bool:
    """Whether an annotation has an array type anywhere."""
    return "numpy" in sys.modules and any(map(dtypes.is_array_type, list_parts(annotation, enters_models=True)))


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
            array = dtypes.convert(value, [cls for each in array_types for cls in dtypes.read_scalar_types(each)])
            return dtypes.check_dimensions(array, array_types)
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
    return [each for member in list_members(annotation) for each in _unwrap(member)]


def _unwrap(member: Any) -> list[Any]:
    if isinstance(member, StandIn):
        return _list_alternatives(member.original)
    if get_origin(member) is Annotated:
        return _list_alternatives(member.__origin__)
    if getattr(member, "__pydantic_root_model__", False):
        return _list_alternatives(member.model_fields["root"].annotation)
    return [member]


def _is_anything(annotation: Any) -> bool:
    return annotation is Any or annotation is object or isinstance(annotation, TypeVar)


def _is_plain(annotation: Any) -> bool:
    """Whether this is one of Python's own types. Another class may have a registered decoder that takes an array."""
    return getattr(class_of(annotation), "__module__", "") in _PLAIN_MODULES


def _takes_list(annotation: Any) -> bool:
    cls = class_of(annotation)
    if is_record(annotation):
        return is_sent_as_list(cls)
    if not isinstance(cls, type) or issubclass(cls, str | bytes | bytearray | memoryview | Mapping):
        return False
    return _is_plain(cls) and hasattr(cls, "__iter__")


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
    cls = class_of(annotation)
    if not (isinstance(cls, type) and _is_plain(cls) and issubclass(cls, Mapping)):
        return ()
    return _list_alternatives(get_args(annotation)[-1] if get_args(annotation) else Any)


@cache_by_annotation
def _read_field_types(annotation: Any) -> dict[str, Any]:
    """Return the types of a record's tag and fields, by each key that they can have in a message."""
    if not is_record(annotation):
        return {}
    cls = class_of(annotation)
    types: dict[str, Any] = {key: Literal[tag] for key, tag in read_tag(cls).items()}
    for field in read_fields(annotation):
        types |= dict.fromkeys([field.key, *_list_other_keys(cls, field.name)], field.annotation)
    return types


def _list_other_keys(cls: Any, name: str) -> list[str]:
    """Return the keys under which pydantic may read a field."""
    if not has_own_fields(cls):
        return []
    alias = cls.__pydantic_fields__[name].validation_alias
    return [key for key in (name, *getattr(alias, "choices", [alias])) if isinstance(key, str)]
