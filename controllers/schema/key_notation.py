"""How users write the key of a resource."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def key_text(key: Mapping[str, Any]) -> str:
    """Format a key as comma-separated values."""
    return ",".join(value_text(value) for value in key.values())


def names_resource(text: str, identity: str, key: Mapping[str, Any]) -> bool:
    """Whether a text is a resource's id, key value or NAME=VALUE,…"""
    return text in (identity, key_text(key), _format_named_key(key))


def _format_named_key(key: Mapping[str, Any]) -> str:
    return ",".join(f"{name}={value_text(value)}" for name, value in key.items())


def value_text(value: Any) -> str:
    """Format one value of a key."""
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)
