"""How users write the key of a resource."""

import re
from collections.abc import Mapping
from typing import Any

Key = str | int | float | bool | dict[str, Any]
"""A resource's id, its key value, `VALUE,…`, `NAME=VALUE,…`, or the `key` of its row."""

ID_PATTERN = re.compile(r"[0-9]{1,10}-[0-9a-f]{12}")

UNIT_CLASS = "Service"
"""The class of systemd's services, whose names may be written without their suffix, as for systemctl."""

UNIT_SUFFIXES = (".service", ".socket", ".mount", ".timer")
"""The types of units that the class can have."""

OTHER_UNIT_SUFFIXES = (".path", ".target", ".automount", ".swap", ".slice", ".scope", ".device")
"""systemd's other types. A name with one of these is not short for a service."""

UNIT_NAME_PATTERN = re.compile(r"(?=.{,255}$)[\w:.\\-]+(@[\w:.\\@-]+)?\.(service|socket|mount|timer)", re.ASCII)
"""Matches the full name of one such unit, as opposed to a pattern or a template."""


def to_key_text(cls: str, key: str | float | Mapping[str, Any]) -> str:
    """Return a text that `names_resource` understands for any form of a key."""
    text = format_named_key(key) if isinstance(key, Mapping) else value_text(key)
    is_short_unit = cls == UNIT_CLASS and text and not text.endswith(UNIT_SUFFIXES) and not ID_PATTERN.fullmatch(text)
    return f"{text}.service" if is_short_unit else text


def key_text(key: Mapping[str, Any]) -> str:
    """Format a key as comma-separated values."""
    return ",".join(value_text(value) for value in key.values())


def names_resource(text: str, identity: str, key: Mapping[str, Any]) -> bool:
    """Whether a text is a resource's id, key value, or NAME=VALUE,… in any order."""
    if text in (identity, key_text(key)):
        return True
    rest = f"{text},"
    pairs = [f"{name}={value_text(value)}," for name, value in key.items()] if "=" in text else []
    while first := next((pair for pair in pairs if rest.startswith(pair)), None):
        pairs.remove(first)
        rest = rest.removeprefix(first).removeprefix(" ")  # Tables have a space after the comma.
    return not rest and not pairs


def format_named_key(key: Mapping[str, Any]) -> str:
    """Format a key as NAME=VALUE,…"""
    return ",".join(f"{name}={value_text(value)}" for name, value in key.items())


def value_text(value: Any) -> str:
    """Format one value of a key."""
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)
