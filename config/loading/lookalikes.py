"""Name the cause when a file looks right but is not: invisible characters, and variables in shell syntax.

The parser and the model report only the consequences, often on another line, so these findings replace theirs.
"""

from __future__ import annotations

import re
import unicodedata
from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice

from .findings import Finding, Severity, Source
from .fixes import Span
from .yaml_scalars import SHELL_VARIABLE, shell_variable_text
from .yaml_tree import Scalar, Section, Tree

MOST = 100
"""Lines with invisible characters that are reported at once."""

_ODD = "\u00a0\u1680\u2000-\u200b\u202f\u205f\u2060\u3000\ufeff"
_ODD_RUN = re.compile(f"[{_ODD}]+")
_QUOTED_OR_COMMENT = re.compile(r"""(?<![^\s,\[{:])(?:"(?:[^"\\]|\\.)*"|'[^']*')|(?<![^ \t])#.*""")


def with_invisible_characters(root: Tree | None, source: Source, findings: list[Finding]) -> list[Finding]:
    """Report no-break and zero-width spaces that stand where YAML needs a plain space or none.

    They are errors if the file has errors, and otherwise warnings, because they are then part of a valid value.
    """
    if not _ODD_RUN.search(source.text):
        return findings
    failed = {one.line for one in findings if one.severity == "error"}
    severity: Severity = "error" if failed else "warning"
    found = []
    for span in islice(_misplaced(root, source, failed), MOST):
        char, place = source.text[span[0]], source.place(span[0])._replace(width=span[1] - span[0])
        spaces = " " * sum(unicodedata.category(one) == "Zs" for one in source.text[slice(*span)])
        message = f"this is a {unicodedata.name(char).lower()} (U+{ord(char):04X}), which YAML reads as text"
        hint = "replace it with a plain space" if spaces else "remove it"
        fix = source.edit(span, spaces, sure=bool(failed))
        found.append(source.finding("invisible", place, message, hint, severity, fix))
    return found if found and failed else [*findings, *found]


def _misplaced(root: Tree | None, source: Source, failed: set[int]) -> Iterator[Span]:
    quoted = sorted(one.place.span for one in _scalars(root) if one.quoted and one.place.span)
    last = max(failed, default=0) + 1 if root is None else len(source.lines)
    for number, line in enumerate(source.lines[:last], 1):
        if not _ODD_RUN.search(line):
            continue
        bare = _QUOTED_OR_COMMENT.sub(lambda found: found[0][0] * len(found[0]), line)
        for run in _ODD_RUN.finditer(bare):
            start = source.starts[number - 1] + run.start()
            before = bisect_right(quoted, start, key=lambda span: span[0])
            if before and start < quoted[before - 1][1]:
                continue
            left, right = bare[run.start() - 1 : run.start()], bare[run.end() : run.end() + 1]
            if left in " \t:-,[{" or right in " \t:#,]}" or number in failed:
                yield start, start + len(run[0])


def with_shell_variables(root: Tree | None, source: Source, findings: list[Finding]) -> list[Finding]:
    """Report `${NAME}` and `$NAME`: instead of the error that the value caused, or else as a warning.

    A valid value with spaces is left alone, because it is probably a shell command.
    """
    for scalar in _scalars(root):
        variable = SHELL_VARIABLE.search(scalar.written)
        if variable is None:
            continue
        caused = [one for one in findings if (one.line, one.column) == scalar.place[:2] and one.severity == "error"]
        if not caused and (" " in scalar.written or not variable[0].startswith("${")):
            continue
        message, better = shell_variable_text(variable)
        at = source.text.find(variable[0], *scalar.place.span) if scalar.place.span else -1
        fix = source.edit((at, at + len(variable[0])), better) if at >= 0 else None
        severity: Severity = "error" if caused else "warning"
        found = source.finding("bad_variable", scalar.place, message, f"write {better}", severity, fix)
        if caused:  # a default that is derived from the value repeats its error, but has no line of its own
            caused += [one for one in findings if one.message == message and _repeats(one, found, source)]
        findings = [*(one for one in findings if one not in caused), found]
    return findings


def _repeats(finding: Finding, cause: Finding, source: Source) -> bool:
    line = "".join(source.text.split("\n")[finding.line - 1 : finding.line])
    return finding.file == cause.file and "$" not in line


def _scalars(tree: Tree | None) -> Iterator[Scalar]:
    if isinstance(tree, Scalar):
        yield tree
    elif tree is not None:
        for child in tree.items.values() if isinstance(tree, Section) else tree.items:
            yield from _scalars(child)
