"""Automatic fixes for findings. Ambiguous cases, such as anchors and multi-line values, get no fix."""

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

_REST_OF_LINE = re.compile(r"[ \t]*(#[^\r\n]*)?(\r\n|[\r\n]|\Z)")
_COMMA_AFTER = re.compile(r"\s*,\s*")
_COMMA_BEFORE = re.compile(r"\s*,\s*\Z")


def edit(text: str, repair: Repair, span: Span) -> tuple[Span, str] | None:
    """Return the span to replace and its replacement, or None if ambiguous.

    `span` covers the value or key to overwrite, the mapping to extend, or the entry to drop.
    """
    start, end = span
    old = text[start:end]
    if repair.how == "drop":
        return None if "&" in old else (_entry_span(text, start, end), "")
    if old[:1] in ("&", "!"):  # Aliases may depend on an anchor, and a tag changes the value.
        return None
    if repair.how == "add":
        if old.startswith("{"):
            return (start + 1, start + 1), repair.text + ("" if old[1:].lstrip().startswith("}") else ", ")
        indent = start - (text.rfind("\n", 0, start) + 1)
        line_end = "\r\n" if "\r\n" in text else "\n"
        return (start, start), f"{repair.text}{line_end}{' ' * indent}"
    if "\n" in old or ("${env:" in old and "${env:" not in repair.text):  # A variable's value cannot be fixed here.
        return None
    gap = "" if old or text[max(0, start - 1) : start].isspace() else " "
    return span, gap + repair.text


def _entry_span(text: str, start: int, end: int) -> Span:
    """Widen the span of an entry to its whole lines, or in a flow collection to include its comma."""
    before = text[text.rfind("\n", 0, start) + 1 : start]
    rest = _REST_OF_LINE.match(text, end)
    if rest and not before.strip():
        return start - len(before), rest.end()
    comma = _COMMA_AFTER.match(text, end)
    if comma:
        return start, comma.end()
    comma = _COMMA_BEFORE.search(text, max(0, start - 100), start)
    return (comma.start() if comma else start), end


def apply_fixes(text: str, fixes: Iterable[Fix]) -> tuple[str, list[Fix]]:
    """Apply the fixes, skipping overlaps. Return the new text and the applied fixes."""
    starts = [0, *(match.end() for match in BREAKS.finditer(text))]
    applied: list[Fix] = []
    parts: list[str] = []
    offset = 0
    for fix in sorted(set(fixes)):
        start = starts[fix.line - 1] + fix.column - 1
        if start < offset or text[start : start + len(fix.old)] != fix.old:
            continue
        parts += [text[offset:start], fix.new]
        offset = start + len(fix.old)
        applied.append(fix)
    return "".join([*parts, text[offset:]]), applied
