"""Turns a result into what its annotation declares, so that nothing else is sent.

A value that stands for a record is sent as that record, whatever its own class. pydantic converts it to one of its
classes, and any other record takes its fields from it. A record or container that fits nothing in the annotation raises
TypeError, whose message has no data. An annotation without records, serializers and secrets changes nothing, so its
value is only checked by `stray_records`.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import cached_property, partial
from typing import Any, Literal, get_args

import msgspec

from . import models, registered_types, secret_fields, stand_ins, stray_records
from .model_input import find_preparer
from .pydantic_types import (
    RecordField,
    class_of,
    has_own_fields,
    is_model,
    is_record,
    is_sent_as_list,
    list_parts,
    read_fields,
    read_tag,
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
    is_opaque,
    list_exclusions,
    list_item_types,
    make_mismatch,
    needs_walk,
)

Limit = Callable[[Any], Any]

_ALWAYS_KEPT = (type(None), msgspec.Raw, DeclaredModel, BaseException, Awaitable)


def find_limiter(annotation: Any) -> Limit | None:
    """Return the function that gives the value to send for a result of this type, unless every result is sent whole."""
    limiter = _Limiter([annotation])
    return limiter.limit if limiter.is_needed else stray_records.find_check([annotation])


class _Limiter:
    """Limits a value of one of some types. Its parts are made on first use, because types can be recursive.

    A scalar in the place of a record has no fields to hide, so it is sent. The exception is an item of a container
    (`is_item`), which may be a field of a row that was returned in the place of that container.
    """

    def __init__(self, annotations: Iterable[Any], *, is_item: bool = False) -> None:
        self._members = [member for member in flatten(annotations) if member is not type(None)]
        self._is_item = is_item
        records = list(filter(is_record, self._members))
        self._records = [_RecordLimiter(record, records) for record in records]
        containers = list(filter(is_container, self._members))
        self._mappings = [each for each in containers if is_a(each, Mapping)]
        self._lists = [each for each in containers if not is_a(each, Mapping)]
        self._others = [each for each in self._members if not (is_record(each) or is_container(each))]
        self._by_class: dict[type, Limit] = {}
        self._by_item_types: dict[tuple[int, ...], _Limiter] = {}
        self.is_needed = any(map(needs_walk, self._members))

    def limit(self, value: Any) -> Any:
        cls = type(value)
        if cls not in self._by_class:
            self._by_class[cls] = self._choose(cls)
        return self._by_class[cls](value)

    def _choose(self, cls: type) -> Limit:
        """Return how to limit the instances of a class."""
        if not self.is_needed:
            return stray_records.find_check(self._members) or _keep
        for member in filter(has_serializer, self._members):
            if admits(member, cls) or (len(self._members) == 1 and not issubclass(cls, _ALWAYS_KEPT)):
                return _make_serializer(member)
        for base in cls.__mro__:
            if records := [record for record in self._records if record.cls is base]:
                return records[0].limit_instance if len(records) == 1 else partial(self._convert, records)
        if issubclass(cls, _ALWAYS_KEPT):
            return _keep
        wrap_secret = secret_fields.find_wrapper(self._members) or _keep
        if any(admits(member, cls) for member in self._others):
            return wrap_secret
        if conversion := _find_conversion(cls):
            is_declared = any(admits(member, cls) for member in self._members)
            return _keep if is_declared else lambda value: self.limit(conversion.encode(value))
        if issubclass(cls, Mapping) and self._mappings:
            return self._limit_mapping
        if issubclass(cls, LISTS) and self._lists and not (is_record(cls) and self._records):
            return self._limit_list
        has_parts = is_record(cls) or issubclass(cls, (Mapping, *LISTS))
        is_lone_scalar = issubclass(cls, SCALARS) and not self._is_item
        if not has_parts and (is_lone_scalar or self._others or not self._records):
            return wrap_secret
        return partial(self._convert, self._records)

    def _convert(self, records: list[_RecordLimiter], value: Any) -> Any:
        """Limit a value as the record of which it has most fields, among those that it can be."""
        problems = []
        for record in sorted(records, key=lambda record: record.rank(value)) if len(records) > 1 else records:
            try:
                return record.convert(value)
            except TypeError as problem:
                problems.append(str(problem))
        raise make_mismatch(value, self._members, problems)

    @cached_property
    def _values(self) -> _Limiter:
        declared = [get_args(each)[-1] if get_args(each) else Any for each in self._mappings]
        fields = [field.annotation for record in self._records for field in record.fields]
        return _Limiter([*declared, *fields], is_item=True)

    def _limit_mapping(self, mapping: Mapping[Any, Any]) -> Any:
        return {key: self._values.limit(value) for key, value in mapping.items()}

    def _limit_list(self, items: Any) -> Any:
        if not any(class_of(each) is tuple for each in self._lists):
            limiter = self._find_item_limiter([(get_args(each) or [Any])[0] for each in self._lists])
            return list(map(limiter.limit, items))
        shapes = [list_item_types(each, len(items)) for each in self._lists]
        if not (fitting := [shape for shape in shapes if len(shape) == len(items)]):
            raise make_mismatch(items, self._members, [f"its length is {len(items)}"])
        return [self._find_item_limiter(types).limit(item) for item, *types in zip(items, *fitting, strict=True)]

    def _find_item_limiter(self, types: list[Any]) -> _Limiter:
        key = tuple(map(id, types))  # An annotation need not be hashable.
        if key not in self._by_item_types:
            self._by_item_types[key] = _Limiter(types, is_item=True)
        return self._by_item_types[key]


class _RecordLimiter:
    """Limits a value to the fields of one record, which is one of `alternatives`."""

    def __init__(self, record: Any, alternatives: list[Any]) -> None:
        self._alternatives = alternatives
        self._record = record
        self.cls = class_of(record)
        self.fields = read_fields(record)
        if hasattr(self.cls, "__attrs_attrs__"):  # msgspec does not send their private fields either.
            self.fields = [field for field in self.fields if not field.name.startswith("_")]

    @cached_property
    def limit_instance(self) -> Limit:
        """How to limit an instance of the record's class or of a subclass."""
        if _find_conversion(self.cls):
            return _keep
        if not has_own_fields(self.cls):
            return self._limit_attributes
        if get_args(self._record):  # The serializer of a generic dataclass does not know its arguments.
            serialize = _make_serializer(self._record)
            return lambda value: serialize(self._check_fields(value))
        return partial(DeclaredModel, self.cls, limit_dump=self._limit_dump if self._opaque_limiters else None)

    def read(self, value: Any) -> dict[str, Any]:
        """Return the record's fields that a value has, by their names."""
        if type(value) in (list, tuple) and is_sent_as_list(self.cls):
            value = dict(zip([*read_tag(self.cls), *(field.name for field in self.fields)], value, strict=False))
        get = value.get if isinstance(value, Mapping) else partial(getattr, value)
        found = {field.name: get(field.name, get(field.key, msgspec.UNSET)) for field in self.fields}
        return {name: item for name, item in found.items() if item is not msgspec.UNSET}

    def rank(self, value: Any) -> tuple[int, bool]:
        """Return a key that sorts the better match first. On a tie, a dict is a typed dict."""
        return -len(self.read(value)), not isinstance(value, dict) or not issubclass(self.cls, dict)

    def convert(self, value: Any) -> Any:
        """Limit a value of any class; raises TypeError if it cannot be this record."""
        if has_own_fields(self.cls):
            return self.limit_instance(self._validate(value))
        is_positional = isinstance(value, LISTS) and not is_record(type(value))
        if isinstance(value, SCALARS) or (is_positional and not is_sent_as_list(self.cls)):
            raise TypeError("it has no fields")
        if isinstance(value, Mapping) and any(value.get(key, tag) != tag for key, tag in read_tag(self.cls).items()):
            raise TypeError(f"its tag is not that of {self.cls.__name__}")
        found = self.read(value)
        for index, field in enumerate(self.fields):
            leaves_gap = is_sent_as_list(self.cls) and index < len(found)
            if field.name not in found and (field.is_required or leaves_gap):
                raise TypeError(f"{field.name}: missing")
            if field.name in found and _is_other_literal(field, found[field.name]):
                raise TypeError(f"{field.name}: not one of its literal values")
        return self._limit_fields(found)

    # --- records that are not pydantic's ---

    @cached_property
    def _senders(self) -> list[tuple[RecordField, Limit, list[Callable[[Any], bool]]]]:
        """Each field with its limiter, and with the conditions under which it is left out."""
        return [(field, _Limiter(self._list_types(field)).limit, list_exclusions(field)) for field in self.fields]

    def _list_types(self, field: RecordField) -> list[Any]:
        """Return a field's type in each alternative that has the same fields, since only their names are compared."""
        names = {each.name for each in read_fields(self._record)}
        alike = [fields for fields in map(read_fields, self._alternatives) if {each.name for each in fields} == names]
        return [each.annotation for fields in alike for each in fields if each.name == field.name]

    @cached_property
    def _is_plain(self) -> bool:
        """Whether msgspec sends an instance of exactly this class as it is declared."""
        return not any(needs_walk(field.annotation) or list_exclusions(field) for field in self.fields)

    @cached_property
    def _check_fields(self) -> Limit:
        return stray_records.find_record_check(self._record)

    def _limit_attributes(self, value: Any) -> Any:
        if type(value) is self.cls and self._is_plain:
            return self._check_fields(value)
        return self._limit_fields(self.read(value))

    def _limit_fields(self, found: dict[str, Any]) -> Any:
        is_list = is_sent_as_list(self.cls)
        limited = read_tag(self.cls)
        for field, limit, exclusions in self._senders:
            if field.name not in found:
                continue
            if not (exclusions and any(excludes(found[field.name]) for excludes in exclusions)):
                limited[field.key] = limit(found[field.name])
            elif is_list:  # The later values keep their positions.
                limited[field.key] = None
        return list(limited.values()) if is_list else limited

    # --- pydantic's classes ---

    @cached_property
    def _prepare(self) -> Limit:
        return find_preparer(self.cls, partial(stand_ins.convert_part, hook=models.decode)) or _keep

    def _validate(self, value: Any) -> Any:
        from pydantic import ValidationError

        if isinstance(value, Mapping):
            value = self._prepare(dict(value))
        elif not is_model(self.cls):  # pydantic reads attributes only for a model.
            value = self.read(value)
        validate = self.cls.__pydantic_validator__.validate_python
        try:
            return validate(value, strict=False, from_attributes=True, by_alias=True, by_name=True)
        except ValidationError as error:
            # A validator's message may quote the data, and a deeper location may be one of its keys.
            problems = [": ".join(map(str, [*each["loc"][:1], each["type"]])) for each in error.errors()[:5]]
            raise TypeError(", ".join(problems)) from None

    @cached_property
    def _opaque_limiters(self) -> dict[str, _Limiter]:
        """The limiter of the opaque records in each field that has any, by the field's key."""
        limiters = {}
        for field in self.fields:
            if records := list(filter(is_opaque, list_parts(field.annotation, enters_models=True))):
                limiters[field.key] = _Limiter(records)
        return limiters

    def _limit_dump(self, dump: Any) -> Any:
        limiters = self._opaque_limiters
        if getattr(self.cls, "__pydantic_root_model__", False):
            return _limit_opaque(dump, limiters["root"])
        if not isinstance(dump, dict):
            return dump
        return {key: _limit_opaque(item, limiters[key]) if key in limiters else item for key, item in dump.items()}


