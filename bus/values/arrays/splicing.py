"""Encodes a value with large arrays without copying them.

msgspec needs an extension's payload in one piece, so an array would be copied into that, and then into the message.
Here the value is encoded with a random placeholder for each large array, and the arrays are then spliced in. The
resulting parts add up to the same bytes, and are copied once, to wherever the message is to be.
"""

import os
import sys
from collections.abc import Callable
from typing import Any

import msgspec
from covey.bus.values import registered_types

from .layout import MIN_LONG_BYTES, Layout
from .packing import read_layout

PLACEHOLDER_BYTES = 16

type Parts = list[bytes | memoryview]
"""An encoding in pieces. They may be views of the value itself, which can change later."""


class _LargeArrayFound(Exception):
    """Interrupts msgspec, so that a value without a large array needs no state."""


class SplicingEncoder:
    """`enc_hook` converts all other values, including the arrays above `max_bytes`, which it must refuse."""

    def __init__(self, enc_hook: Callable[[Any], Any], max_bytes: int) -> None:
        self._enc_hook = enc_hook
        self._max_bytes = max_bytes
        self._encode_small = msgspec.msgpack.Encoder(enc_hook=self._stop_at_large_array).encode

    def encode(self, value: Any) -> bytes | Parts:
        """Return the encoding of a value; raises as msgspec does. numpy must have been imported."""
        try:
            return self._encode_small(value)
        except _LargeArrayFound:
            pass
        return self._splice(value)

    def _stop_at_large_array(self, value: Any) -> Any:
        if self._is_large_array(value):
            raise _LargeArrayFound
        return self._enc_hook(value)

    def _is_large_array(self, value: Any) -> bool:
        # Another thread may still be importing numpy. A subclass can have a form of its own.
        cls = type(value)
        if cls is not getattr(sys.modules["numpy"], "ndarray", None):
            return False
        is_registered = not registered_types.conversions.keys().isdisjoint(cls.__mro__)
        return MIN_LONG_BYTES <= value.nbytes <= self._max_bytes and not is_registered

    def _splice(self, value: Any) -> Parts:
        if self._is_large_array(value):
            layout = read_layout(value)
            return [layout.encode_long_head(), layout.data]
        placeholder = os.urandom(PLACEHOLDER_BYTES)
        layouts: list[Layout] = []

        def set_aside(part: Any) -> Any:
            if not self._is_large_array(part):
                return self._enc_hook(part)
            layouts.append(read_layout(part))
            return msgspec.Raw(placeholder)

        first, *others = msgspec.msgpack.encode(value, enc_hook=set_aside).split(placeholder)
        parts: Parts = [first]
        for layout, following in zip(layouts, others, strict=True):
            parts += [layout.encode_long_head(), layout.data, following]
        return parts
