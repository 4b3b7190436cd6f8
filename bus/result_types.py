"""Limits a result to what its annotation declares, so that the further fields of a subclass are not sent.

The walk follows the value, and a value that the annotation does not describe is sent as it is. An annotation without
records needs no walk.
"""

from collections import deque
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Annotated, Any, get_args

import msgspec

from . import registered_types
from .models import DeclaredModel
from .pydantic_types import (
    RecordField,
    class_of,
    has_own_fields,
    is_pydantics,
    is_record,
    is_sent_as_list,
    list_members,
    list_parts,
    read_computed_keys,
    read_config,
    read_fields,
    read_tag,
)

_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_LISTS = (list, tuple, set, frozenset, deque)


def find_limiter(annotation: Any) -> Callable[[Any], Any] | None:
    """Return the function that gives the value to send for a result of this type, unless that is always the result."""
    return _Limiter([annotation]).limit if any(map(_limits_values, list_parts(annotation))) else None


def _limits_values(part: Any) -> bool:
    # covey's own results are sent whole, because a node passes on the fields that a later release has added.
    is_users_record = is_record(part) and not class_of(part).__module__.startswith(_OWN_PACKAGES)
    return is_users_record or _has_serializer(part)


_OWN_PACKAGES = tuple(f"covey.{name}." for name in ("bus", "cli", "components", "config", "controllers", "plugins"))


def _has_serializer(part: Any) -> bool:
    metadata = part.__metadata__ if class_of(part) is Annotated else ()
    return any(is_pydantics(item) and type(item).__module__.endswith("functional_serializers") for item in metadata)


def _flatten(annotations: list[Any]) -> list[Any]:
    """Return the alternatives of several annotations. Only those with a serializer keep their metadata."""
    members = []
    for member in (member for annotation in annotations for member in list_members(annotation)):
        is_transparent = class_of(member) is Annotated and not _has_serializer(member)
        members += _flatten([member.__origin__]) if is_transparent else [member]
    return members


class _Limiter:
    """Limits a value of one of some types. Its parts are made on first use, because types can be recursive."""

    def __init__(self, annotations: list[Any]) -> None:
        self._members = _flatten(annotations)
        self._records = [member for member in self._members if is_record(member)]
        self._by_class: dict[type, Callable[[Any], Any]] = {}
        self.is_needed = any(_limits_values(part) for member in self._members for part in list_parts(member))

    def limit(self, value: Any) -> Any:
        cls = type(value)
        if cls not in self._by_class:
            self._by_class[cls] = self._choose(cls) if self.is_needed else _keep
        return self._by_class[cls](value)

    def _choose(self, cls: type) -> Callable[[Any], Any]:
        """Return how to limit the instances of a class."""
        for member in filter(_has_serializer, self._members):
            if any(_may_be_instance(cls, each) for each in _flatten([member.__origin__])):
                return _make_serializer(member)
        if cls in _SCALARS or not registered_types.conversions.keys().isdisjoint(cls.__mro__):
            return _keep
        for base in cls.__mro__:
            if records := [record for record in self._records if class_of(record) is base]:
                return _RecordLimiter(records, cls).limit_instance
        if any(member in (Any, object) for member in self._members):
            return _keep
        if issubclass(cls, _LISTS):
            return self._limit_list
        if issubclass(cls, dict):
            return self._limit_mapping
        if is_record(cls) and not any(_may_be_instance(cls, member) for member in self._members):
            names = {field.name for field in read_fields(cls)}  # It is of another class, with the declared fields.
            for record in self._records:
                if all(field.name in names for field in read_fields(record) if field.is_required):
                    return _RecordLimiter([record], cls).limit_attributes
        return _keep

    @cached_property
    def _containers(self) -> list[Any]:
        return [each for each in self._members if isinstance(class_of(each), type) and not is_record(each)]

    @cached_property
    def _lists(self) -> list[Any]:
        return [each for each in self._containers if get_args(each) and not issubclass(class_of(each), Mapping)]

    @cached_property
    def _items(self) -> _Limiter:
        return _Limiter([argument for each in self._lists for argument in get_args(each)])

    @cached_property
    def _positions(self) -> list[_Limiter]:
        """The limiter of each item, if the only type of list is a tuple of a fixed length."""
        if [class_of(each) for each in self._lists] != [tuple] or Ellipsis in get_args(self._lists[0]):
            return []
        return [_Limiter([argument]) for argument in get_args(self._lists[0])]

    def _limit_list(self, items: Any) -> Any:
        if len(items) == len(self._positions):
            return [limiter.limit(item) for limiter, item in zip(self._positions, items, strict=True)]
        return list(map(self._items.limit, items)) if self._items.is_needed else items

    @cached_property
    def _limit_mapping(self) -> Callable[[Any], Any]:
        mappings = [each for each in self._containers if issubclass(class_of(each), Mapping)]
        if not mappings:
            return _RecordLimiter(self._records, dict).limit_mapping if self._records else _keep
        fields = [field.annotation for record in self._records for field in read_fields(record)]
        values = _Limiter([*(get_args(each)[-1] if get_args(each) else Any for each in mappings), *fields])
        return lambda mapping: {key: values.limit(value) for key, value in mapping.items()}


