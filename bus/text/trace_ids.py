"""The short form of a trace id, which the tap, the log and `queue show` print and accept."""

import hashlib
import re

SHORT_ID_LENGTH = 4
_SHORT_ID_ALPHABET = "23456789abcdefghjkmnpqrstuvwxyz"  # It has no characters that look alike.
_SHORT_ID = re.compile(f"[{_SHORT_ID_ALPHABET}]{{{SHORT_ID_LENGTH}}}")


def short_trace_id(cause: str) -> str:
    """Return the short form of a trace id, which is the same in every tap and recording. It need not be unique."""
    if not cause:
        return ""
    digest = hashlib.blake2s(cause.encode(errors="replace"), digest_size=SHORT_ID_LENGTH).digest()
    return "".join(_SHORT_ID_ALPHABET[byte % len(_SHORT_ID_ALPHABET)] for byte in digest)


def is_short_trace_id(text: str) -> bool:
    """Whether a text has the form of a short trace id."""
    return bool(_SHORT_ID.fullmatch(text))
