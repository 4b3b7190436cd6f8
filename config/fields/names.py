"""Validation of names and host ids. Names appear in paths and arguments, so cannot start with a dot or dash."""

import re

from covey.config.loading.findings import quoted

MAX_NAME_LENGTH = 63
NAME_PATTERN = r"^(?![0-9]+$)[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}$"
MAX_ID_LENGTH = 128
MAX_SOCKET_PATH_BYTES = 107
"""Maximum length of a Unix socket path in bytes."""
_PLACEHOLDER_IDS = {"", "0" * 32, "f" * 32, "03000200040005000006000700080009", "uninitialized"}
"""Placeholder ids used by hardware vendors."""


def name_problem(name: str) -> tuple[str, str] | None:
    """Return (message, hint) for an invalid name, otherwise None."""
    if re.fullmatch(NAME_PATTERN[1:-1], name):
        return None
    suggestion = suggest_valid_name(name)
    if re.fullmatch("[0-9]+", name):
        return f"the name {quoted(name)} cannot be all digits", f"write {suggestion}"
    if not 1 <= len(name) <= MAX_NAME_LENGTH:
        return f"a name must have 1 to {MAX_NAME_LENGTH} characters, not {len(name)}", ""
    hint = f"write {suggestion}\n" if suggestion else ""
    allowed = "allowed: letters, digits, '_', and after the first character '-' and '.'"
    return f"{quoted(name)} is not a valid name", hint + allowed


def suggest_valid_name(name: str) -> str:
    """Suggest a similar valid name, or return ""."""
    suggestion = f"n{name}" if re.fullmatch("[0-9]+", name) else re.sub(r"[^A-Za-z0-9_.-]+", "-", name).strip("-.")
    return suggestion[:MAX_NAME_LENGTH] if re.fullmatch(NAME_PATTERN[1:-1], suggestion[:MAX_NAME_LENGTH]) else ""


def id_problem(text: str) -> tuple[str, str] | None:
    """Return (message, hint) for an invalid host id, otherwise None."""
    if text.lower().replace("-", "") in _PLACEHOLDER_IDS:
        return f"{quoted(text)} is a placeholder id shared by many hosts", "use an id unique to this host"
    if len(text) > MAX_ID_LENGTH or not text.isprintable():
        message = f"invalid id of {len(text)} characters"
        return message, f"an id is one line of printable text, at most {MAX_ID_LENGTH} characters"
    return None
