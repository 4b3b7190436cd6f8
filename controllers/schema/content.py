"""The values of attributes of `type: content`: references to bytes that are stored once."""

from __future__ import annotations

import hashlib
import re

MAX_CONTENT_BYTES = 256 * 1024

REFERENCE_PREFIX = "sha256:"

FOUND_PREFIX = "found:"
"""Begins a controller's own name for a content that it found on its host."""

_REFERENCE_PATTERN = re.compile(REFERENCE_PREFIX + "[0-9a-f]{64}")


def content_reference(data: bytes) -> str:
    """Return the value that an attribute of `type: content` has for these bytes."""
    return REFERENCE_PREFIX + hashlib.sha256(data).hexdigest()


def is_content_reference(value: object) -> bool:
    """Return whether a value has the form `sha256:HEX`."""
    return isinstance(value, str) and _REFERENCE_PATTERN.fullmatch(value) is not None
