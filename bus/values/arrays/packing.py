"""Turns numpy's values into what a message holds, and back."""

import sys
from contextlib import suppress
from functools import cache
from types import ModuleType
from typing import Any

import msgspec
from covey.errors import TooLarge

from .layout import EXTENSION_TYPE, Layout, is_supported, list_extension, read_extension

PLAIN_KINDS = "biufSU"
"""The kinds of numpy data that have an exact plain form: booleans, integers, floats, bytes and strings."""


def is_array(value: object) -> bool:
    """Whether a value is a numpy array."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, numpy.ndarray)


def is_numpy_value(value: object) -> bool:
    """Whether a value is a numpy array or scalar."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, numpy.ndarray | numpy.generic)


def pack(value: Any, max_bytes: int) -> object:
    """Return what msgspec sends for a numpy array or scalar; raises TypeError, or TooLarge before any copy."""
    if value.nbytes > max_bytes:
        raise TooLarge(f"an array of {value.nbytes} bytes, at most {max_bytes} are allowed", "send it in parts")
    # A scalar has another `tolist`. So does a subclass whose bytes are not all of its value, such as a masked array.
    if type(value).tolist is sys.modules["numpy"].ndarray.tolist:
        return read_layout(value).to_extension()
    # A long double has no plain form, so `tolist` would return it again.
    if value.dtype.kind in PLAIN_KINDS and value.dtype.char != "g":
        return value.tolist()
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported; see covey.register_type")


def read_layout(array: Any) -> Layout:
    """Return the layout of an array, which is copied only if it is not in C order; raises TypeError."""
    dtype = array.dtype.str
    if not is_supported(dtype):
        hint = "convert it with `astype`, or send its `tolist()`"
        raise TypeError(f"an array of the dtype {array.dtype} cannot be sent: {hint}")
    elements = sys.modules["numpy"].asarray(array).ravel()
    return Layout(dtype, array.shape, elements.view("u1").data)


def find_layout(value: object) -> Layout | None:
    """Return the layout of a received value, if that is a valid array, unpacked or not."""
    if isinstance(value, msgspec.msgpack.Ext) and value.code == EXTENSION_TYPE:
        with suppress(ValueError):
            return Layout.read(memoryview(value.data))
    return read_layout(value) if is_array(value) else None


def unpack_extension(code: int, payload: memoryview) -> Any:
    """An `ext_hook` that returns each array as a numpy array, or as nested lists if numpy is not installed.

    An array that can be neither stays packed, so that it does not make the rest of its message unreadable.
    """
    layout = read_extension(code, payload)
    if not isinstance(layout, Layout):
        return layout
    if numpy := _import_numpy():
        # The copy is writable and aligned, and does not keep the whole message alive.
        return numpy.ndarray(layout.shape, layout.dtype, layout.data).copy()
    return layout.to_list() if layout.has_list_form else layout.to_extension()


@cache
def _import_numpy() -> ModuleType | None:
    with suppress(ImportError):
        import numpy

        return numpy
    return None


class ArrayFound(ValueError):
    """Interrupts msgspec at the first array."""


def stop_at_array(code: int, payload: memoryview) -> object:
    """An `ext_hook` that raises ArrayFound."""
    value = read_extension(code, payload)
    if isinstance(value, Layout):
        raise ArrayFound
    return value


decode_plain = msgspec.msgpack.Decoder(ext_hook=unpack_extension).decode
"""Decode an item for a receiver without an annotation."""

decode_as_lists = msgspec.msgpack.Decoder(ext_hook=list_extension).decode
"""Decode an item for a receiver that takes only plain data."""

decode_as_layouts = msgspec.msgpack.Decoder(ext_hook=read_extension).decode
"""Decode an item for display, where an array is shown by its dtype and shape."""
