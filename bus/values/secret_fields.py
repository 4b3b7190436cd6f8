"""Wraps the plain data in a field that is declared secret, so that it is marked or refused like any other secret.

Nothing validates an assignment, a default, `model_construct` or the constructor of a dataclass, and pydantic dumps
such data without a warning. msgspec calls no hook for a dataclass or a struct, so a value is searched before it is
encoded. The value itself is never changed: what has such data is copied.
"""

from collections.abc import Callable, Iterable, Mapping
from copy import copy
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, partial
from itertools import chain
from operator import is_
from pathlib import PurePath
from types import NoneType
from typing import Any, Generic, Literal, get_args
from uuid import UUID

import msgspec
from covey.errors import UsageError

from . import registered_types
from .pydantic_types import (
    MAX_CACHED_ANNOTATIONS,
    cache_by_annotation,
    class_of,
    has_secrets,
    is_model,
    is_record,
    list_parts,
    read_computed_types,
    read_fields,
    read_hints,
    strip_metadata,
)
from .result_annotations import (
    LISTS,
    SCALARS,
    DeclaredModel,
    admits,
    flatten,
    has_serializer,
    is_a,
    is_container,
    is_secret,
    is_users_record,
    list_item_types,
)

_SCALAR_CLASSES = frozenset({NoneType, bool, *SCALARS})
_FIELDLESS = (*SCALARS, NoneType, date, time, timedelta, Decimal, UUID, Enum, PurePath)


def wrap_secrets(value: Any) -> Any:
    """Return a value in which each field that is declared secret holds a secret; raises UsageError."""
    try:
        is_needed = _has_secret_field(value.values() if type(value) is dict else (value,))
        return _ANYWHERE.wrap(value) if is_needed else value
    except RecursionError:
        raise UsageError("a value is nested too deeply for a message") from None


def find_wrapper(annotations: Iterable[Any]) -> Callable[[Any], Any] | None:
    """Return the function that wraps the secrets in a value of one of these types, if they have any."""
    annotations = list(annotations)
    return _Place(annotations).wrap if any(map(has_secrets, annotations)) else None


def _has_secret_field(values: Iterable[Any]) -> bool:
    """Whether these values contain a record with a secret field. This runs for each message, so it calls little."""
    for value in values:
        cls: type = type(value)
        if cls in _SCALAR_CLASSES:
            continue
        if cls is dict:
            if _has_secret_field(value.values()):
                return True
            continue
        if cls is DeclaredModel:
            value = value.value
            cls = type(value)
        declares_secrets, is_generic, list_children = _read_class(cls)
        if is_generic and not declares_secrets:
            declares_secrets = _declares_secrets(_read_generic_type(value))
        if declares_secrets or (list_children and _has_secret_field(list_children(value))):
            return True
    return False


@lru_cache(MAX_CACHED_ANNOTATIONS)
def _read_class(cls: type) -> tuple[bool, bool, Callable[[Any], Iterable[Any]] | None]:
    """Return whether a class has a secret field, whether it is generic, and how to list the parts of an instance."""
    if is_record(cls):
        places = _place_fields(cls)
        names = [*places, "model_extra"] if _has_extras(cls) else list(places)
        return _declares_secrets(cls), issubclass(cls, Generic), partial(_list_attributes, names) if names else None
    if issubclass(cls, dict):
        return False, False, dict.values
    return False, False, iter if issubclass(cls, LISTS) else None


@cache_by_annotation
def _declares_secrets(record: Any) -> bool:
    declared = [*_place_fields(record).values(), *_place_computed_secrets(record).values(), _place_extras(record)]
    return any(place.has_secrets for place in declared)


def _read_generic_type(record: Any) -> Any:
    """Return the type that has made a record, such as `Box[SecretStr]`, or its class if Python has not kept that."""
    return getattr(record, "__orig_class__", type(record))


def _list_attributes(names: list[str], record: Any) -> list[Any]:
    return [getattr(record, name, None) for name in names]


