"""The limits of headers: the small mapping of text that a request or an event can carry.

Headers travel in the envelope. They are the sender's claim, and nothing in the broker depends on their content.
"""

from collections.abc import Sequence

import msgspec
from covey.errors import TooLarge, UsageError

MAX_HEADERS = 32
"""Maximum number of headers of one request or event."""

MAX_HEADERS_BYTES = 4096
"""Maximum size of the headers of one request or event, as a MessagePack map."""

DECODED_OVERHEAD_BYTES = 200
"""Approximate memory that a decoded mapping, and each header in it, takes besides the text."""

_encode = msgspec.msgpack.Encoder().encode


def check_headers(headers: dict[str, str]) -> int:
    """Return the bytes that one item's headers add to an envelope; raises UsageError or TooLarge."""
    for name, value in headers.items():
        if not isinstance(name, str):
            raise UsageError(f"the name of a header must be text, not {type(name).__name__}")
        if not isinstance(value, str):
            raise UsageError(f"the header {name[:40]!r} must be text, not {type(value).__name__}", "use str()")
    try:
        size = len(_encode(headers))
    except UnicodeEncodeError:
        raise UsageError("a header is not valid Unicode") from None
    except TypeError:
        raise UsageError("a header must be a str, not an instance of a subclass") from None
    _check_limits(len(headers), size)
    return size


def check_received_headers(batch: Sequence[dict[str, str]]) -> None:
    """Raise TooLarge if the headers of any item exceed a limit. Decoding the envelope has checked their types."""
    size = len(_encode(batch))
    if size > MAX_HEADERS_BYTES:  # Otherwise no item can be too large, and need not be measured.
        size = max(map(len, map(_encode, batch)))
    _check_limits(max(map(len, batch)), size)


def _check_limits(count: int, size: int) -> None:
    hint = "put larger data into the body"
    if count > MAX_HEADERS:
        raise TooLarge(f"{count} headers, at most {MAX_HEADERS} are allowed", hint)
    if size > MAX_HEADERS_BYTES:
        raise TooLarge(f"headers of {size} bytes, at most {MAX_HEADERS_BYTES} are allowed", hint)


def decoded_size(batch: Sequence[dict[str, str]]) -> int:
    """Return the approximate memory of an envelope's headers, for a queue that is limited in bytes."""
    if not batch:
        return 0
    return len(_encode(batch)) + DECODED_OVERHEAD_BYTES * (len(batch) + sum(map(len, batch)))
