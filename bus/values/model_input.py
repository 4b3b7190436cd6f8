"""Prepares the data of a pydantic model, where pydantic alone would not read back what was sent.

That concerns a field that does not read the alias under which it is sent, a class that only covey can rebuild, and a
union whose best match is not obvious. Most models have none of these, and pydantic gets their data as it is.
"""

import dataclasses
from collections.abc import Callable
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, get_args, get_origin

import msgspec

from .arrays.dtypes import is_scalar_type
from .pydantic_types import (
    class_of,
    has_own_fields,
    is_record,
    is_union,
    list_changed_members,
    list_members,
    list_parts,
    read_config,
    read_fields,
    strip_metadata,
)
from .registered_types import find_decoder

Convert = Callable[[Any, Any], Any]
"""Takes an annotation and plain data, and returns a value of that type or raises ValueError."""

Preparer = Callable[[Any], Any]

_LOOKALIKES = (date, time, timedelta, Decimal)
"""These are sent as a text that pydantic would also take for another member of a union, as "5" for an `int`."""


def read_options(annotation: Any) -> dict[str, Any]:
    """Return the options with which pydantic must validate what was sent for an annotation."""
    classes = [part for part in list_parts(annotation, enters_models=True) if has_own_fields(part)]
    options: dict[str, Any] = {"strict": False} if classes else {}  # Tuples, enums and the like arrive as plain data.
    # msgspec sends the fields of a dataclass by name instead of by alias.
    if any(dataclasses.is_dataclass(cls) or _list_unread_keys(cls) for cls in classes):
        options["by_name"] = True
    return options


def chooses_member(metadata: Any) -> bool:
    """Whether an item of `Annotated` tells pydantic how to choose among the members of a union."""
    nested = getattr(metadata, "metadata", ())
    is_choice = getattr(metadata, "discriminator", None) or getattr(metadata, "union_mode", None)
    return bool(is_choice) or any(map(chooses_member, nested))


def find_preparer(annotation: Any, convert: Convert) -> Preparer | None:
    """Return the function that prepares the data for one of pydantic's classes, if it needs one."""
    return _Preparers(convert, annotation).find_for_record(annotation) if _needs_preparing(annotation) else None


def _needs_preparing(annotation: Any) -> bool:
    parts = list_parts(annotation, enters_models=True)
    return any(_is_converted_first(part) or _list_unread_keys(part) for part in parts)


def _is_converted_first(part: Any) -> bool:
    """Whether covey builds this part of a model, so that pydantic gets an instance."""
    if is_union(part):
        members = [class_of(strip_metadata(member)) for member in list_members(part)]
        has_lookalike = any(isinstance(cls, type) and issubclass(cls, _LOOKALIKES) for cls in members)
        return has_lookalike or sum(map(is_record, members)) > 1
    cls = class_of(part)
    if list_changed_members(part) or _has_fields_set_later(cls) or is_scalar_type(cls):
        return True
    return hasattr(cls, "__attrs_attrs__") or isinstance(cls, msgspec.StructMeta) or find_decoder(cls) is not None


def _has_fields_set_later(cls: Any) -> bool:
    """Whether this is a plain dataclass with a field that is no parameter, which pydantic would reset."""
    is_plain_dataclass = isinstance(cls, type) and dataclasses.is_dataclass(cls) and not has_own_fields(cls)
    return is_plain_dataclass and not all(field.init for field in dataclasses.fields(cls))


def _list_unread_keys(cls: Any) -> dict[str, str]:
    """Return the names of a model's fields that may not read the key under which they are sent, by that key."""
    if not (isinstance(cls, type) and has_own_fields(cls)):
        return {}
    reads_aliases = read_config(cls).get("validate_by_alias", True)
    unread = {}
    for name, field in cls.__pydantic_fields__.items():  # type: ignore[attr-defined]
        key = field.serialization_alias or name
        if key not in getattr(field.validation_alias, "choices", [(reads_aliases and field.validation_alias) or name]):
            unread[key] = name
    return unread


