"""The body of a message or a job, as it is written on the command line."""

import sys
from typing import Any

from covey.errors import UsageError


def read_body(value: str | None, as_json: bool) -> Any:
    """Return the body that an argument stands for. `-` is standard input. Raises UsageError."""
    text = _read_input() if value == "-" else value
    return parse_json(text) if as_json and text is not None else text


def parse_json(text: str) -> Any:
    import msgspec

    try:
        return msgspec.json.decode(text)  # Unlike the json module, it rejects NaN and Infinity.
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise UsageError(f"invalid JSON value: {error}", "JSON strings need double quotes") from None


def parse_argument(text: str) -> Any:
    """Return the value of a call's argument: what valid JSON encodes, and otherwise the text."""
    try:
        return parse_json(text)
    except UsageError:
        return text


def _read_input() -> str:
    from covey.bus.codec import MAX_BODY_BYTES

    data = sys.stdin.buffer.read(MAX_BODY_BYTES + 1)
    if len(data) > MAX_BODY_BYTES:
        raise UsageError(f"standard input exceeds {MAX_BODY_BYTES >> 20} MiB")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise UsageError(f"standard input is not valid UTF-8: {error}") from None