def _is_closed_model(model: Any) -> bool:
    """Whether a model has only plain data and other such models, which pydantic dumps as their declared classes."""
    parts = list_parts(model, enters_models=True)
    models = list(filter(is_model, parts))
    if any(map(has_serializer, parts)):  # It may be `SerializeAsAny`.
        return False
    if any(_has_extras(each) or each.model_config.get("polymorphic_serialization") for each in models):
        return False
    if any(map(_place_computed_secrets, models)):
        return False
    members = _list_alternatives(field.annotation for each in models for field in read_fields(each))
    return all(is_model(leaf) or _is_fieldless(leaf) for leaf in _list_leaves(members))


def _is_fieldless(leaf: Any) -> bool:
    return class_of(leaf) is Literal or is_a(leaf, _FIELDLESS)


def _has_extras(cls: Any) -> bool:
    return is_model(cls) and cls.model_config.get("extra") == "allow"


@cache_by_annotation
def _place_fields(record: Any) -> dict[str, _Place]:
    """Return the place of each field that can hold a secret or a record, by its name."""
    if not is_users_record(record):
        return {}
    try:
        if is_model(record) and _is_closed_model(record):
            return {}
        places = {field.name: _Place([field.annotation]) for field in read_fields(record)}
    except Exception:  # msgspec sends a record without evaluating its annotations, so they can be any expression.
        return {}
    return {name: place for name, place in places.items() if not place.is_fieldless}


@cache_by_annotation
def _place_computed_secrets(record: Any) -> dict[str, _Place]:
    """Return the place of each computed field that is declared secret, by its name."""
    try:
        places = {name: _Place([annotation]) for name, annotation in read_computed_types(record).items()}
    except Exception:  # With `return_type`, the annotation can be any expression.
        return {}
    return {name: place for name, place in places.items() if place.has_secrets}


@cache_by_annotation
def _place_extras(record: Any) -> _Place:
    """Return the place of the mapping that has a model's extra fields."""
    if not _has_extras(record):
        return _ANYWHERE
    try:
        return _Place([read_hints(record).get("__pydantic_extra__", Any)])
    except Exception:  # pydantic does not evaluate the annotations of private attributes.
        return _ANYWHERE


def _list_alternatives(annotations: Iterable[Any]) -> list[Any]:
    return flatten(map(strip_metadata, flatten(annotations)))


