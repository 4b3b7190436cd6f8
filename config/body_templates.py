"""Templates for the body of a webhook. Pure: no I/O.

A placeholder such as `{condition}` or `{key.Name}` is replaced once, by text that is escaped for the content type. A
value can therefore neither change the structure of the body nor act as a placeholder itself.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote_plus, urlencode

JSON, FORM, TEXT = "application/json", "application/x-www-form-urlencoded", "text/plain"

FIELDS = (
    "message", "cluster", "condition", "state", "severity", "summary", "class", "key", "node", "node_name", "sender",
    "values", "reason", "at", "reminder", "id",
)  # fmt: skip
"""The placeholders. `key` and `values` can also be followed by a dot and the name of an attribute."""

PLACEHOLDER = re.compile(r"\{([A-Za-z_][A-Za-z0-9_.@]*)\}")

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
    """Fill in a template. A placeholder that `texts` lacks stays as written, so that the gap is visible."""

    def replace(match: re.Match[str]) -> str:
        text = texts.get(match[1], match[0])
        return _ESCAPES[content_type](html.escape(text, quote=False) if escape_html else text)

    return PLACEHOLDER.sub(replace, template_text(body, content_type)).encode(errors="replace")
