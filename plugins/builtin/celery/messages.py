"""Carries a message's headers and properties as Redis's transport does: in kombu's JSON, which marks other types.

A file name that is not UTF-8 has lone surrogates, which JSON can hold and covey cannot. Such a message has escapes in
their place, for `covey queue show` and the workers of 0.10.0, and the JSON text of both parts beside them.
"""

import json
import re
from typing import Any

from kombu.utils import json as kombu_json

JSON_PARTS = ("headers", "properties")
LARGE_INTEGER = "covey.integer"
"""The mark of an integer that MessagePack cannot hold."""
EXACT_PARTS = "covey-exact-parts"
"""The key of that JSON text."""

_SURROGATE = re.compile(r"[\ud800-\udfff]")


def pack_message(message: dict[str, Any]) -> dict[str, Any]:
    """Return a message as plain data."""
    parts = {part: message[part] for part in JSON_PARTS}
    text, escapes = _SURROGATE.subn(_escape, kombu_json.dumps(parts, ensure_ascii=False))
    packed = message | dict(json.loads(text, parse_int=_pack_integer))
    if escapes:
        packed[EXACT_PARTS] = kombu_json.dumps(parts)
    return packed


def unpack_message(message: Any) -> dict[str, Any]:
    """Reverse `pack_message`. Raises ValueError for anything else."""
    match message:
        case {"body": str() | bytes(), "headers": dict(), "properties": {"delivery_info": dict()}}:
            try:
                unpacked = dict(message)
                text = unpacked.pop(EXACT_PARTS, None) or kombu_json.dumps({part: message[part] for part in JSON_PARTS})
                parts = kombu_json.loads(text, object_hook=_unpack_value)
                return unpacked | {part: parts[part] for part in JSON_PARTS}
            except Exception as error:  # An application can register any decoder.
                raise ValueError(f"its headers cannot be decoded: {error!r}") from None
    raise ValueError("it lacks a body, headers or properties")


def _escape(surrogate: re.Match[str]) -> str:
    """Return the JSON for a backslash and the surrogate's number."""
    return rf"\\u{ord(surrogate[0]):04x}"


def _pack_integer(digits: str) -> int | dict[str, str]:
    number = int(digits)
    return number if -(2**63) <= number < 2**64 else {"__type__": LARGE_INTEGER, "__value__": digits}


def _unpack_value(value: dict[str, Any]) -> Any:
    return int(value["__value__"]) if value.get("__type__") == LARGE_INTEGER else kombu_json.object_hook(value)
