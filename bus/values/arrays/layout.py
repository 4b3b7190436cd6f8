"""The form of an array in a message, which can be read without numpy. Pure: no I/O.

An array is a MessagePack extension that holds `[dtype, shape, bytes]`. The bytes come last and in C order, so a reader
can use them where they are. Invalid input raises ValueError, which msgspec's decoders pass on.
"""

import math
import re
import struct
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from operator import mul
from typing import Annotated, Any

import msgspec
from msgspec.msgpack import Ext

EXTENSION_TYPE = 78

MIN_LONG_BYTES = 0x10000
"""The size from which MessagePack gives binary data a 32-bit length."""

MAX_DIMENSIONS = 64
MAX_EXTENT_BYTES = 2**31 - 1
"""Bounds the other dimensions of an empty array, which its bytes do not."""

MAX_LISTS_PER_BYTE, FREE_LISTS = 4, 128
"""How many nested lists an array may become. Without a limit, the shape `[10**9, 0]` would exhaust the memory."""

_DTYPE = re.compile(
    r"\|(b1|[iu]1|S[1-9][0-9]{0,7})"
    r"|[<>]([iu][248]|f[248]|c8|c16|U[1-9][0-9]{0,6}|[mM]8\[([1-9][0-9]{0,5})?([YMWDhm]|[munpfa]?s)\])"
)
"""The type strings of numpy's array interface that mean the same on every host, and contain no pointers."""

_NUMBER_NAMES = {"i": "int", "u": "uint", "f": "float", "c": "complex", "m": "timedelta", "M": "datetime"}
_STRUCT_CODES = {
    "b1": "?", "i1": "b", "u1": "B", "i2": "h", "u2": "H", "i4": "i", "u4": "I", "i8": "q", "u8": "Q",
    "f2": "e", "f4": "f", "f8": "d",
}  # fmt: skip
_CHARACTER_BYTES = 4
_EXT_32, _ARRAY_OF_3, BIN_32 = b"\xc9", b"\x93", b"\xc6"

_Shape = Annotated[tuple[Annotated[int, msgspec.Meta(ge=0)], ...], msgspec.Meta(max_length=MAX_DIMENSIONS)]
_decode_fields = msgspec.msgpack.Decoder(tuple[str, _Shape, memoryview]).decode


def is_supported(dtype: str) -> bool:
    """Whether a message can hold arrays with this type string."""
    return _DTYPE.fullmatch(dtype) is not None


