"""Lets a client send back the forms that it got in place of bytes and of numeric keys. Pure: no I/O.

JSON has bytes as base64, and only strings as keys, as have the objects of JavaScript. From any other client, a string
in place of bytes is a mistake. So the arguments that came as JSON are *marked*: they are a MessagePack map with a
32-bit length, although a shorter form would do. Every decoder reads that as the plain map.
"""

import msgspec

from . import nesting

_MARK = b"\xdf\x00\x00"
_MAX_MARKED_KEYS = 0xFFFF
"""A larger map has a 32-bit length anyway."""


def mark(arguments: bytes) -> bytes:
    """Return an encoded map in its marked form."""
    head_size, count = nesting.read_head(arguments, 0)
    keys = count // 2
    return _MARK + keys.to_bytes(2, "big") + arguments[head_size:] if keys <= _MAX_MARKED_KEYS else arguments


def is_marked(item: bytes | memoryview | msgspec.Raw) -> bool:
    """Whether an item came as JSON."""
    return memoryview(item)[: len(_MARK)] == _MARK


def may_explain(error: Exception, item: bytes | memoryview | msgspec.Raw) -> bool:
    """Whether msgspec may have refused an item only for such a form."""
    return "got `str`" in str(error) and (is_marked(item) or "at `key`" in str(error))
