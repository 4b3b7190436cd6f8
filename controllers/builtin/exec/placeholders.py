"""Placeholders in commands and in `map`: `{key.NAME}` and `{ARGUMENT}`.

Other braces are literal. A pair of doubled braces stands for a single pair, so `{{NAME}}` gives `{NAME}`, while the
`}}` that ends nested JSON is unchanged. Go templates such as `{{.State}}` keep their doubled braces.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from ...commands.subprocesses import as_text

_PLACEHOLDER = r"\{(?P<name>(?:key\.)?[A-Za-z][A-Za-z0-9_]*)\}"
_TOKEN = re.compile(rf"\{{\{{|{_PLACEHOLDER}|\{{|\}}+|[^{{}}]+")

_GO_TEMPLATE = re.compile(r"(?<!\{)\{\{-? *(?:[a-z]+ +)?\.[A-Za-z }]")
_GO_TOKEN = re.compile(rf"\{{\{{(?!(?:end|else)\}})(?P<escaped>[A-Za-z][\w.]*)\}}\}}|\{{\{{|{_PLACEHOLDER}|(?s:.)")


class Placeholder(NamedTuple):
    """The name between the braces: `key.Path` or `Days`."""

    name: str


def names(word: str) -> list[str]:
    """Return the names of the placeholders in a word."""
    return [part.name for part in _parts(word) if isinstance(part, Placeholder)]


def filled(
    word: str,
    key: Mapping[str, Any],
    arguments: Mapping[str, Any] | None = None,
    quote: Callable[[str], str] = str,
) -> str:
    """Substitute the placeholders in one word. `quote` is applied to each value."""
    values = {**{f"key.{name}": value for name, value in key.items()}, **(arguments or {})}
    return "".join(
        quote(_text(values.get(part.name))) if isinstance(part, Placeholder) else part for part in _parts(word)
    )


def _text(value: Any) -> str:
    structured = isinstance(value, dict) or (isinstance(value, list) and any(isinstance(one, dict) for one in value))
    return json.dumps(value) if structured else as_text(value)


def _parts(word: str) -> list[str | Placeholder]:
    if _GO_TEMPLATE.search(word) and "jsonpath" not in word:  # kubectl's JSONPath is `{.status}`, written doubled
        return [
            Placeholder(one["name"]) if one["name"] else one[0][1:-1] if one["escaped"] else one[0]
            for one in _GO_TOKEN.finditer(word)
        ]
    try:
        return list(_paired(word))
    except IndexError:  # more braces close than open, so the closing ones were doubled on purpose
        return [Placeholder(one["name"]) if one["name"] else _halved(one[0]) for one in _TOKEN.finditer(word)]


def _paired(word: str) -> Iterator[str | Placeholder]:
    """Let each closing brace be as wide as the one it closes. Raises IndexError if there is none to close."""
    widths = []
    for token in _TOKEN.finditer(word):
        text = token[0]
        if token["name"]:
            yield Placeholder(token["name"])
        elif text.startswith("{"):
            widths.append(len(text))
            yield "{"
        elif text.startswith("}"):
            left = len(text)
            while left > 0:
                left -= widths.pop()
                yield "}"
        else:
            yield text


def _halved(text: str) -> str:
    return text.replace("{{", "{").replace("}}", "}")
