"""Refuses a record in a place where a result's annotation does not declare it, since it would be sent whole.

Plain data of another type than the declared one passes, except for a mapping in a field of one of pydantic's classes.
Nothing is copied or changed.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, cached_property, partial
from itertools import chain
from pathlib import PurePath
from typing import Any, Literal, Union, get_args
from uuid import UUID

from . import registered_types
from .pydantic_types import (
    cache_by_annotation,
    class_of,
    has_own_fields,
    is_pydantics,
    is_record,
    list_parts,
    read_fields,
)
from .result_annotations import admits, flatten, has_serializer, is_a, is_container, is_users_record, make_mismatch

Check = Callable[[Any], Any]

_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_WARNING_CLASSES = _SCALARS | {Any, Union, list, tuple, set, dict, date, datetime, time, timedelta, Decimal, UUID}


def find_check(annotations: Iterable[Any]) -> Check | None:
    """Return the function that returns a value of one of these types or raises TypeError, unless all values pass."""
    place = _Place(annotations, is_in_model=False)
    return None if place.is_open else place.check


@cache_by_annotation
def find_record_check(record: Any) -> Check:
    """Return the function that checks the fields of a record's instances."""
    return partial(_check_attributes, _place_fields([record], is_in_model=False))


def is_checked_by_pydantic(record: Any) -> bool:
    """Whether pydantic warns of a stray record in any field of one of its classes, which is quicker than a check.

    It does not for a `Literal`, a `Sequence`, a pattern and others, so only the types that are known to warn count.
    """
    classes = map(class_of, list_parts(record, enters_models=True))
    return all(map(_has_warning, classes))


def _has_warning(cls: Any) -> bool:
    if not isinstance(cls, type):  # Metadata and type variables say nothing about a value.
        return cls is not Literal
    return cls in _WARNING_CLASSES or is_record(cls) or issubclass(cls, Enum | PurePath)


class _Place:
    """A place for a value of one of some types. Its parts are made on first use, because types can be recursive."""

    def __init__(self, annotations: Iterable[Any], is_in_model: bool) -> None:
        self._members = flatten(annotations)
        self._is_in_model = is_in_model
        self._find_check: Callable[[type], Check | None] = cache(self._choose)
        self.is_open = any(map(_allows_anything, self._members))

    def check(self, value: Any) -> Any:
        cls = type(value)
        if cls in _SCALARS or self.is_open:
            return value
        if check_parts := self._find_check(cls):
            check_parts(value)
        return value

    def _choose(self, cls: type) -> Check | None:
        """Return how to check the instances of a class, if they can have fields."""
        if issubclass(cls, BaseException) or not registered_types.conversions.keys().isdisjoint(cls.__mro__):
            return None
        for base in cls.__mro__:
            if records := [each for each in self._members if is_record(each) and class_of(each) is base]:
                return partial(_check_attributes, _place_fields(records, self._is_in_model))
        if issubclass(cls, Mapping):
            return self._choose_for_mapping()
        is_stray = is_users_record(cls) and not any(admits(member, cls) for member in self._members)
        if is_stray and not (issubclass(cls, tuple) and self._item_types):
            return self._refuse
        if issubclass(cls, list | tuple | set | frozenset | deque):
            items = _Place(self._item_types, self._is_in_model)
            return None if items.is_open else items._check_each
        return None

    def _choose_for_mapping(self) -> Check | None:
        types = []
        for member in self._members:
            if is_a(member, Mapping) and is_record(member):
                return None  # pydantic limits a typed dict, and `result_types` does so elsewhere.
            if is_a(member, Mapping):
                types.append((get_args(member) or [Any])[-1])
        if self._is_in_model and not types:
            return self._refuse
        values = _Place(types, self._is_in_model)
        return None if values.is_open else lambda mapping: values._check_each(mapping.values())

    @cached_property
    def _item_types(self) -> list[Any]:
        lists = [each for each in self._members if is_container(each) and not is_a(each, Mapping)]
        return [item for each in lists for item in get_args(each) or [Any] if item is not Ellipsis]

    def _check_each(self, values: Iterable[Any]) -> None:
        if _SCALARS.issuperset(map(type, values)):
            return
        classes = set(map(type, values))
        for cls in classes - _SCALARS:
            check_parts = self._find_check(cls)
            if check_parts is None:
                continue
            alike = values if len(classes) == 1 else [value for value in values if type(value) is cls]
            if check_parts == self._refuse or not _hold_only_scalars(cls, alike):
                for value in alike:
                    check_parts(value)

    def _refuse(self, value: Any) -> None:
        raise make_mismatch(value, self._members, [])


def _hold_only_scalars(cls: type, values: Iterable[Any]) -> bool:
    """Whether values of one class are plain containers of scalars. It spares a table the calls for each row."""
    if cls is dict:
        values = map(dict.values, values)
    elif cls is not list and cls is not tuple:
        return False
    return _SCALARS.issuperset(map(type, chain.from_iterable(values)))


def _place_fields(records: list[Any], is_in_model: bool) -> dict[str, _Place]:
    """Return the place of each field that is checked. The records have one class, with different arguments."""
    is_in_model = is_in_model or has_own_fields(class_of(records[0]))
    places = {}
    for alike in zip(*map(read_fields, records), strict=True):
        place = _Place([field.annotation for field in alike], is_in_model)
        if not (place.is_open or alike[0].name.startswith("_")):
            places[alike[0].name] = place
    return places


def _check_attributes(places: dict[str, _Place], record: Any) -> Any:
    for name, place in places.items():
        value = getattr(record, name, None)
        if type(value) not in _SCALARS:
            try:
                place.check(value)
            except TypeError as error:
                raise TypeError(f"{type(record).__name__}.{name}: {error}") from None
    return record


def _allows_anything(member: Any) -> bool:
    """Whether a member says nothing about a value's parts, as `Any`, a bare `Future` and covey's own results do."""
    if is_record(member):
        return not is_users_record(member)
    is_json = is_pydantics(member) and getattr(member, "__name__", "") == "Json"
    return is_json or admits(member, object) or has_serializer(member) or is_a(member, Awaitable)