@dataclass(frozen=True)
class Layout:
    """An array's type string, such as `<u2`, its shape, and a view of its bytes. It prints as `uint16[1080, 1920]`."""

    dtype: str
    shape: tuple[int, ...]
    data: memoryview

    @classmethod
    def read(cls, payload: bytes | bytearray | memoryview) -> Layout:
        """Read the payload of the extension without copying it; raises ValueError."""
        try:
            layout = cls(*_decode_fields(payload))
            layout._check()
        except (ValueError, msgspec.MsgspecError) as error:
            raise ValueError(f"invalid array: {error}") from None
        return layout

    def _check(self) -> None:
        expected = _count_bytes(self.dtype, self.shape)
        if len(self.data) != expected:
            raise ValueError(f"{self} needs {expected} bytes, but has {len(self.data)}")
        if self._kind == "U":
            self._decode_text()  # numpy does not check the code points.

    def to_extension(self) -> Ext:
        """Return the value that msgspec writes into a message."""
        return Ext(EXTENSION_TYPE, msgspec.msgpack.encode((self.dtype, self.shape, self.data)))

    def encode_long_head(self) -> bytes:
        """Return what precedes `data` in the encoded extension, if `data` has at least `MIN_LONG_BYTES`."""
        return _encode_long_head(self.dtype, self.shape, len(self.data))

    def __str__(self) -> str:
        return f"{self._dtype_name}{list(self.shape)}"

    @property
    def _kind(self) -> str:
        return self.dtype[1]

    @property
    def _item_bytes(self) -> int:
        return _count_item_bytes(self.dtype)

    @property
    def _dtype_name(self) -> str:
        if self._kind not in _NUMBER_NAMES:
            return "bool" if self._kind == "b" else self.dtype[1:]
        _, bracket, unit = self.dtype.partition("[")
        return f"{_NUMBER_NAMES[self._kind]}{8 * self._item_bytes}{bracket}{unit}"

    @property
    def has_list_form(self) -> bool:
        """Whether the lists would be few enough, and hold plain data, which complex numbers and times are not."""
        list_count = sum(accumulate(self.shape[:-1], mul))
        return self._kind not in "cmM" and list_count <= FREE_LISTS + MAX_LISTS_PER_BYTE * len(self.data)

    def to_list(self) -> Any:
        """Return nested lists, or the only element of an array without dimensions; raises ValueError."""
        if not self.has_list_form:
            raise ValueError(f"an array of {self} cannot be converted to a list")
        rows = self._read_elements()
        for axis in reversed(range(1, len(self.shape))):
            length = self.shape[axis]
            rows = [rows[index * length : (index + 1) * length] for index in range(math.prod(self.shape[:axis]))]
        return rows if self.shape else rows[0]

    def _read_elements(self) -> list[Any]:
        if self._kind == "S":
            return _split_padded(bytes(self.data), self._item_bytes, b"\0")
        if self._kind == "U":
            return _split_padded(self._decode_text(), self._item_bytes // _CHARACTER_BYTES, "\0")
        order = self.dtype[0].replace("|", "<")
        return list(struct.unpack(f"{order}{math.prod(self.shape)}{_STRUCT_CODES[self.dtype[1:]]}", self.data))

    def _decode_text(self) -> str:
        return str(self.data, "utf-32-le" if self.dtype[0] == "<" else "utf-32-be")


def _count_item_bytes(dtype: str) -> int:
    size = int(dtype[2:].partition("[")[0])
    return size * _CHARACTER_BYTES if dtype[1] == "U" else size


@lru_cache  # A camera's frames are all alike.
def _count_bytes(dtype: str, shape: tuple[int, ...]) -> int:
    """Return the size of an array's bytes; raises ValueError if a message cannot hold such an array."""
    if not is_supported(dtype):
        raise ValueError(f"the dtype {dtype[:40]!a} is not supported")
    item_bytes = _count_item_bytes(dtype)
    if math.prod(filter(None, shape)) * item_bytes > MAX_EXTENT_BYTES:
        raise ValueError("its shape is too large")
    return math.prod(shape) * item_bytes


@lru_cache
def _encode_long_head(dtype: str, shape: tuple[int, ...], size: int) -> bytes:
    encode = msgspec.msgpack.encode
    fields = _ARRAY_OF_3 + encode(dtype) + encode(shape) + BIN_32 + size.to_bytes(4, "big")
    return _EXT_32 + (len(fields) + size).to_bytes(4, "big") + bytes([EXTENSION_TYPE]) + fields


def _split_padded[T: (str, bytes)](text: T, width: int, padding: T) -> list[T]:
    return [text[start : start + width].rstrip(padding) for start in range(0, len(text), width)]


def read_extension(code: int, payload: memoryview) -> Layout | Ext:
    """An `ext_hook` that checks each array, and returns its layout."""
    return Layout.read(payload) if code == EXTENSION_TYPE else Ext(code, bytes(payload))


def check_extension(code: int, payload: memoryview) -> Ext:
    """An `ext_hook` that checks each array, and leaves it packed."""
    read_extension(code, payload)
    return Ext(code, bytes(payload))


def list_extension(code: int, payload: memoryview) -> Any:
    """An `ext_hook` that returns each array as nested lists."""
    value = read_extension(code, payload)
    return value.to_list() if isinstance(value, Layout) else value