class _RecordLimiter:
    """Limits a value of the class `actual` to the fields of some records."""

    def __init__(self, records: list[Any], actual: type) -> None:
        self._cls = class_of(records[0])
        self._is_exact = actual is self._cls
        self._records = records
        self._fields: list[RecordField] = [field for record in records for field in read_fields(record)]
        self._limiters = {
            label: _Limiter([each.annotation for each in self._fields if label in (each.name, each.key)])
            for field in self._fields
            for label in (field.name, field.key)
        }
        self._has_nested = any(limiter.is_needed for limiter in self._limiters.values())

    def limit_instance(self, value: Any) -> Any:
        if has_own_fields(self._cls):
            return DeclaredModel(self._cls, value, self._limit_dump if self._opaque_limiters else None)
        return value if self._is_exact and not self._has_nested else self.limit_attributes(value)

    @cached_property
    def _opaque_limiters(self) -> dict[str, _Limiter]:
        """The limiter of the opaque records in each field that has any, by the field's key."""
        limiters = {}
        for field in self._fields:
            if records := list(filter(_is_opaque, list_parts(field.annotation, enters_models=True))):
                limiters[field.key] = _Limiter(records)
        return limiters

    def _limit_dump(self, dump: Any) -> Any:
        limiters = self._opaque_limiters
        if getattr(self._cls, "__pydantic_root_model__", False):
            return _limit_opaque(dump, limiters["root"])
        if not isinstance(dump, dict):
            return dump
        return {key: _limit_opaque(item, limiters[key]) if key in limiters else item for key, item in dump.items()}

    def limit_attributes(self, value: Any) -> Any:
        limited = read_tag(self._cls)
        for field in self._fields:
            if (item := getattr(value, field.name, msgspec.UNSET)) is not msgspec.UNSET:
                limited[field.key] = self._limiters[field.name].limit(item)
        return list(limited.values()) if is_sent_as_list(self._cls) else limited

    def limit_mapping(self, mapping: dict[Any, Any]) -> Any:
        limiters = self._limiters
        return {
            key: limiters[key].limit(value) if key in limiters else value
            for key, value in mapping.items()
            if key in limiters or self._other_keys is None or key in self._other_keys
        }

    @cached_property
    def _other_keys(self) -> set[str] | None:
        """The keys that the records declare beside their fields, or None if they allow any."""
        keys = set()
        for cls in map(class_of, self._records):
            if read_config(cls).get("extra") == "allow" or getattr(cls, "__pydantic_root_model__", False):
                return None
            keys |= {*read_tag(cls), *read_computed_keys(cls)}
        return keys


def _is_opaque(annotation: Any) -> bool:
    """Whether this is a record whose fields pydantic does not know: a struct or an attrs class."""
    return is_record(annotation) and any(hasattr(class_of(annotation), mark) for mark in _OPAQUE_MARKS)


_OPAQUE_MARKS = ("__struct_fields__", "__attrs_attrs__")


def _limit_opaque(dump: Any, limiter: _Limiter) -> Any:
    """Limit only the opaque records in what pydantic has dumped, since a serializer may have shaped the rest."""
    if isinstance(dump, dict):
        return {key: _limit_opaque(item, limiter) for key, item in dump.items()}
    if isinstance(dump, _LISTS):
        return [_limit_opaque(item, limiter) for item in dump]
    return limiter.limit(dump) if _is_opaque(type(dump)) else dump


def _keep(value: Any) -> Any:
    return value


def _may_be_instance(cls: type, member: Any) -> bool:
    declared = class_of(member)
    if declared is Any or not isinstance(declared, type):
        return True
    return declared in cls.__mro__ or (cls is int and declared is float) or (cls is dict and is_record(declared))


def _make_serializer(annotation: Any) -> Callable[[Any], Any]:
    from pydantic import TypeAdapter

    adapter: TypeAdapter[Any] = TypeAdapter(tuple[annotation], config={"arbitrary_types_allowed": True})
    return lambda value: adapter.dump_python((value,), by_alias=True, round_trip=True)[0]
