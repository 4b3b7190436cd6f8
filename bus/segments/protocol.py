"""The control messages about segments, which docs/reference/wire.md describes. Pure: no I/O."""

import struct
from typing import Annotated

import msgspec
from covey.bus import codec
from covey.bus.messages import Envelope, Kind
from covey.errors import Malformed

OFFER = "segment"
"""An `Offer`, from a publisher to the broker, or from the broker to a subscriber."""
MAPPED = "segment_mapped"
"""A subscriber can read the segment whose token is the body."""
CLOSED = "segment_closed"
"""The broker sends no further reference to the segment whose token is the body."""

SHARED_EVENT_ENVELOPE = codec.encode_envelope(Envelope(Kind.CONTROL, topic="shared_event"))
"""Marks a message whose body is a `Reference`. It is recognised by its exact bytes."""

SEGMENT_BYTES = 64 * 1024 * 1024
"""The size of every segment. Only the part that has been used takes memory."""

TOKEN_BYTES = 16
STAMP_BYTES = TOKEN_BYTES + 8

_REFERENCE = struct.Struct(f">{TOKEN_BYTES}sQII")


class Offer(msgspec.Struct, frozen=True):
    """Where a segment can be opened. `token` is random and part of its name. The broker fills in `pid`."""

    token: Annotated[bytes, msgspec.Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)]
    descriptor: int
    pid: int = 0

    @classmethod
    def decode(cls, body: bytes | memoryview) -> Offer:
        """Read the body of an `OFFER`; raises Malformed."""
        try:
            return msgspec.msgpack.decode(body[: codec.MAX_ENVELOPE_BYTES], type=cls)
        except codec.DECODE_ERRORS as error:
            raise Malformed(f"invalid offer of a segment: {error}") from None


class Reference(msgspec.Struct, frozen=True, gc=False):
    """An event whose body is the `size` bytes at `offset` in a segment. Its stamp comes just before them."""

    token: bytes
    serial: int
    offset: int
    size: int
    envelope: bytes

    def encode(self) -> bytes:
        """Return the body of the message."""
        return _REFERENCE.pack(self.token, self.serial, self.offset, self.size) + self.envelope

    @classmethod
    def decode(cls, body: bytes | memoryview) -> Reference:
        """Read the body of a message; raises Malformed."""
        if not _REFERENCE.size < len(body) <= _REFERENCE.size + codec.MAX_ENVELOPE_BYTES:
            raise Malformed(f"a reference to a segment cannot have {len(body)} bytes")
        token, serial, offset, size = _REFERENCE.unpack_from(body)
        is_inside = STAMP_BYTES <= offset <= SEGMENT_BYTES - size
        if not is_inside or size > codec.MAX_BODY_BYTES or serial > codec.MAX_COUNTER:
            raise Malformed("a reference to a segment is out of range")
        return cls(token, serial, offset, size, bytes(body[_REFERENCE.size :]))


def make_stamp(token: bytes, serial: int) -> bytes:
    """Return what marks a slot as holding an event. With the token, it cannot occur in another body by chance."""
    return token + serial.to_bytes(STAMP_BYTES - TOKEN_BYTES, "big")
