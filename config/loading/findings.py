"""Findings: errors and warnings with source positions, rendered like compiler diagnostics.

Lines and columns are 1-based and count characters. The first hint line follows the carets unless it starts with
`allowed:`. Other hint lines go below.
"""

from __future__ import annotations

import unicodedata
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal, NamedTuple

from .fixes import BREAKS, Fix, Repair, Span, edit

Severity = Literal["error", "warning"]

SHOWN = 20
_WINDOW = 100


class Position(NamedTuple):
    """A 1-based position and width within a line. `span` covers the whole value, if known."""

    line: int
    column: int
    width: int = 1
    span: Span | None = None


@dataclass(frozen=True, slots=True)
class Finding:
    """An error or warning at a position in a file."""

    code: str
    severity: Severity
    file: str
    line: int
    column: int
    message: str
    hint: str = ""
    source: str = ""
    width: int = 1
    fix: Fix | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the fields that `config check -o json` prints."""
        return {
            "code": self.code,
            "severity": self.severity,
            "file": self.file,
            "line": self.line,
            "column": self.column,
            "message": self.message,
            "hint": self.hint,
            "fix": self.fix.as_dict() if self.fix is not None else None,
        }

    def render(self) -> str:
        """Format the finding with its source line, carets and hint."""
        head = f"{printable(self.file)}:{self.line}:{self.column}: {self.severity}[{self.code}]: "
        lines = [head + printable(self.message)]
        hints = [printable(line) for line in self.hint.splitlines()]
        gutter = max(5, len(str(self.line)))
        if self.source.strip():
            behind = hints.pop(0) if hints and not hints[0].startswith("allowed:") else ""
            text, before, carets = _window(self.source, self.column, self.width)
            lines.append(f"{self.line:>{gutter}} | {text}")
            lines.append(f"{'':>{gutter}} | {before}{carets} {behind}".rstrip())
        lines += [f"{'':>{gutter}} = {hint}" for hint in hints]
        return "\n".join(lines)


class Source:
    """The text of a file, or of several concatenated files, from which findings are built."""

    def __init__(self, file: str, text: str = "", prefix: str = "config.") -> None:
        self.file = file
        self.prefix = prefix
        self.text = text
        self._others: list[tuple[int, str]] = []  # from which line on

    def join(self, text: str, file: str) -> int:
        """Append another file and return its start offset."""
        self.text += "\n"  # also behind a last line: what is wrong with the end of a file is told there
        at = len(self.text)
        self.text += text
        self.__dict__.pop("lines", None)
        self.__dict__.pop("starts", None)
        self._others.append((self.place(at).line, file))
        return at

    def place(self, at: int) -> Position:
        """Convert an offset to a position."""
        line = bisect_right(self.starts, at)
        return Position(line, at - self.starts[line - 1] + 1)

    def origin(self, line: int) -> tuple[str, int]:
        """Map a line of the concatenated text to its file and line number."""
        return next(
            ((file, line - first + 1) for first, file in reversed(self._others) if line >= first), (self.file, line)
        )

    def told(self, findings: Iterable[Finding]) -> list[Finding]:
        """Sort findings and map them back to their original files and lines."""
        return sort_findings(found if not self._others else self._own(found) for found in findings)

    def _own(self, found: Finding) -> Finding:
        file, line = self.origin(found.line)
        fix = found.fix and found.fix._replace(line=self.origin(found.fix.line)[1])
        return replace(found, file=file, line=line, fix=fix)

    @cached_property
    def lines(self) -> list[str]:
        """The lines, without line endings."""
        return BREAKS.split(self.text)

    @cached_property
    def starts(self) -> list[int]:
        """Where each line begins in the text."""
        return [0, *(found.end() for found in BREAKS.finditer(self.text))]

    def line(self, number: int) -> str:
        """Return a line by its 1-based number, or "" if out of range."""
        return self.lines[number - 1] if 0 < number <= len(self.lines) else ""

    def finding(
        self,
        code: str,
        place: Position,
        message: str,
        hint: str = "",
        severity: Severity = "error",
        fix: Fix | None = None,
    ) -> Finding:
        """Create a finding. A code without a dot gets this source's prefix."""
        full = code if "." in code else self.prefix + code
        line, width = self.line(place.line), max(1, place.width)
        return Finding(full, severity, self.file, *place[:2], message, hint, line, width, fix)

    def fix(self, repair: Repair | None, span: Span | None) -> Fix | None:
        """Convert a repair to a text edit, if possible."""
        made = edit(self.text, repair, span) if repair is not None and span is not None else None
        return None if repair is None or made is None else self.edit(*made, sure=repair.sure)

    def edit(self, span: Span, new: str, *, sure: bool = False) -> Fix:
        """Return an edit that replaces `span` with `new`."""
        line = bisect_right(self.starts, span[0])
        return Fix(line, span[0] - self.starts[line - 1] + 1, self.text[slice(*span)], new, sure)


def sort_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings by position and remove duplicates."""
    return sorted(dict.fromkeys(findings), key=lambda found: (found.file, found.line, found.column, found.code))


def render_findings(findings: Sequence[Finding], shown: int = SHOWN) -> str:
    """Format the first `shown` findings, followed by a summary line."""
    parts = [found.render() for found in findings[:shown]]
    if len(findings) > shown:
        parts.append(f"… and {len(findings) - shown} more")
    counts = []
    for severity in ("error", "warning"):
        number = sum(found.severity == severity for found in findings)
        if number:
            counts.append(f"{number} {severity}{'s' if number > 1 else ''}")
    files = sorted({found.file for found in findings})
    if counts:
        where = printable(files[0]) if len(files) == 1 else f"{len(files)} files"
        parts.append(f"{' and '.join(counts)} in {where}")
    return "\n".join(parts)


def printable(text: str) -> str:
    """Replace unprintable characters other than tab with `?`."""
    return "".join(char if char == "\t" or char.isprintable() else "?" for char in text)


def quoted(text: str, longest: int = 60) -> str:
    """Quote a value for a message, on one line and truncated."""
    flat = " ".join(text.split()) if text.strip() else text
    return f"'{flat}'" if len(flat) <= longest else f"'{flat[: longest - 1]}…'"


def _window(source: str, column: int, width: int) -> tuple[str, str, str]:
    """Cut a long line around the place; return it, what stands before the carets, and the carets."""
    text = printable(source)
    start = min(column - 1, len(text))
    width = max(1, min(width, len(text) - start, _WINDOW))
    left = max(0, start + width - _WINDOW) if len(text) > _WINDOW else 0
    shown = text[left : left + _WINDOW]
    before = "".join(char if char == "\t" else " " * _cells(char) for char in text[left:start])
    carets = "^" * max(1, sum(_cells(char) for char in text[start : start + width]))
    if left:
        shown, before = "…" + shown, " " + before
    if left + _WINDOW < len(text):
        shown += "…"
    return shown, before, carets


def _cells(char: str) -> int:
    if unicodedata.combining(char):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1
