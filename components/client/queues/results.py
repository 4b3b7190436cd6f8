"""Encodes a job's result, so that it cannot make the call that reports it invalid."""

import msgspec
from covey.bus.codec import encode_with_secrets
from covey.components.interfaces.queue import MAX_VALUE_BYTES
from covey.errors import Failed, TooLarge

NESTING_MARGIN = b"\x91" * 100
"""MessagePack's headers for 100 nested lists.

A result must decode with this extra depth, because its receiver decodes it inside a message and on a deeper stack.
"""


def encode_result(result: object) -> msgspec.Raw | None:
    """Return a handler's result as it is stored.

    Raises Failed, which rules out a retry. That would repeat the job's effects and end in the same way.
    """
    if result is None:
        return None
    try:
        data = encode_with_secrets(result)
        if len(data) > MAX_VALUE_BYTES:
            raise TooLarge(f"it has {len(data)} bytes, and at most {MAX_VALUE_BYTES} are allowed")
        msgspec.msgpack.decode(NESTING_MARGIN + data)  # Raises if the result is nested too deeply for its receiver.
    except Exception as problem:  # A registered encoder can raise anything.
        raise Failed(f"the job ran, but its result cannot be stored: {problem}") from None
    return msgspec.Raw(data)
