"""What users put into a job: its body with the headers, or its result. Pure: no I/O.

Decoding a legal body can take a second, in which no queue would run. So the dispatcher keeps bodies and results as
their senders have encoded them, and passes these bytes on. The worker validates a body, and the result that it sends.
"""

import covey
import msgspec
from covey.bus.codec import check_body
from covey.components.client.queues.bodies import check_size, decompress
from covey.components.interfaces.queue import MAX_VALUE_BYTES, NO_BODY

from .jobs import NO_DATA

NESTING_MARGIN = b"\x91" * 400
"""MessagePack's heads of 400 nested lists. A value is later read inside a message, and on a deeper stack."""
RESULT_FRAME_BYTES = 64
"""The keys and the header that are packed with a result. They do not count against its limit."""


class Data(msgspec.Struct, frozen=True, omit_defaults=True):
    """A job's data. It is stored packed, because the registry's JSON has no bytes or integer keys.

    A job from a put has a `compressed_body` instead of a `body`. That form is only in memory.
    """

    body: msgspec.Raw = NO_BODY
    headers: dict[str, str] = {}
    result: msgspec.Raw = NO_BODY
    compressed_body: bytes | None = None

    def read_body(self) -> bytes:
        """Return the encoded body. Raises BadArguments or TooLarge unless it is one whole value."""
        encoded = bytes(self.body) if self.compressed_body is None else decompress(self.compressed_body)
        check_structure(encoded)
        return encoded


unpack_data = msgspec.msgpack.Decoder(Data).decode


def pack_event(body: msgspec.Raw, headers: dict[str, str]) -> bytes:
    """Return an event's packed data; raises TooLarge or BadArguments."""
    packed = msgspec.msgpack.encode(Data(body, headers))
    check_size("an event's body with its headers has", len(packed), MAX_VALUE_BYTES)
    check_structure(body)
    return packed


def pack_result(result: msgspec.Raw, headers: dict[str, str]) -> bytes:
    """Return a done job's packed data; raises TooLarge or BadArguments."""
    if result == NO_BODY and not headers:
        return NO_DATA
    data = Data(headers=headers) if result == NO_BODY else Data(headers=headers, result=result)
    packed = msgspec.msgpack.encode(data)
    check_size("it has", len(packed), MAX_VALUE_BYTES + RESULT_FRAME_BYTES)
    check_structure(result)
    return packed


def check_structure(encoded: bytes | msgspec.Raw) -> None:
    """Raise BadArguments unless these bytes can stand for one value in a message. This only skips over them."""
    try:
        check_body(NESTING_MARGIN + encoded)
    except covey.Malformed:
        raise covey.BadArguments("the value is not MessagePack, or is nested too deeply") from None
