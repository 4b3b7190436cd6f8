"""Tells whether a captured body is the one that was sent."""

from typing import Literal

from covey.bus import codec
from covey.config.secrets.known_secrets import REDACTED
from covey.errors import Malformed

from .record import Record


def find_body_defect(record: Record) -> Literal["truncated", "redacted", "malformed"] | None:
    """Return why a message's captured body is not the one that was sent, or None if it is whole."""
    if record.body is None:
        return "truncated"
    try:
        data = bytes(codec.unpack_body(bytes(record.body), record.compressed))
        codec.check_body(data)
    except Malformed:
        return "malformed"
    return "redacted" if REDACTED.encode() in data else None