def _inherits_aliases(part: Any) -> bool:
    """Whether pydantic applies the alias generator of a model to this record within it."""
    cls = class_of(part)
    return not has_own_fields(cls) and (dataclasses.is_dataclass(cls) or hasattr(cls, "__required_keys__"))


class _Preparers:
    """Makes the preparers for the parts of one model. Each is made on first use, because a model can contain itself."""

    def __init__(self, convert: Convert, model: Any) -> None:
        self._convert = convert
        self._model = model
        self._alias_generator = read_config(model).get("alias_generator")
        self._has_unread_keys = bool(_list_unread_keys(model))
        self._made: dict[int, tuple[Any, Preparer]] = {}

    def find_for_record(self, record: Any) -> Preparer:
        if has_own_fields(record) and record is not self._model:
            return _Preparers(self._convert, record).find_for_record(record)
        fields = read_fields(record)
        names = _list_unread_keys(record)
        if self._has_generated_aliases(record):
            fields = [field._replace(key=self._generate_key(field.key)) for field in fields]
            names = {field.key: field.name for field in fields if self._has_unread_keys}
        types = {field.key: field.annotation for field in fields if self._is_needed(field.annotation)}
        if getattr(record, "__pydantic_root_model__", False):
            return partial(self._prepare, types.get("root", Any))
        return partial(self._prepare_fields, types, names)

    def _is_needed(self, annotation: Any) -> bool:
        return _needs_preparing(annotation) or (self._has_unread_keys and self._has_generated_aliases(annotation))

    def _has_generated_aliases(self, annotation: Any) -> bool:
        if not self._alias_generator or has_own_fields(annotation) or isinstance(annotation, msgspec.StructMeta):
            return False
        return any(map(_inherits_aliases, list_parts(annotation)))

    def _generate_key(self, name: str) -> str:
        generator: Any = self._alias_generator
        generate = generator if callable(generator) else generator.serialization_alias or generator.alias
        return generate(name) if generate else name

    def _prepare_fields(self, fields: dict[str, Any], names: dict[str, str], data: Any) -> Any:
        if not isinstance(data, dict):
            return data
        prepared = data | {key: self._prepare(fields[key], data[key]) for key in fields.keys() & data.keys()}
        return {names.get(key, key): value for key, value in prepared.items()}

    def _prepare(self, annotation: Any, data: Any) -> Any:
        if id(annotation) not in self._made:
            self._made[id(annotation)] = annotation, self._make(annotation)  # The entry keeps the id in use.
        return None if data is None else self._made[id(annotation)][1](data)

    def _make(self, annotation: Any) -> Preparer:
        inner = strip_metadata(annotation)
        is_left_to_pydantic = is_union(inner) and self._has_generated_aliases(inner)  # Only it knows the members' keys.
        if is_left_to_pydantic or not self._is_needed(annotation):
            return lambda data: data
        members = [member for member in list_members(inner) if member is not type(None)]
        if len(members) > 1 or _is_converted_first(members[0]):
            choosers = list(filter(chooses_member, getattr(annotation, "__metadata__", ())))
            return partial(self._try_to_convert, Annotated[inner, *choosers] if choosers else inner)
        [member] = members
        if get_origin(member) is Annotated:
            return self._make(member)
        if is_record(member) and not issubclass(class_of(member), tuple):
            return self.find_for_record(member)
        arguments = [field.annotation for field in read_fields(member)] or list(get_args(member))
        return partial(self._prepare_items, [each for each in arguments if each is not Ellipsis])

    def _try_to_convert(self, annotation: Any, data: Any) -> Any:
        with suppress(ValueError):  # A validator of the model may accept other data. If not, pydantic names the field.
            return self._convert(annotation, data)
        return data

    def _prepare_items(self, arguments: list[Any], data: Any) -> Any:
        """Prepare a container. Its last argument is the type of all further items."""
        if isinstance(data, dict):
            return {self._prepare(arguments[0], key): self._prepare(arguments[-1], item) for key, item in data.items()}
        if isinstance(data, list):
            return [self._prepare(arguments[min(index, len(arguments) - 1)], item) for index, item in enumerate(data)]
        return data
