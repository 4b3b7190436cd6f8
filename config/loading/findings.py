"""Findings: errors and warnings with source positions, rendered like compiler diagnostics.

Lines and columns are 1-based and count characters. The first hint line follows the carets unless it starts with
`allowed:`. Other hint lines go below.
"""

import unicodedata
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal, NamedTuple

from covey.config.secrets.secret_text import shows_secret

from .fixes import BREAKS, Fix, Repair, Span, edit

Severity = Literal["error", "warning"]

MAX_RENDERED_FINDINGS = 20
_MAX_LINE_WIDTH = 100

MAX_QUOTED_LINE_LENGTH = 8192
"""Each finding carries its line, and a generated file may have a single line with hundreds of findings."""


class Position(NamedTuple):
    """A 1-based position and width within a line. `span` covers the whole value, if known."""

    line: int
    column: int
    width: int = 1
    span: Span | None = None


class Problem(NamedTuple):
    """An error from a cross-field check. `within` narrows it to an (offset, length) inside a string.

    `wrong_file` means that the file is of another kind, so it is not validated further.
    """

    path: tuple[str | int, ...]
    code: str
    message: str
    hint: str = ""
    severity: Severity = "error"
    at_key: bool = False
    repair: Repair | None = None
    within: tuple[int, int] | None = None
    wrong_file: bool = False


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
        """Format the finding with its source line, carets and hint. A line that has a secret is left out."""
        head = f"{printable(self.file)}:{self.line}:{self.column}: {self.severity}[{self.code}]: "
        lines = [head + printable(self.message)]
        hints = [printable(line) for line in self.hint.splitlines()]
        gutter = max(5, len(str(self.line)))
        if self.source.strip() and not shows_secret(self.source):
            inline_hint = hints.pop(0) if hints and not hints[0].startswith("allowed:") else ""
            text, padding, carets = _excerpt(self.source, self.column, self.width)
            lines.append(f"{self.line:>{gutter}} | {text}")
            lines.append(f"{'':>{gutter}} | {padding}{carets} {inline_hint}".rstrip())
        lines += [f"{'':>{gutter}} = {hint}" for hint in hints]
        return "\n".join(lines)


class Source:
    """The text of a file, or of several concatenated files, from which findings are built."""

    def __init__(self, file: str, text: str = "", prefix: str = "config.") -> None:
        self.file = file
        self.prefix = prefix
        self.text = text
        self._appended_files: list[tuple[int, str]] = []  # The first line and the name of each appended file.

    def join(self, text: str, file: str) -> int:
        """Append another file and return its start offset."""
        self.text += "\n"  # An error at the end of a file is reported on this extra line.
        offset = len(self.text)
        self.text += text
        self.__dict__.pop("lines", None)
        self.__dict__.pop("starts", None)
        self._appended_files.append((self.position(offset).line, file))
        return offset

    def position(self, offset: int) -> Position:
        """Convert an offset to a position."""
        line = bisect_right(self.starts, offset)
        return Position(line, offset - self.starts[line - 1] + 1)

    def origin(self, line: int) -> tuple[str, int]:
        """Map a line of the concatenated text to its file and line number."""
        return next(
            ((file, line - first + 1) for first, file in reversed(self._appended_files) if line >= first),
            (self.file, line),
        )

    def localize(self, findings: Iterable[Finding]) -> list[Finding]:
        """Sort findings and map them back to their original files and lines."""
        return sort_findings(finding if not self._appended_files else self._localize(finding) for finding in findings)

    def _localize(self, finding: Finding) -> Finding:
        file, line = self.origin(finding.line)
        fix = finding.fix and finding.fix._replace(line=self.origin(finding.fix.line)[1])
        return replace(finding, file=file, line=line, fix=fix)

    @cached_property
    def lines(self) -> list[str]:
        """The lines, without line endings."""
        return BREAKS.split(self.text)

    @cached_property
    def starts(self) -> list[int]:
        """The offset at which each line begins."""
        return [0, *(match.end() for match in BREAKS.finditer(self.text))]

    def line(self, number: int) -> str:
        """Return a line by its 1-based number, or "" if out of range."""
        return self.lines[number - 1] if 0 < number <= len(self.lines) else ""

    def finding(
        self,
        code: str,
        position: Position,
        message: str,
        hint: str = "",
        severity: Severity = "error",
        fix: Fix | None = None,
    ) -> Finding:
        """Create a finding. A code without a dot gets this source's prefix."""
        full_code = code if "." in code else self.prefix + code
        line, width = self.line(position.line), max(1, position.width)
        line = line if len(line) <= MAX_QUOTED_LINE_LENGTH else ""
        return Finding(full_code, severity, self.file, *position[:2], message, hint, line, width, fix)

    def fix(self, repair: Repair | None, span: Span | None) -> Fix | None:
        """Convert a repair to a text edit, if possible."""
        replacement = edit(self.text, repair, span) if repair is not None and span is not None else None
        return None if repair is None or replacement is None else self.edit(*replacement, sure=repair.sure)

    def edit(self, span: Span, new: str, *, sure: bool = False) -> Fix:
        """Return an edit that replaces `span` with `new`."""
        line = bisect_right(self.starts, span[0])
        return Fix(line, span[0] - self.starts[line - 1] + 1, self.text[slice(*span)], new, sure)


