"""Encodes and decodes snapshots in small steps. Pure: no I/O.

A snapshot is one record. Its payload is the digest of the last applied entry, followed by an `Image` in MessagePack.
msgspec handles a whole message in one call, which would hold the GIL for seconds. This module therefore frames the
image's lists itself, and leaves their rows to msgspec. The bytes are the same either way.
"""

from collections.abc import Iterable
from hashlib import blake2b
from mmap import MAP_PRIVATE, mmap
from typing import Any

import msgspec
from covey.components.registry.settings import Settings

from . import records
from .jobs import ROW_COST_BYTES, Steps
from .store import Image, Store, View

STEP_BYTES = 32 * 1024
"""The cost after which a step ends. A single row may exceed it."""

_LIST_FIELDS = ("items", "system", "requests", "leases")
_row_decoders = {
    field.name: msgspec.msgpack.Decoder(field.type)
    for field in msgspec.structs.fields(Image)
    if field.name in _LIST_FIELDS
}
_image_decoder = msgspec.msgpack.Decoder(Image)
_pack = msgspec.msgpack.Encoder().encode


def new_buffer() -> mmap:
    """Return a buffer for `append`. It is anonymous memory, which unlike a bytearray is never copied when it grows."""
    return mmap(-1, 1, flags=MAP_PRIVATE)


def append(buffer: mmap, data: bytes) -> None:
    """Append to a buffer. `buffer.tell()` is its length."""
    if data:
        buffer.resize(buffer.tell() + len(data))
        buffer.write(data)


def encode(view: View, last_digest: bytes) -> Steps[mmap]:
    """Return the snapshot record of a view, and consume the view. `last_digest` is that of its last entry."""
    image = view.image
    lists: dict[str, tuple[int, Iterable[Any]]] = {
        "items": (len(view.items), view.items.drain()),
        "system": (len(image.system), image.system),
        "requests": (len(image.requests), image.requests),
        "leases": (len(view.leases), view.leases.rows()),
    }
    record = new_buffer()
    append(record, bytes(records.HEADER.size) + last_digest + _array_header(len(Image.__struct_fields__)))
    for name in Image.__struct_fields__:
        if name in lists:
            yield from _append_rows(record, *lists[name])
        else:
            append(record, _pack(getattr(image, name)))
    length = len(record) - records.HEADER.size
    records.HEADER.pack_into(record, 0, records.MAGIC, length, records.SNAPSHOT, image.epoch, image.index)
    append(record, (yield from _compute_digest(record, len(record))))
    return record


def _append_rows(record: mmap, count: int, rows: Iterable[Any]) -> Steps[None]:
    parts, cost = [_array_header(count)], 0
    for packed in map(_pack, rows):
        parts.append(packed)
        cost += len(packed) + ROW_COST_BYTES
        if cost >= STEP_BYTES:
            append(record, b"".join(parts))
            yield cost
            parts, cost = [], 0
    append(record, b"".join(parts))
    yield cost


def _compute_digest(record: records.Encoded, end: int) -> Steps[bytes]:
    hasher = blake2b(records.SEEDS[records.SNAPSHOT], digest_size=records.DIGEST_BYTES)
    for start in range(0, end, STEP_BYTES):
        part = record[start : min(start + STEP_BYTES, end)]
        hasher.update(part)
        yield len(part)
    return hasher.digest()


def decode(record: records.Encoded, settings: Settings) -> Steps[tuple[Store, bytes]]:
    """Verify a snapshot record, and return its store and its last entry's digest. Raises like `decode_payload`."""
    end = len(record) - records.DIGEST_BYTES
    expected = (records.MAGIC, end - records.HEADER.size, records.SNAPSHOT)
    if end < records.HEADER.size or records.HEADER.unpack_from(record)[:3] != expected:
        raise ValueError("invalid snapshot header")
    if (yield from _compute_digest(record, end)) != record[end:]:
        raise ValueError("the snapshot does not match its checksum")
    return (yield from decode_payload(memoryview(record)[records.HEADER.size : end], settings))


