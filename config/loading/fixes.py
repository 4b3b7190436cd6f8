"""Automatic fixes for findings. Ambiguous cases, such as anchors and multi-line values, get no fix."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Literal, NamedTuple

Span = tuple[int, int]
"""Start and exclusive end offsets."""


class Repair(NamedTuple):
    """A suggested correction: `write` a value, `add` an entry or `drop` one.

    `sure` marks an unambiguous correction, which `--fix` applies. Others need review.
    """

    text: str = ""
    sure: bool = False
    how: Literal["write", "add", "drop"] = "write"


class Fix(NamedTuple):
    """A text edit that replaces `old` with `new` at a 1-based position."""

    line: int
    column: int
    old: str
    new: str
    sure: bool = False

    def __str__(self) -> str:
        old, new = self.old.strip(), self.new.strip()
        return f"{old} → {new}" if old and new else f"removed {old}" if old else f"added {new or 'spaces'}"

    def as_dict(self) -> dict[str, Any]:
        """Return the fix as `-o json` prints it."""
        return self._asdict()


DROP = Repair(how="drop")

BREAKS = re.compile(r"\r\n|[\n\r\x85\u2028\u2029]")
"""YAML line breaks."""

_NOTHING_BEHIND = re.compile(r"[ \t]*(#[^\r\n]*)?(\r\n|[\r\n]|\Z)")
_COMMA_BEHIND = re.compile(r"\s*,\s*")
_COMMA_BEFORE = re.compile(r"\s*,\s*\Z")


def edit(text: str, repair: Repair, span: Span) -> tuple[Span, str] | None:
    """Return the span to replace and its replacement, or None if ambiguous.

    `span` covers the value or key to overwrite, the mapping to extend, or the entry to drop.
    """
    start, end = span
    old = text[start:end]
    if repair.how == "drop":
        return None if "&" in old else (_entry(text, start, end), "")
    if old[:1] in ("&", "!"):  # an anchor, which others may need, or a tag
        return None
    if repair.how == "add":
        if old.startswith("{"):
            return (start + 1, start + 1), repair.text + ("" if old[1:].lstrip().startswith("}") else ", ")
        indent = start - (text.rfind("\n", 0, start) + 1)
        line_end = "\r\n" if "\r\n" in text else "\n"
        return (start, start), f"{repair.text}{line_end}{' ' * indent}"
    if "\n" in old or ("${env:" in old and "${env:" not in repair.text):  # what it holds is not mended in the file
        return None
    gap = "" if old or text[max(0, start - 1) : start].isspace() else " "
    return span, gap + repair.text


def _entry(text: str, start: int, end: int) -> Span:
    """Widen the span of an entry to what goes with it: its whole lines, or its comma."""
    before = text[text.rfind("\n", 0, start) + 1 : start]
    behind = _NOTHING_BEHIND.match(text, end)
    if behind and not before.strip():
        return start - len(before), behind.end()
    comma = _COMMA_BEHIND.match(text, end)
    if comma:
        return start, comma.end()
    comma = _COMMA_BEFORE.search(text, max(0, start - 100), start)
    return (comma.start() if comma else start), end


def apply(text: str, fixes: Iterable[Fix]) -> tuple[str, list[Fix]]:
    """Apply the fixes, skipping overlaps. Return the new text and the applied fixes."""
    starts = [0, *(found.end() for found in BREAKS.finditer(text))]
    done: list[Fix] = []
    parts: list[str] = []
    at = 0
    for fix in sorted(set(fixes)):
        start = starts[fix.line - 1] + fix.column - 1
        if start < at or text[start : start + len(fix.old)] != fix.old:
            continue
        parts += [text[at:start], fix.new]
        at = start + len(fix.old)
        done.append(fix)
    return "".join([*parts, text[at:]]), done
