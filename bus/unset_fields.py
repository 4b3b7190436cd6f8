"""Carries `model_fields_set` of pydantic models in a message. Pure: no I/O.

A sender cannot simply omit an unset field. A receiver without a model expects every field, a union needs its tag, and a
default factory would give the receiver another value. So the field is sent, and its key is *marked*: it is a
MessagePack string with a 16-bit length, although a shorter form would do. Every decoder reads that as the plain key.
Decoding loses the marks, so `restore` reads them from the encoded item, after the models are validated.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from . import nesting
from .pydantic_types import MAX_CACHED_ANNOTATIONS, has_models, is_model, read_fields

Encoded = bytes | memoryview | msgspec.Raw

MAX_KEY_BYTES = 0xFF
"""A longer key has a 16-bit length anyway."""

_MARK = b"\xda\x00"
_find_mark = re.compile(re.escape(_MARK)).search
_split_container = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw] | list[msgspec.Raw]).decode


class MarkedKey:
    """The key of an unset field. An encoder's hook replaces it by `encoded`."""

    def __init__(self, key: bytes) -> None:
        self.encoded = msgspec.Raw(_MARK + bytes([len(key)]) + key)


class _OptionalField(NamedTuple):
    name: str
    key: str
    marked_key: MarkedKey


class _Layout(NamedTuple):
    """The fields of a class that can be unset, and the names of those that can hold models, by their keys."""

    optional: list[_OptionalField]
    nested: dict[str, str]


@lru_cache(MAX_CACHED_ANNOTATIONS)
def _read_layout(cls: Any) -> _Layout:
    if not is_model(cls):
        return _Layout(
            [], {field.encode_name: field.name for field in read_fields(cls) if has_models(field.annotation)}
        )
    layout = _Layout([], {})
    for name, field in cls.model_fields.items():
        key = field.serialization_alias or name
        if not field.is_required() and len(key.encode()) <= MAX_KEY_BYTES:
            layout.optional.append(_OptionalField(name, key, MarkedKey(key.encode())))
        if has_models(field.annotation):
            layout.nested[key] = name
    return layout


def mark(value: Any, dumped: Any) -> Any:
    """Return `dumped`, the result of `model_dump` for a value, with the keys of its unset fields marked."""
    if not isinstance(dumped, dict | list | tuple):
        return dumped
    value = _unwrap_root(value)
    layout = _read_layout(value.__class__)
    parts = dumped if isinstance(dumped, dict) else list(dumped)
    for key, child in _list_children(value, layout, parts):
        parts[key] = mark(child, parts[key])
    if not (layout.optional and isinstance(parts, dict)):
        return parts
    fields_set = value.model_fields_set
    marked_keys = {key: marked_key for name, key, marked_key in layout.optional if name not in fields_set}
    return {marked_keys.get(key, key): part for key, part in parts.items()} if marked_keys else parts


def may_have_marks(item: Encoded) -> bool:
    """Whether `restore` could find anything to do in an item, or in a batch of them."""
    return "pydantic" in sys.modules and _find_mark(item) is not None


def restore(value: Any, item: Encoded) -> None:
    """Remove the marked fields from `model_fields_set` of each model in a value, which was decoded from `item`."""
    if not may_have_marks(item):
        return
    try:
        parts = _split_container(item)
    except msgspec.ValidationError:  # It is a string, for example, that only looks like a mark.
        return
    value = _unwrap_root(value)
    layout = _read_layout(value.__class__)
    for key, child in _list_children(value, layout, parts):
        restore(child, parts[key])
    if layout.optional and isinstance(parts, dict):
        marked_keys = _list_marked_keys(bytes(item), parts)
        value.model_fields_set.difference_update([name for name, key, _ in layout.optional if key in marked_keys])


def _list_marked_keys(item: bytes, parts: dict[Any, msgspec.Raw]) -> list[Any]:
    """Return the marked keys of an encoded map, whose values are `parts`."""
    marked_keys = []
    offset, _ = nesting.read_head(item, 0)
    for key, part in parts.items():
        if item.startswith(_MARK, offset):
            marked_keys.append(key)
        key_size, _ = nesting.read_head(item, offset)
        offset += key_size + len(part)
    return marked_keys


def _unwrap_root(value: Any) -> Any:
    """Return the content of a `RootModel`, which is sent in its place. Any other value stays."""
    while isinstance(value, sys.modules["pydantic"].RootModel):
        value = value.root
    return value


def _list_children(value: Any, layout: _Layout, parts: dict[Any, Any] | list[Any]) -> Iterable[tuple[Any, Any]]:
    """Return the children of a value that can hold models, each with its key or index in `parts`, its plain form.

    A custom serializer or validator can give the two different shapes. Children that cannot be paired are left out.
    """
    if isinstance(parts, list):
        return enumerate(value) if isinstance(value, list | tuple) and len(value) == len(parts) else ()
    if not isinstance(value, dict):
        return [(key, getattr(value, name, None)) for key, name in layout.nested.items() if key in parts]
    if len(value) == len(parts) and value.keys() != parts.keys():  # The keys have another type, such as UUID.
        return zip(list(parts), value.values(), strict=True)
    return [(key, child) for key, child in value.items() if key in parts]
