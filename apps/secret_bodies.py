"""Puts a handler's secret types in place of plain text in a job's body, so that taps do not show that text."""

from contextlib import suppress
from typing import Any

import msgspec


def wrap_secrets(body: Any, validated: Any) -> Any:
    """Return a body in whose dicts and lists each text that became a secret in `validated` is that secret.

    `validated` itself cannot be sent, because the worker would run the validators on their own output.
    """
    secrets: dict[str | bytes, object] = {}

    def visit(part: Any) -> object:
        if hasattr(part, "get_secret_value") and isinstance(text := part.get_secret_value(), str | bytes):
            secrets[text] = part
        return vars(part) if hasattr(part, "__pydantic_fields__") else None

    with suppress(OverflowError, RecursionError):  # A validator can return what no message could hold.
        msgspec.msgpack.encode(validated, enc_hook=visit)
    return _replace(body, secrets) if secrets else body


def _replace(value: Any, secrets: dict[str | bytes, object]) -> Any:
    if isinstance(value, dict):
        return {key: _replace(item, secrets) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace(item, secrets) for item in value]
    return secrets.get(value, value) if isinstance(value, str | bytes) else value
