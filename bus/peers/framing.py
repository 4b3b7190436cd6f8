"""How a session message (session frame, envelope, body) is laid out in ZeroMQ frames between nodes.

A small message is one frame, because CURVE encrypts each frame separately: the session frame, the envelope's length
(2 bytes), the envelope and the body. A larger one is three frames. Under CURVE, a large body is replaced by a frame
with its length (8 bytes) and its pieces. Numbers are big-endian, and a receiver accepts any of these layouts.
"""

import struct
from typing import Any

from .session import FRAME_SIZE

MAX_SINGLE_FRAME_BYTES = 16 * 1024
"""Envelope and body share the session's frame if they have at most this many bytes together."""

PIECE_BYTES = 64 * 1024
"""Bytes of a body per encrypted frame."""

CURVE_OVERHEAD_BYTES = 33
"""Bytes that CURVE adds to a frame. libzmq's frame size limit includes them."""

_PREFIX = struct.Struct(f"!{FRAME_SIZE}sH")  # The session frame and the size of the envelope.
_ENVELOPE_START = _PREFIX.size


def pack(message: list[Any], encrypted: bool) -> list[Any]:
    """Return the frames to send."""
    if len(message) != 3:
        return message
    session, envelope, body = message
    if len(envelope) + len(body) <= MAX_SINGLE_FRAME_BYTES:
        return [_PREFIX.pack(session, len(envelope)) + envelope + body]
    if len(body) <= PIECE_BYTES or not encrypted:
        return message
    view = memoryview(body)
    pieces = [view[start : start + PIECE_BYTES] for start in range(0, len(body), PIECE_BYTES)]
    return [session, envelope, len(body).to_bytes(8, "big"), *pieces]


def unpack(frames: list[Any], max_body: int) -> list[Any]:
    """Undo `pack`. Invalid layouts are returned unchanged, and the session rejects them."""
    if len(frames) == 1 and len(data := frames[0]) > _ENVELOPE_START:
        session, envelope_size = _PREFIX.unpack_from(data)
        end = _ENVELOPE_START + envelope_size
        return [session, data[_ENVELOPE_START:end], data[end:]]
    if len(frames) > 3:
        size = sum(map(len, frames[3:]))
        if PIECE_BYTES < size <= max_body and frames[2] == size.to_bytes(8, "big"):
            return [frames[0], frames[1], b"".join(frames[3:])]
    return frames