def sort_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings by position and remove duplicates."""
    return sorted(
        dict.fromkeys(findings), key=lambda finding: (finding.file, finding.line, finding.column, finding.code)
    )


def render_findings(findings: Sequence[Finding], limit: int = MAX_RENDERED_FINDINGS) -> str:
    """Format the first `limit` findings, errors first, followed by a summary line."""
    findings = sorted(findings, key=lambda finding: finding.severity != "error")
    parts = [finding.render() for finding in findings[:limit]]
    if len(findings) > limit:
        parts.append(f"… and {len(findings) - limit} more")
    counts = []
    for severity in ("error", "warning"):
        count = sum(finding.severity == severity for finding in findings)
        if count:
            counts.append(f"{count} {severity}{'s' if count > 1 else ''}")
    files = sorted({finding.file for finding in findings})
    if counts:
        location = printable(files[0]) if len(files) == 1 else f"{len(files)} files"
        parts.append(f"{' and '.join(counts)} in {location}")
    return "\n".join(parts)


def printable(text: str) -> str:
    """Replace unprintable characters other than tab with `?`."""
    return "".join(char if char == "\t" or char.isprintable() else "?" for char in text)


def quoted(text: str, max_length: int = 60) -> str:
    """Quote a value for a message, on one line and truncated."""
    flat = " ".join(text.split()) if text.strip() else text
    return f"'{flat}'" if len(flat) <= max_length else f"'{flat[: max_length - 1]}…'"


def _excerpt(source: str, column: int, width: int) -> tuple[str, str, str]:
    """Return the part of a line around a column, the padding before the carets, and the carets."""
    text = printable(source)
    start = min(column - 1, len(text))
    width = max(1, min(width, len(text) - start, _MAX_LINE_WIDTH))
    left = max(0, start + width - _MAX_LINE_WIDTH) if len(text) > _MAX_LINE_WIDTH else 0
    excerpt = text[left : left + _MAX_LINE_WIDTH]
    padding = "".join(char if char == "\t" else " " * _display_width(char) for char in text[left:start])
    carets = "^" * max(1, sum(_display_width(char) for char in text[start : start + width]))
    if left:
        excerpt, padding = "…" + excerpt, " " + padding
    if left + _MAX_LINE_WIDTH < len(text):
        excerpt += "…"
    return excerpt, padding, carets


def _display_width(char: str) -> int:
    if unicodedata.combining(char):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1
