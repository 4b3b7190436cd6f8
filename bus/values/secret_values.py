"""How a message marks pydantic's `SecretStr` and `SecretBytes`, so that they are not shown. Pure: no I/O.

A secret is sent as a MessagePack string or binary value with a 32-bit length, although a shorter form would do. Every
decoder reads that as the plain value, and no encoder writes it by itself. Decoding loses the mark, and a queue sends a
job on in decoded form too, so that job also has the header `SECRET_HEADER`.
"""

import base64
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import msgspec
from covey.config.secrets.known_secrets import REDACTED, remember_secret

from . import nesting

SECRET_HEADER = "covey-has-secrets"
"""Among a job's headers, it says that the body or the result has a secret."""

MAX_SECRET_BYTES = 0xFFFF
"""A longer value has a 32-bit length anyway."""

MAX_SCANNED_VALUES = 100_000
"""The values of one item that are searched for marks. The broker is blocked meanwhile."""

_STRING_MARK, _BINARY_MARK = b"\xdb\x00\x00", b"\xc6\x00\x00"
_STRING_32, _BINARY_32 = _STRING_MARK[0], _BINARY_MARK[0]
_PLACEHOLDERS = {
    _STRING_MARK: msgspec.msgpack.encode(REDACTED),
    _BINARY_MARK: msgspec.msgpack.encode(REDACTED.encode()),
}

# The registry stores a job as base64, whose spelling depends on the offset. Its first and last characters also depend
# on the neighbouring bytes.
_HEADER_IN_BASE64 = [base64.b64encode(bytes(offset) + SECRET_HEADER.encode())[4:-4] for offset in range(3)]
_HEADER_PATTERN = re.compile(b"|".join(map(re.escape, [SECRET_HEADER.encode(), *_HEADER_IN_BASE64])))


def mark(secret: str | bytes) -> msgspec.Raw:
    """Return a secret in its marked form; raises TypeError."""
    head, data = (_STRING_MARK, secret.encode()) if isinstance(secret, str) else (_BINARY_MARK, secret)
    if len(data) > MAX_SECRET_BYTES:
        raise TypeError(f"a secret of {len(data)} bytes, at most {MAX_SECRET_BYTES} are allowed")
    return msgspec.Raw(head + len(data).to_bytes(2, "big") + data)


def secret_headers(item: msgspec.Raw | None) -> dict[str, str]:
    """Return the headers that a job needs for its encoded body or result."""
    data = bytes(item or b"")
    return {} if hide_marked(data) == data else {SECRET_HEADER: "1"}


def has_secret_header(data: str | bytes) -> bool:
    """Whether `SECRET_HEADER` occurs in data, also in base64."""
    return _HEADER_PATTERN.search(data.encode() if isinstance(data, str) else data) is not None


def decode_redacted(item: bytes | msgspec.Raw) -> Any:
    """Return the value of an item, with a placeholder for each secret."""
    return msgspec.msgpack.decode(hide_marked(bytes(item)))


def remember_marked(item: bytes) -> None:
    """Have this process redact the secrets of an item from its error messages."""
    # This runs for every request, and the search for one byte is many times as fast as that for a mark.
    if _STRING_32 not in item and _BINARY_32 not in item:
        return
    if _STRING_MARK not in item and _BINARY_MARK not in item:
        return
    for part in islice(_split(item), MAX_SCANNED_VALUES):
        if part[:3] in _PLACEHOLDERS:
            remember_secret(part[5:], "caller")


def remember_within[Value](value: Value) -> Value:
    """Like `remember_marked` for a validated value, whose secrets may have come as plain text. Returns the value."""
    with suppress(OverflowError, RecursionError):  # A validator can return what no message could hold.
        msgspec.msgpack.encode(value, enc_hook=_remember_part)
    return value


def _remember_part(part: Any) -> object:
    """An `enc_hook` that lets msgspec walk the fields of models too."""
    if hasattr(part, "get_secret_value"):
        remember_secret(part.get_secret_value(), "caller")
    return vars(part) if hasattr(part, "__pydantic_fields__") else None


def hide_marked(item: bytes) -> bytes:
    """Return an item with a placeholder for each secret. One with too many values to search is hidden entirely."""
    if _STRING_MARK not in item and _BINARY_MARK not in item:
        return item
    parts = list(islice(_split(item), MAX_SCANNED_VALUES + 1))
    if len(parts) > MAX_SCANNED_VALUES:
        return _PLACEHOLDERS[_STRING_MARK]
    return b"".join(_PLACEHOLDERS.get(part[:3], part) for part in parts)


def _split(item: bytes) -> Iterator[bytes]:
    """Yield each scalar and the head of each container. Its elements follow it, so the nesting does not matter."""
    offset = 0
    while offset < len(item):
        size, _ = nesting.read_head(item, offset)
        yield item[offset : offset + size]
        offset += size
