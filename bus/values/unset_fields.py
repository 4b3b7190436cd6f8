"""Carries `model_fields_set` of pydantic models in a message. Pure: no I/O.

A sender cannot simply omit an unset field. A receiver without a model expects every field, a union needs its tag, and a
default factory would give the receiver another value. So the field is sent, and its key is *marked*: it is a
MessagePack string with a 16-bit length, although a shorter form would do. Every decoder reads that as the plain key.
Decoding loses the marks, so `restore` reads them from the encoded item, after the models are validated.
`model_output` finds the few unset fields that must be left out nevertheless.
"""

import re
import sys
from collections.abc import Iterable
from functools import lru_cache
from typing import Any

import msgspec

from . import nesting
from .model_output import list_rejected_defaults, may_reject_defaults
from .pydantic_types import MAX_CACHED_ANNOTATIONS, has_models, is_model, read_fields

Encoded = bytes | memoryview | msgspec.Raw

MAX_KEY_BYTES = 0xFF
"""A longer key has a 16-bit length anyway."""

MAX_CACHED_SHAPES, MAX_CACHED_KEYS_BYTES = 1024, 4096
"""The models of a long list have few *shapes*: combinations of class, keys and unset fields."""

_MARK = b"\xda\x00"
_ARRAY_32 = b"\xdd"
_MARK_PATTERN = re.compile(re.escape(_MARK))
_split_array = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_split_container = msgspec.msgpack.Decoder(dict[Any, msgspec.Raw] | list[msgspec.Raw]).decode


class MarkedKey:
    """The key of an unset field. An encoder's hook replaces it by `encoded`."""

    def __init__(self, key: bytes) -> None:
        self.encoded = msgspec.Raw(_MARK + bytes([len(key)]) + key)


class Layout:
    """Which fields of a class can be unset, and which can hold models. Both have the fields' names by their keys."""

    def __init__(self, cls: Any) -> None:
        self.is_model = is_model(cls)
        self.is_root = self.is_model and issubclass(cls, sys.modules["pydantic"].RootModel)
        fields = read_fields(cls)
        self.nested = {field.key: field.name for field in fields if has_models(field.annotation)}
        optional = [field for field in fields if self.is_model and not field.is_required]
        self.optional = {field.key: field.name for field in optional if len(field.key.encode()) <= MAX_KEY_BYTES}
        self.optional_names = frozenset(self.optional.values())
        self.may_reject_defaults = bool(optional) and may_reject_defaults(cls)


read_layout = lru_cache(MAX_CACHED_ANNOTATIONS)(Layout)


def mark(value: Any, dumped: Any) -> Any:
    """Return `dumped`, the result of `model_dump` for a value, with its unset fields marked or left out."""
    layout = read_layout(value.__class__)
    if layout.is_root:  # Its content is sent in its place.
        return mark(value.root, dumped)
    if not (layout.is_model and isinstance(dumped, dict)):
        return _mark_children(value, layout, dumped)
    for key, name in layout.nested.items():
        if dumped.get(key):
            dumped[key] = mark(getattr(value, name, None), dumped[key])
    if unset := layout.optional_names - value.model_fields_set:
        if layout.may_reject_defaults and (rejected := list_rejected_defaults(value, unset)):
            dumped = {key: item for key, item in dumped.items() if layout.optional.get(key) not in rejected}
        return dict(zip(_mark_keys(layout, unset, tuple(dumped)), dumped.values(), strict=True))
    return dumped


def _mark_children(value: Any, layout: Layout, dumped: Any) -> Any:
    if not isinstance(dumped, dict | list | tuple):
        return dumped
    parts = dumped if isinstance(dumped, dict) else list(dumped)
    for key, child in _list_children(value, layout, parts):
        parts[key] = mark(child, parts[key])
    return parts


@lru_cache(MAX_CACHED_SHAPES)
def _mark_keys(layout: Layout, unset: frozenset[str], keys: tuple[Any, ...]) -> list[Any]:
    return [MarkedKey(key.encode()) if layout.optional.get(key) in unset else key for key in keys]


def has_mark_bytes(item: Encoded) -> bool:
    """Whether an item has the bytes with which a mark begins. They can also be a part of another value."""
    return nesting.may_have_head(item, _MARK_PATTERN)


def may_have_marks(item: Encoded) -> bool:
    """Whether `restore` could find anything to do in an item, or in a batch of them."""
    return "pydantic" in sys.modules and has_mark_bytes(item)


def restore(value: Any, item: Encoded) -> None:
    """Remove the marked fields from `model_fields_set` of each model in a value, which was decoded from `item`."""
    if may_have_marks(item):
        _restore(value, item)


def _restore(value: Any, item: Encoded) -> None:
    layout = read_layout(value.__class__)
    if layout.is_root:
        _restore(value.root, item)
    elif layout.is_model:
        _restore_model(value, layout, bytes(item))
    elif has_mark_bytes(item):
        try:
            parts = _split_container(item)
        except msgspec.ValidationError:  # It is a string, for example, that only looks like a mark.
            return
        for key, child in _list_children(value, layout, parts):
            _restore(child, parts[key])


def _restore_model(model: Any, layout: Layout, item: bytes) -> None:
    if _MARK not in item or item[0] not in nesting.MAP_MARKERS:
        return
    # Read as an array, a map yields its keys and values in turn, each with its original bytes.
    head_size, count = nesting.read_head(item, 0)
    parts = _split_array(_ARRAY_32 + count.to_bytes(4, "big") + item[head_size:])
    keys = b"".join(parts[::2])
    read_keys = _read_keys if len(keys) <= MAX_CACHED_KEYS_BYTES else _read_keys.__wrapped__
    unset, nested = read_keys(layout, count // 2, keys)
    model.model_fields_set.difference_update(unset)
    for index, name in nested:
        _restore(getattr(model, name, None), parts[2 * index + 1])


@lru_cache(MAX_CACHED_SHAPES)
def _read_keys(layout: Layout, count: int, encoded_keys: bytes) -> tuple[list[str], list[tuple[int, str]]]:
    """Return the names of the marked fields, and the index and name of each field that can hold models."""
    unset, nested = [], []
    for index, encoded in enumerate(_split_array(_ARRAY_32 + count.to_bytes(4, "big") + encoded_keys)):
        key = msgspec.msgpack.decode(encoded)
        if not isinstance(key, str):
            continue
        if key in layout.optional and bytes(encoded).startswith(_MARK):
            unset.append(layout.optional[key])
        if key in layout.nested:
            nested.append((index, layout.nested[key]))
    return unset, nested


def _list_children(value: Any, layout: Layout, parts: dict[Any, Any] | list[Any]) -> Iterable[tuple[Any, Any]]:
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
