"""Name the cause when a file looks right but is not: invisible characters, shell variables, leading zeros.

The parser and the model report only the consequences, often on another line, so these findings replace theirs.
"""

import re
import unicodedata
from bisect import bisect_right
from collections.abc import Collection, Iterator
from itertools import islice

from .findings import Finding, Severity, Source
from .fixes import Span
from .yaml_scalars import SHELL_VARIABLE, octal_warning, shell_variable_text
from .yaml_tree import Scalar, Section, Tree, subtree

MAX_FINDINGS = 100
"""Lines with invisible characters that are reported at once."""

_INVISIBLE = "\u00a0\u1680\u2000-\u200b\u202f\u205f\u2060\u3000\ufeff"
_INVISIBLE_RUN = re.compile(f"[{_INVISIBLE}]+")
_QUOTED_OR_COMMENT = re.compile(r"""(?<![^\s,\[{:])(?:"(?:[^"\\]|\\.)*"|'[^']*')|(?<![^ \t])#.*""")


def with_invisible_characters(root: Tree | None, source: Source, findings: list[Finding]) -> list[Finding]:
    """Report no-break and zero-width spaces that stand where YAML needs a plain space or none.

    They are errors if the file has errors, and otherwise warnings, because they are then part of a valid value.
    """
    if not _INVISIBLE_RUN.search(source.text):
        return findings
    error_lines = {finding.line for finding in findings if finding.severity == "error"}
    severity: Severity = "error" if error_lines else "warning"
    invisible = []
    for span in islice(_misplaced_spans(root, source, error_lines), MAX_FINDINGS):
        char, position = source.text[span[0]], source.position(span[0])._replace(width=span[1] - span[0])
        spaces = " " * sum(unicodedata.category(space) == "Zs" for space in source.text[slice(*span)])
        message = f"this is a {unicodedata.name(char).lower()} (U+{ord(char):04X}), which YAML reads as text"
        hint = "replace it with a plain space" if spaces else "remove it"
        fix = source.edit(span, spaces, sure=bool(error_lines))
        invisible.append(source.finding("invisible", position, message, hint, severity, fix))
    return invisible if invisible and error_lines else [*findings, *invisible]


def misread_numbers(root: Tree | None, source: Source, sections: Collection[str]) -> list[Finding]:
    """Return the warnings about the numbers in these sections."""
    items = root.items if isinstance(root, Section) else {}
    return list(islice((each for name in sections for each in _misread_numbers(items.get(name), source)), MAX_FINDINGS))


def _misread_numbers(
    tree: Tree | None, source: Source, is_printed: bool = False, is_ansible: bool = False
) -> Iterator[Finding]:
    """Warn about integers that look octal, and about numbers in `Variables` that a template prints in another form."""
    if isinstance(tree, Section):
        is_ansible |= subtree(tree, ("values", "Syntax")) is not None  # Its variables are read as YAML 1.1.
        for name, child in tree.items.items():
            if not (is_ansible and name == "Variables"):
                yield from _misread_numbers(child, source, is_printed or name == "Variables", is_ansible)
        return
    for scalar in (each for each in _scalars(tree) if type(each.value) in (int, float)):
        if message := octal_warning(scalar.written):
            yield source.finding("leading_zero", scalar.position, message, "for text, put it in quotes", "warning")
        elif is_printed and str(scalar.value) != scalar.written:
            message = f"{scalar.written} is read as a number, which a template prints as {scalar.value}"
            yield source.finding("altered_number", scalar.position, message, f"write '{scalar.written}'", "warning")


def _misplaced_spans(root: Tree | None, source: Source, error_lines: set[int]) -> Iterator[Span]:
    quoted = sorted(scalar.position.span for scalar in _scalars(root) if scalar.quoted and scalar.position.span)
    last = max(error_lines, default=0) + 1 if root is None else len(source.lines)
    for number, line in enumerate(source.lines[:last], 1):
        if not _INVISIBLE_RUN.search(line):
            continue
        masked = _QUOTED_OR_COMMENT.sub(lambda match: match[0][0] * len(match[0]), line)
        for run in _INVISIBLE_RUN.finditer(masked):
            start = source.starts[number - 1] + run.start()
            before = bisect_right(quoted, start, key=lambda span: span[0])
            if before and start < quoted[before - 1][1]:
                continue
            left, right = masked[run.start() - 1 : run.start()], masked[run.end() : run.end() + 1]
            if left in " \t:-,[{" or right in " \t:#,]}" or number in error_lines:
                yield start, start + len(run[0])


def with_shell_variables(root: Tree | None, source: Source, findings: list[Finding]) -> list[Finding]:
    """Report `${NAME}` and `$NAME`: instead of the error that the value caused, or else as a warning.

    A valid value with spaces is left alone, because it is probably a shell command.
    """
    for scalar in _scalars(root):
        variable = SHELL_VARIABLE.search(scalar.written)
        if variable is None:
            continue
        caused = [
            finding
            for finding in findings
            if (finding.line, finding.column) == scalar.position[:2] and finding.severity == "error"
        ]
        if not caused and (" " in scalar.written or not variable[0].startswith("${")):
            continue
        message, replacement = shell_variable_text(variable)
        offset = source.text.find(variable[0], *scalar.position.span) if scalar.position.span else -1
        fix = source.edit((offset, offset + len(variable[0])), replacement) if offset >= 0 else None
        severity: Severity = "error" if caused else "warning"
        report = source.finding("bad_variable", scalar.position, message, f"write {replacement}", severity, fix)
        if caused:  # A default derived from the value repeats its error, but has no line of its own.
            caused += [
                finding
                for finding in findings
                if finding.message == message and _is_repeated_error(finding, report, source)
            ]
        findings = [*(finding for finding in findings if finding not in caused), report]
    return findings


def _is_repeated_error(finding: Finding, cause: Finding, source: Source) -> bool:
    line = "".join(source.text.split("\n")[finding.line - 1 : finding.line])
    return finding.file == cause.file and "$" not in line


def _scalars(tree: Tree | None) -> Iterator[Scalar]:
    if isinstance(tree, Scalar):
        yield tree
    elif tree is not None:
        for child in tree.items.values() if isinstance(tree, Section) else tree.items:
            yield from _scalars(child)
