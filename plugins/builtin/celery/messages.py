"""Carries a message's headers and properties as Redis's transport does: in kombu's JSON, which marks other types."""

import json
from typing import Any

from kombu.utils import json as kombu_json

JSON_PARTS = ("headers", "properties")
LARGE_INTEGER = "covey.integer"
"""The mark of an integer that MessagePack cannot hold."""


def pack_message(message: dict[str, Any]) -> dict[str, Any]:
    """Return a message as plain data."""
    text = kombu_json.dumps({part: message[part] for part in JSON_PARTS})
    return message | dict(json.loads(text, parse_int=_pack_integer))


def unpack_message(message: Any) -> dict[str, Any]:
    """Reverse `pack_message`. Raises ValueError for anything else."""
    match message:
        case {"body": str() | bytes(), "headers": dict(), "properties": {"delivery_info": dict()}}:
            try:
                text = kombu_json.dumps({part: message[part] for part in JSON_PARTS})
                return dict(message | kombu_json.loads(text, object_hook=_unpack_value))
            except Exception as error:  # An application can register any decoder.
                raise ValueError(f"its headers cannot be decoded: {error!r}") from None
    raise ValueError("it lacks a body, headers or properties")


def _pack_integer(digits: str) -> int | dict[str, str]:
    number = int(digits)
    return number if -(2**63) <= number < 2**64 else {"__type__": LARGE_INTEGER, "__value__": digits}


def _unpack_value(value: dict[str, Any]) -> Any:
    return int(value["__value__"]) if value.get("__type__") == LARGE_INTEGER else kombu_json.object_hook(value)
