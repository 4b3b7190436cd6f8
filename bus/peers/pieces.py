"""Large messages travel in pieces, so that others can pass between them. Pure: no I/O.

A piece has two frames, like a message. The first has the message's number and the size of its whole body, and in the
last piece also its envelope. The second is the next part of the body.
"""

import struct
from dataclasses import dataclass, field
from typing import Any

from covey.bus.codec import MAX_BODY_BYTES
from covey.bus.transport.flow_control import WINDOW_BYTES
from covey.errors import Malformed

MAX_INCOMPLETE_BYTES = 2 * WINDOW_BYTES
"""Bytes of incomplete messages per session. A sender that observes flow control stays below this."""

MIN_PIECE_BYTES = 4096
"""Bytes of the body in every piece but the last."""

_PREFIX = struct.Struct("!QI")


def make_piece(number: int, frames: list[Any], offset: int, size: int) -> list[Any]:
    """Return the piece with at most `size` bytes of a message's body, from `offset`."""
    envelope, body = frames
    prefix = _PREFIX.pack(number, len(body))
    if offset + size >= len(body):
        prefix += envelope
    return [prefix, memoryview(body)[offset : offset + size]]


def envelope_in(piece: list[Any]) -> bytes:
    """Return a message's encoded envelope from its last piece, or b"" if the sender has withdrawn the message."""
    return bytes(piece[0][_PREFIX.size :])


def make_withdrawal(number: int) -> list[Any]:
    """Return the piece that tells the receiver to discard an incomplete message."""
    return [_PREFIX.pack(number, 0), b""]


@dataclass(slots=True)
class _Incomplete:
    parts: list[Any] = field(default_factory=list)
    size: int = 0


class Assembler:
    """Joins the pieces that one session receives."""

    __slots__ = ("_bytes", "_incomplete")

    def __init__(self) -> None:
        self._incomplete: dict[int, _Incomplete] = {}
        self._bytes = 0

    def add(self, frames: list[Any]) -> list[Any] | None:
        """Return envelope and body if this piece completes its message; raises Malformed, and discards the message."""
        prefix, part = frames
        if len(prefix) < _PREFIX.size:
            raise Malformed(f"a piece with a prefix of {len(prefix)} bytes")
        number, body_size = _PREFIX.unpack_from(prefix)
        message = self._incomplete.pop(number, None) or _Incomplete()
        self._bytes -= message.size
        if not body_size:
            return None  # It was withdrawn.
        message.parts.append(part)
        message.size += len(part)
        if not message.size <= body_size <= MAX_BODY_BYTES:
            raise Malformed(f"pieces of {message.size} bytes for a body of {body_size}")
        if message.size == body_size:
            return [bytes(prefix[_PREFIX.size :]), b"".join(message.parts)]
        if len(part) < MIN_PIECE_BYTES or self._bytes + message.size > MAX_INCOMPLETE_BYTES:
            raise Malformed("too many pieces of incomplete messages")
        self._incomplete[number] = message
        self._bytes += message.size
        return None
