"""Bodies made smaller by lz4, when that helps: `LZ4_compress_default` with no more room than it may take.

The function of the Python package has room for the worst case, so that a large body that gets no smaller is copied for
nothing. This one gives up before it copies anything.
"""

from __future__ import annotations

import ctypes
from typing import Any

from lz4.block import _block

from .boxes import at
from .buffers import buffers
from .zmtp import LARGE

ABOVE = 4096
"""Bytes. Below it, one packet carries the body anyway and compressing only costs time."""

SIZE = 4
"""Bytes that go before what was packed: how large the body is, the least significant first."""

WORTH = 32
"""What saves no more than one part in so many costs more time than it saves, over a gigabit a second."""

_pack = ctypes.CDLL(_block.__file__).LZ4_compress_default
_pack.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int, ctypes.c_int)


def compress(body: Any) -> tuple[Any, bool]:
    """Return a body as it leaves the node, and whether it is compressed, for `lz4.block.decompress`: when it is large
    and that helps."""
    size = len(body)
    if size <= ABOVE:
        return body, False
    if size < LARGE:  # to copy so little takes less than to make room for it
        packed = _block.compress(body)
        return (packed, True) if len(packed) <= size - size // WORTH else (body, False)
    room = buffers().fresh(size)
    taken = _pack(at(body), at(room) + SIZE, size, size - size // WORTH - SIZE)
    if not taken:
        return body, False
    room[:SIZE] = size.to_bytes(SIZE, "little")
    taken += SIZE
    return room[:taken].tobytes() if taken < LARGE else buffers().take(room, taken)[:taken], True
