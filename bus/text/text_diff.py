"""Shows how two texts differ, in a form that is safe on a terminal. Pure: no I/O."""

import io
from itertools import islice
from typing import Any, TypeGuard

MAX_INLINE_CHARACTERS = 60
"""A longer text is shown as a diff."""

MAX_DIFF_LINES = 500

EXCERPT_CONTEXT_CHARACTERS = 20


def is_long_text(value: Any) -> TypeGuard[str]:
    """Return whether a value is a text that does not fit beside another on one line."""
    return isinstance(value, str) and (len(value) > MAX_INLINE_CHARACTERS or "\n" in value)


def unified_diff(before: str, after: str, limit: int = MAX_DIFF_LINES) -> list[str]:
    """Return the hunks of a unified diff as lines, with control characters other than tabs escaped.

    A line is never shortened. Those beyond the `limit` are only counted.
    """
    import difflib  # Only a node that shows a plan pays for this import.

    old, new = (io.StringIO(text, newline="\n").readlines() for text in (before, after))
    lines = []
    for line in islice(difflib.unified_diff(old, new), 2, None):  # The first two lines name the files.
        lines.append("".join(map(_escape, line.removesuffix("\n"))))
        if not line.endswith("\n") and "\n" in before + after:
            lines.append("\\ no line break at the end")
    if len(lines) > limit:
        return [*lines[:limit], f"… and {len(lines) - limit} more lines"]
    return lines


def differing_excerpts(first: str, second: str) -> tuple[str, str]:
    """Return the part of each text around their first difference."""
    pairs = enumerate(zip(first, second, strict=False))
    position = next((index for index, (one, other) in pairs if one != other), min(len(first), len(second)))
    start, end = max(position - EXCERPT_CONTEXT_CHARACTERS, 0), position + EXCERPT_CONTEXT_CHARACTERS

    def excerpt(text: str) -> str:
        return "…" * (start > 0) + text[start:end] + "…" * (end < len(text))

    return excerpt(first), excerpt(second)


def _escape(character: str) -> str:
    return character if character.isprintable() or character == "\t" else ascii(character)[1:-1]
