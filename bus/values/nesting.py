"""Measures how deeply MessagePack values are nested, alike on every version of Python. Pure: no I/O.

msgspec recurses until the interpreter stops it, at a depth that depends on the version and on the thread's stack. One
node can therefore send a value that another cannot even skip. The scan here does not recurse. It is much slower than
msgspec, so it is not applied to every message, but only where such a value would harm others.
"""

import re
from typing import NamedTuple

import msgspec
from covey.errors import Malformed

PORTABLE_DEPTH = 500
"""Levels of arrays and maps that every Python decodes, with a margin for the call stack and an enclosing message."""

MAX_SEARCHED_BYTES = 32 * 1024
MAX_SKIPPED_VALUES = 100
"""In a larger item, `may_have_head` skips the contents of the first values, one of which is often most of the item."""

# For the first byte of a value, the number of bytes that follow it.
_NUMBER_BYTES = {0xCA: 4, 0xCB: 8, 0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8}
_FIXED_BYTES = _NUMBER_BYTES | {0xD4: 2, 0xD5: 3, 0xD6: 5, 0xD7: 9, 0xD8: 17}  # The others are fixext.

# For the first byte of a value, the width of the length that follows it.
_STRINGS = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
_EXTENSIONS = {0xC7: 1, 0xC8: 2, 0xC9: 4}
_ARRAYS = {0xDC: 2, 0xDD: 4}
_MAPS = {0xDE: 2, 0xDF: 4}
MAP_MARKERS = frozenset({*range(0x80, 0x90), *_MAPS})
_LENGTH_BYTES = _STRINGS | _EXTENSIONS | _ARRAYS | _MAPS


class Extent(NamedTuple):
    """The offset at which a value ends, and the number of arrays and maps around its innermost part."""

    end: int
    depth: int


def measure(data: bytes | memoryview, offset: int = 0) -> Extent:
    """Measure the value that starts at an offset; raises Malformed if it is truncated."""
    unread = [1]  # For each open level, the number of values that remain.
    depth = 0
    while unread:
        if unread[-1] == 0:
            unread.pop()
            continue
        depth = max(depth, len(unread) - 1)
        unread[-1] -= 1
        size, children = read_head(data, offset)
        offset += size
        if children:
            unread.append(children)
    if offset > len(data):
        raise Malformed("a value is truncated")
    return Extent(offset, depth)


def split_array(data: bytes | memoryview) -> list[bytes | memoryview]:
    """Return the encoded elements of an array; raises Malformed."""
    offset, count = read_head(data, 0)
    elements = []
    for _ in range(count):
        end = measure(data, offset).end
        elements.append(data[offset:end])
        offset = end
    if offset != len(data):
        raise Malformed("an array is followed by other data")
    return elements


def may_have_head(item: bytes | memoryview | msgspec.Raw, head: re.Pattern[bytes]) -> bool:
    """Whether a value within an item may begin with a pattern. The match can also be a part of another value."""
    if len(item) <= MAX_SEARCHED_BYTES:
        return head.search(item) is not None
    data = memoryview(item)
    offset = 0
    for _ in range(MAX_SKIPPED_VALUES):
        if offset >= len(data):
            return False
        if head.match(data, offset):
            return True
        size, _ = read_head(data, offset)
        offset += size
    return head.search(data, offset) is not None


def read_head(data: bytes | memoryview, offset: int) -> tuple[int, int]:
    """Return the size of a value without its children, and their number. A map's keys count as children."""
    if offset >= len(data):
        raise Malformed("a value is truncated")
    first = data[offset]
    if 0x80 <= first <= 0x8F:  # fixmap
        return 1, 2 * (first - 0x80)
    if 0x90 <= first <= 0x9F:  # fixarray
        return 1, first - 0x90
    if 0xA0 <= first <= 0xBF:  # fixstr
        return 1 + first - 0xA0, 0
    if first not in _LENGTH_BYTES:
        return 1 + _FIXED_BYTES.get(first, 0), 0
    size = 1 + _LENGTH_BYTES[first]
    length = int.from_bytes(data[offset + 1 : offset + size], "big")
    if first in _ARRAYS:
        return size, length
    if first in _MAPS:
        return size, 2 * length
    if first in _EXTENSIONS:
        return size + 1 + length, 0  # One more byte holds the type.
    return size + length, 0
