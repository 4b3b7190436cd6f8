"""Plain words in a search field. They select the rows that contain them all, in upper or lower case."""

from collections.abc import Mapping
from typing import Any

_SYNTAX = frozenset("\"'=<>&|!()*?[")
"""Each of these makes a text an expression or a pattern. `isWords` in `static/format.js` has the same."""


def is_words(text: str) -> bool:
    """Return whether a text is plain words."""
    return _SYNTAX.isdisjoint(text)


def contains_words(row: Any, words: str) -> bool:
    """Return whether each word occurs in one of a row's values. The names of its fields do not count."""
    text = join_values(row).casefold()
    return all(word in text for word in words.casefold().split())


def join_values(value: Any) -> str:
    """Return the text in which words are sought."""
    if isinstance(value, Mapping):
        return join_values(list(value.values()))
    if isinstance(value, list | tuple):
        return " ".join(map(join_values, value))
    return "" if value is None else str(value)