class _Place:
    """A place for a value of one of some types. Its parts are made on first use, because types can be recursive."""

    def __init__(self, annotations: list[Any]) -> None:
        self._members = _list_alternatives(annotations)
        self._records = list(filter(is_record, self._members))
        containers = list(filter(is_container, self._members))
        self._mappings = [each for each in containers if is_a(each, Mapping)]
        self._lists = [each for each in containers if not is_a(each, Mapping)]
        leaves = _list_leaves(self._members)
        self._secret_class = next(map(class_of, filter(is_secret, leaves)), None)
        self._by_types: dict[tuple[int, ...], _Place] = {}
        self.has_secrets = any(map(has_secrets, [*annotations, *leaves]))
        self.is_fieldless = all(map(_is_fieldless, leaves))

    def wrap(self, value: Any) -> Any:
        if self._secret_class and not self._fits(value):
            return self._secret_class(value)
        if type(value) in _SCALAR_CLASSES or not (self.has_secrets or _has_secret_field([value])):
            return value
        if type(value) is DeclaredModel:
            return DeclaredModel(value.cls, self.wrap(value.value), value.limit_dump)
        if is_record(type(value)):
            return self._wrap_record(value)
        if isinstance(value, Mapping):
            return self._wrap_mapping(value)
        return self._wrap_items(value) if isinstance(value, LISTS) else value

    def _fits(self, value: Any) -> bool:
        """Whether a value is a secret, is absent, or stands for another member."""
        cls = type(value)
        if value is None or value is msgspec.UNSET or is_secret(cls):
            return True
        if isinstance(value, Mapping) and (self._mappings or self._records):
            return True
        if isinstance(value, LISTS) and self._lists:
            return True
        admitting = [member for member in self._members if admits(member, cls)]
        return any(class_of(member) is not Literal or value in get_args(member) for member in admitting)

    def _wrap_record(self, record: Any) -> Any:
        cls = type(record)
        if not registered_types.conversions.keys().isdisjoint(cls.__mro__):
            return record
        for name, place in _place_computed_secrets(cls).items():
            computed = getattr(record, name)
            if place.wrap(computed) is not computed:  # pydantic computes it again, so it cannot be replaced.
                raise TypeError(f"the computed field {name} of {cls.__name__} is declared secret, but is plain data")
        places = _place_fields(cls)
        for generic in *self._records, _read_generic_type(record):
            if get_args(generic) and class_of(generic) in cls.__mro__:
                places = places | {name: place for name, place in _place_fields(generic).items() if place.has_secrets}
        wrapped = {name: place.wrap(getattr(record, name)) for name, place in places.items() if hasattr(record, name)}
        changes = {name: item for name, item in wrapped.items() if item is not getattr(record, name)}
        if not (changes or _has_extras(cls)):
            return record
        if isinstance(record, tuple):
            return cls._replace(record, **changes)
        record = copy(record)
        set_field = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
        for name, item in changes.items():  # The record may be frozen, or validate assignments.
            set_field(record, name, item)
        if _has_extras(cls) and record.model_extra:
            record.model_extra.update(_place_extras(cls).wrap(record.model_extra))
        return record

    def _wrap_mapping(self, mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Wrap the keys and values of a mapping, which may be a typed dict or stand for another record."""
        declared = [get_args(each) or [Any] for each in self._mappings]
        keys = self._find_part([arguments[0] for arguments in declared])
        values = [arguments[-1] for arguments in declared]
        wrapped = {}
        for key, item in mapping.items():
            wrapped[keys.wrap(key)] = self._find_part(self._field_types.get(key, values)).wrap(item)
        return mapping if _are_same(chain(*wrapped.items()), chain(*mapping.items())) else wrapped

    @cached_property
    def _field_types(self) -> dict[str, list[Any]]:
        """The types of the records' fields, by name and by key."""
        types: dict[str, list[Any]] = {}
        for field in chain.from_iterable(map(read_fields, self._records)):
            for key in {field.name, field.key}:
                types.setdefault(key, []).append(field.annotation)
        return types

    def _wrap_items(self, items: Any) -> Any:
        shapes = [list_item_types(each, len(items)) for each in self._lists] + self._tuple_shapes
        wrapped = []
        for index, item in enumerate(items):
            types = [shape[index] for shape in shapes if index < len(shape)]
            wrapped.append(self._find_part(types).wrap(item))
        if _are_same(wrapped, items):
            return items
        return next(base for base in LISTS if isinstance(items, base))(wrapped)

    @cached_property
    def _tuple_shapes(self) -> list[list[Any]]:
        """The types of the fields of each named tuple, for which a plain tuple may stand."""
        return [[field.annotation for field in read_fields(each)] for each in self._records if is_a(each, tuple)]

    def _find_part(self, types: list[Any]) -> _Place:
        key = tuple(map(id, types))  # An annotation need not be hashable.
        if key not in self._by_types:
            self._by_types[key] = _Place(types) if types else _ANYWHERE
        return self._by_types[key]


def _are_same(first: Iterable[Any], second: Iterable[Any]) -> bool:
    return all(map(is_, first, second, strict=False))


def _list_leaves(members: list[Any]) -> list[Any]:
    """Return these members, with the types of their items in place of the containers."""
    members = list(members)
    for member in members:  # The list grows meanwhile.
        if is_container(member):
            items = _list_alternatives(get_args(member) or [Any])
            members += [item for item in items if item is not Ellipsis and item not in members]
    return [member for member in members if not is_container(member)]


_ANYWHERE = _Place([Any])