def decode_payload(payload: memoryview, settings: Settings) -> Steps[tuple[Store, bytes]]:
    """Like `decode`, for the payload of a verified record. Raises ValueError or MsgspecError."""
    store = Store(settings)
    other_fields = bytearray()  # The image with empty lists.
    try:
        field_count, position = _read_array_header(payload, records.DIGEST_BYTES)
        names = iter(Image.__struct_fields__)
        for _ in range(field_count):
            if (name := next(names, "")) in _LIST_FIELDS:
                position = yield from _load_rows(store, name, payload, position)
                other_fields += _array_header(0)
            else:
                start, position = position, _skip_value(payload, position)
                other_fields += payload[start:position]
        image = _image_decoder.decode(_array_header(field_count) + other_fields)
    except IndexError:
        raise ValueError("the snapshot is truncated") from None
    except RecursionError:
        raise ValueError("the snapshot is nested too deeply") from None
    if position != len(payload):
        raise ValueError("the snapshot does not end where its record does")
    store.finish_loading(image)
    return store, bytes(payload[: records.DIGEST_BYTES])


def _load_rows(store: Store, field: str, payload: memoryview, position: int) -> Steps[int]:
    """Add the rows of the list at `position` to the store, and return the position after the list."""
    remaining, position = _read_array_header(payload, position)
    while remaining:
        start, count, cost = position, 0, 0
        while count < remaining and cost < STEP_BYTES:
            position = _skip_value(payload, position)
            count += 1
            cost = position - start + count * ROW_COST_BYTES
        store.load_rows(**{field: _row_decoders[field].decode(_array_header(count) + payload[start:position])})
        remaining -= count
        yield cost
    return position


def read_generation(record: records.Encoded) -> int:
    """Return the generation in a trusted snapshot record, without reading the rest."""
    image = memoryview(record)[records.HEADER.size + records.DIGEST_BYTES :]
    start = _skip_value(image, _read_array_header(image, 0)[1])  # The generation follows the cluster id.
    return msgspec.msgpack.decode(image[start : _skip_value(image, start)], type=int)


# --- MessagePack framing, for the types that an image contains ---

_FIXARRAY, _FIXSTR, _ARRAY16, _ARRAY32 = 0x90, 0xA0, 0xDC, 0xDD

_FIXED_SIZES = {
    **dict.fromkeys([*range(0x80), *range(0xE0, 0x100), 0xC0, 0xC2, 0xC3], 1),  # Small integers, nil and booleans.
    **{_FIXSTR + length: 1 + length for length in range(32)},
    0xCA: 5,
    0xCB: 9,  # Floats.
    0xCC: 2,
    0xCD: 3,
    0xCE: 5,
    0xCF: 9,
    0xD0: 2,
    0xD1: 3,
    0xD2: 5,
    0xD3: 9,  # Unsigned and signed integers.
}
"""By its first byte, the size of a value that has no length field."""

_LENGTH_FIELD_SIZES = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
"""By its first byte, the size of the length field of bytes or a string."""


def _array_header(count: int) -> bytes:
    if count < 16:
        return bytes([_FIXARRAY + count])
    return bytes([_ARRAY16]) + count.to_bytes(2) if count < 1 << 16 else bytes([_ARRAY32]) + count.to_bytes(4)


def _read_array_header(data: memoryview, position: int) -> tuple[int, int]:
    """Return the length of the array at `position`, and the position of its first element."""
    first = data[position]
    if _FIXARRAY <= first < _FIXSTR:
        return first - _FIXARRAY, position + 1
    if first not in (_ARRAY16, _ARRAY32):
        raise ValueError(f"the snapshot has a value of unexpected type {first:#x}")
    end = position + (3 if first == _ARRAY16 else 5)
    return int.from_bytes(data[position + 1 : end]), end


def _skip_value(data: memoryview, position: int) -> int:
    """Return the position after the value at `position`. Raises IndexError or ValueError."""
    remaining = 1
    while remaining:
        remaining -= 1
        first = data[position]
        if first in _FIXED_SIZES:
            position += _FIXED_SIZES[first]
        elif first in _LENGTH_FIELD_SIZES:
            start = position + 1 + _LENGTH_FIELD_SIZES[first]
            position = start + int.from_bytes(data[position + 1 : start])
        else:
            count, position = _read_array_header(data, position)
            remaining += count
    return position
