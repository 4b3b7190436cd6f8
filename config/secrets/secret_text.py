"""Recognises secrets in text that nobody has marked as sensitive. Pure: no I/O."""

import hashlib
import re
from typing import Any

PRIVATE_KEY_START = r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY(?: BLOCK)?-----"

MAX_INSPECTED_CHARACTERS = 2000
"""How much of a line is searched for names, which takes quadratic time."""

_PRIVATE_KEY = re.compile(rf"{PRIVATE_KEY_START}.*?(?:-----END [A-Z0-9 ]*PRIVATE KEY(?: BLOCK)?-----|\Z)", re.DOTALL)

_CREDENTIAL = re.compile(rf"://[^/@:\s]*:[^/@\s]+@|\bpassword *= *\S|{PRIVATE_KEY_START}", re.IGNORECASE)

_SECRET_NAME = re.compile(
    r"(.*[_-])?(pass(word|wd|phrase)?|secret|(secret|api|private|auth)[_-]?key|token|community|kg)", re.IGNORECASE
)


def is_literal_secret(parameter: str, value: object) -> bool:
    """Return whether a setting is a secret that is written out, judged by its name and its text."""
    return isinstance(value, str) and bool(_SECRET_NAME.fullmatch(parameter) or has_credential(value))


def shows_secret(line: str) -> bool:
    """Return whether a line of YAML has a private key, or a literal value of something like a password."""
    names = re.findall(r"""([\w-]+)["']?: +[^\s{\[]""", line[:MAX_INSPECTED_CHARACTERS])
    return re.search(PRIVATE_KEY_START, line) is not None or any(map(_SECRET_NAME.fullmatch, names))


def has_credential(text: str) -> bool:
    """Return whether text has a URL with a password, a connection string with one, or a private key."""
    return _CREDENTIAL.search(text) is not None


def hide_private_keys(value: Any) -> Any:
    """Replace each private key in the strings of plain data by a digest, so that a diff still shows a change."""
    if isinstance(value, dict):
        return {name: hide_private_keys(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [hide_private_keys(item) for item in value]
    return _PRIVATE_KEY.sub(_placeholder, value) if isinstance(value, str) else value


def _placeholder(key: re.Match[str]) -> str:
    digest = hashlib.sha256(key[0].encode(errors="replace")).hexdigest()
    return f"<private key {digest[:8]}>"
