"""Show names from the kernel, which are arbitrary bytes, as text."""

import re

_AMBIGUOUS_BACKSLASH = re.compile(rb"\\(?=(?:x5c)*x[89a-f][0-9a-f])")
_ESCAPE = re.compile(rb"\\x([89a-f][0-9a-f]|5c(?=(?:x5c)*x[89a-f][0-9a-f]))")


def escape_name(raw: bytes) -> str:
    r"""Return a name that may be any bytes, such as a file's or a device's, as text for a key or an attribute.

    A byte that is not valid UTF-8 becomes `\xNN`. A backslash that would read as such an escape becomes `\x5c`, so two
    names never share a text. Everything else is unchanged. Convert a `str` from `os` with `os.fsencode` first.
    """
    return _AMBIGUOUS_BACKSLASH.sub(rb"\\x5c", raw).decode(errors="backslashreplace")


def unescape_name(text: str) -> bytes:
    """Return the name that `escape_name` shows as `text`."""
    return _ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), text.encode(errors="surrogateescape"))
