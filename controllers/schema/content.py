"""The values of attributes of `type: content`: references to bytes that are stored once."""

import hashlib
import re

MAX_CONTENT_BYTES = 256 * 1024

MAX_STAGED_BYTES = 320 * 1024 * 1024
"""The contents that one apply can add: all the packages that a cluster can have, and 64 MiB of files."""

SECONDS_PER_CONTENT = 1.0
"""What each new content adds to the timeouts of an apply. The registry stores them one after another."""

REFERENCE_PREFIX = "sha256:"

FOUND_PREFIX = "found:"
"""Begins a controller's own name for a content that it found on its host."""

OUTDATED_PREFIX = FOUND_PREFIX + "outdated:"
"""Begins such a name if the controller itself made the content, from inputs that have changed since."""

EXPOSED_PREFIX = FOUND_PREFIX + "exposed:"
"""Begins such a name if the controller itself made the content, and others can read its secrets.

Setting that name protects the content, and leaves it as it is.
"""

REFERENCE_PATTERN = re.compile(REFERENCE_PREFIX + "[0-9a-f]{64}")

_CONTROL_CHARACTER_PATTERN = re.compile(r"[\x00-\x08\x0b\x0e-\x1f\x7f]")


def content_reference(data: bytes) -> str:
    """Return the value that an attribute of `type: content` has for these bytes."""
    return REFERENCE_PREFIX + hashlib.sha256(data).hexdigest()


def is_content_reference(value: object) -> bool:
    """Return whether a value has the form `sha256:HEX`."""
    return isinstance(value, str) and REFERENCE_PATTERN.fullmatch(value) is not None


def as_text(data: bytes) -> str | None:
    """Return a content as text, or None if it is binary."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return None
    return None if _CONTROL_CHARACTER_PATTERN.search(text) else text
