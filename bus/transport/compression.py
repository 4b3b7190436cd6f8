"""lz4 compression of bodies that leave the node."""

from __future__ import annotations

from typing import Any

import lz4.block

MAX_UNCOMPRESSED_BYTES = 4096
"""Bodies up to this many bytes are not compressed: it would cost time and save few packets."""

MIN_SAVING_DIVISOR = 32
"""A body is sent compressed only if that saves at least one part in this many."""


def compress(body: Any) -> tuple[Any, bool]:
    """Return the body to send, and whether it is compressed."""
    size = len(body)
    if size <= MAX_UNCOMPRESSED_BYTES:
        return body, False
    compressed = lz4.block.compress(body)
    return (compressed, True) if len(compressed) <= size - size // MIN_SAVING_DIVISOR else (body, False)