def _is_other_literal(field: RecordField, item: Any) -> bool:
    return class_of(field.annotation) is Literal and item not in get_args(field.annotation)


def _limit_opaque(dump: Any, limiter: _Limiter) -> Any:
    """Limit only the opaque records in what pydantic has dumped, since a serializer may have shaped the rest."""
    if isinstance(dump, dict):
        return {key: _limit_opaque(item, limiter) for key, item in dump.items()}
    if isinstance(dump, LISTS):
        return [_limit_opaque(item, limiter) for item in dump]
    return limiter.limit(dump) if is_opaque(type(dump)) else dump


def _keep(value: Any) -> Any:
    return value


def _find_conversion(cls: type) -> registered_types.Conversion | None:
    return next(filter(None, map(registered_types.conversions.get, cls.__mro__)), None)


def _make_serializer(annotation: Any) -> Limit:
    from pydantic import TypeAdapter
    from pydantic_core import PydanticSerializationError

    adapter: TypeAdapter[Any] = TypeAdapter(tuple[annotation], config={"arbitrary_types_allowed": True})
    wrap_secrets = secret_fields.find_wrapper([annotation]) or secret_fields.wrap_secrets

    def serialize(value: Any) -> Any:
        value = wrap_secrets(value)  # The dump no longer has the records that declare them.
        try:  # With a warning, pydantic would send a value of another type whole.
            return adapter.dump_python((value,), by_alias=True, round_trip=True, warnings="error")[0]
        except PydanticSerializationError:
            raise TypeError(f"the annotation's serializer failed for a value of type {type(value).__name__}") from None

    return serialize
