"""Templates for the body of a webhook. Pure: no I/O.

A placeholder such as `{condition}` or `{key.Name}` is replaced once, by text that is escaped for the content type. A
value can therefore neither change the structure of the body nor act as a placeholder itself.
"""

import bisect
import json
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote_plus, unquote_plus, urlencode

JSON, FORM, TEXT = "application/json", "application/x-www-form-urlencoded", "text/plain"

FIELDS = (
    "message", "cluster", "condition", "state", "severity", "summary", "class", "key", "node", "node_name", "sender",
    "values", "reason", "at", "reminder", "id",
)  # fmt: skip
"""The placeholders. `key` and `values` can also be followed by a dot and the name of an attribute."""

PLACEHOLDER = re.compile(r"\{([A-Za-z_][A-Za-z0-9_.@]*)\}")

MAX_FIELD_CHARACTERS = {
    "content": 2000,  # Discord
    "text": 3000,  # Slack's sections; Telegram and Mattermost allow more
    "description": 4096,  # Discord's embeds
    "value": 1024,  # Discord's embeds
    "message": 1024,  # Pushover
    "title": 250,  # Pushover; Discord allows 256
}
"""The limits of chat services. The URL may be a relay's, so the name of a field is the only sign of the service."""

_LIMITED_NAMES = "|".join(MAX_FIELD_CHARACTERS)
_LIMITED_FIELDS = {
    JSON: re.compile(rf'(?<!\\)"({_LIMITED_NAMES})"\s*:\s*"((?:[^"\\]|\\.)*)"'),
    FORM: re.compile(rf"(?:^|&)({_LIMITED_NAMES})=([^&]*)"),
}

_ESCAPES: dict[str, Callable[[str], str]] = {
    JSON: lambda text: json.dumps(text)[1:-1],
    FORM: lambda text: quote_plus(text, errors="replace"),
    TEXT: str,
}


def template_text(body: Any, content_type: str) -> str:
    """Return a template as a string. A mapping or list is encoded, with its placeholders intact."""
    if isinstance(body, str):
        return body
    return urlencode(body, safe="{}@") if content_type == FORM else json.dumps(body, allow_nan=False)


def render_body(body: Any, content_type: str, texts: Mapping[str, str], escape_html: bool = False) -> bytes:
    """Fill in a template. A placeholder that `texts` lacks stays as written, so that the gap is visible.

    In a field with a limit, the longest values are shortened until it fits. The template's own text stays intact.
    """
    import html  # Every node loads this module, and `html` takes half a megabyte for its table of entities.

    def fill(part: str, max_characters: int = sys.maxsize) -> str:
        def replace(match: re.Match[str]) -> str:
            text = shorten(texts.get(match[1], match[0]), max_characters)
            return _ESCAPES[content_type](html.escape(text, quote=False) if escape_html else text)

        return PLACEHOLDER.sub(replace, part)

    def fill_to_fit(part: str, limit: int) -> str:
        def is_too_long(max_characters: int) -> bool:
            filled = fill(part, max_characters)
            text = json.loads(f'"{filled}"') if content_type == JSON else unquote_plus(filled)
            return len(text.encode("utf-16-le", "replace")) > 2 * limit  # Some services count an emoji twice.

        longest_that_fits = bisect.bisect_left(range(1, limit + 2), True, key=is_too_long)
        return fill(part, max(longest_that_fits, 1))

    template, parts, position = template_text(body, content_type), [], 0
    for field in _LIMITED_FIELDS[content_type].finditer(template) if content_type != TEXT else ():
        parts += [fill(template[position : field.start(2)]), fill_to_fit(field[2], MAX_FIELD_CHARACTERS[field[1]])]
        position = field.end(2)
    return "".join([*parts, fill(template[position:])]).encode(errors="replace")


def shorten(text: str, max_characters: int) -> str:
    """Replace part of a long text by an ellipsis. The end stays, because a message has its reason and time there."""
    if len(text) <= max_characters:
        return text
    tail = max_characters // 4
    return f"{text[: max_characters - tail - 1]}…{text[len(text) - tail :]}"
