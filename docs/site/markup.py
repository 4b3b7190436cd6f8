"""Markdown formatting for the reference generators."""

import inspect
import re
from collections.abc import Iterable, Iterator

CODE = re.compile(r"(`[^`]*`)")


def prose(text: str) -> str:
    """Return a docstring or help text as Markdown."""
    return "\n\n".join(_paragraph(paragraph) for paragraph in inspect.cleandoc(text).split("\n\n"))


def _paragraph(text: str) -> str:
    """Fence a paragraph that click marks as preformatted; otherwise escape `<` outside code spans."""
    if text.startswith("\b\n"):
        return "\n".join(code(text.removeprefix("\b\n")))
    parts = CODE.split(text)
    return "".join(part if part.startswith("`") else part.replace("<", r"\<") for part in parts)


def code(text: str, language: str = "text") -> Iterator[str]:
    """Yield the lines of a block of code."""
    yield from (f"```{language}", text.strip("\n"), "```", "")


def table(headings: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> Iterator[str]:
    """Yield the lines of a table, collapsing each cell to one line."""
    yield f"| {' | '.join(headings)} |"
    yield "|---" * len(headings) + "|"
    for row in rows:
        yield f"| {' | '.join(' '.join(cell.replace('|', chr(92) + '|').split()) for cell in row)} |"
    yield ""
