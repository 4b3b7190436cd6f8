"""lz4 compression of bodies that leave the node."""

from typing import Any

import lz4.block

MAX_UNCOMPRESSED_BYTES = 4096
"""Bodies up to this many bytes are not compressed: it would cost time and save few packets."""

MIN_SAVING_DIVISOR = 32
"""A body is sent compressed only if that saves at least one part in this many."""

SAMPLES = 4
SAMPLE_BYTES = 64 * 1024
SAMPLED_BODY_BYTES = SAMPLES * SAMPLE_BYTES
"""A larger body is compressed only if one of a few samples shrinks. The attempt blocks the broker, gain or not."""


def compress(body: Any) -> tuple[Any, bool]:
    """Return the body to send, and whether it is compressed."""
    size = len(body)
    if size <= MAX_UNCOMPRESSED_BYTES:
        return body, False
    if size > SAMPLED_BODY_BYTES and not _has_compressible_sample(memoryview(body)):
        return body, False
    compressed = lz4.block.compress(body)
    return (compressed, True) if len(compressed) <= size - size // MIN_SAVING_DIVISOR else (body, False)


def _has_compressible_sample(body: memoryview) -> bool:
    for start in range(0, len(body), len(body) // SAMPLES):
        _, has_shrunk = compress(body[start : start + SAMPLE_BYTES])
        if has_shrunk:
            return True
    return False
