"""Translate PyYAML syntax errors into findings with fixes. Unrecognized messages pass through."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import NamedTuple

from yaml.error import Mark, MarkedYAMLError

from .findings import Finding, Position, Source
from .fixes import Fix, Span
from .yaml_scalars import SHELL_VARIABLE, shell_variable_text


class _ErrorPosition(NamedTuple):
    """The offsets of a syntax error and of the start of the enclosing construct."""

    source: Source
    problem: int
    began: int

    def line(self, offset: int) -> tuple[int, str]:
        """Return where the text of a line begins, and that text without a comment."""
        start = self.source.text.rfind("\n", 0, offset) + 1
        return start, re.sub(r"(^|[ \t])#.*", "", self.source.text[start:].split("\n", 1)[0]).rstrip()

    def above(self, offset: int) -> tuple[int, str]:
        """Return the nearest line above that has text."""
        start, text = self.line(offset)[0], ""
        while start and not text:
            start, text = self.line(start - 1)
        return start, text

    def insert(self, offset: int, text: str, *, sure: bool = False) -> Fix:
        return self.source.edit((offset, offset), text, sure=sure)


def _colon(met: _ErrorPosition) -> Fix | None:
    """`key: value: more` is text that needs quotes, unless the line above is a section that lacks its colon."""
    (start, line), (above, name) = met.line(met.problem), met.above(met.problem)
    if re.fullmatch(r"\s*[\w-]+", name) and len(line) - len(line.lstrip()) > len(name) - len(name.lstrip()):
        return met.insert(above + len(name), ":", sure=True)
    value = re.match(r"\s*(?:- +)?[\w-]+: +([^\s\"'\[{&*!|>].*)", line)
    return met.source.edit(_moved(value.span(1), start), _quoted(value[1])) if value else None


def _no_colon(met: _ErrorPosition) -> Fix | None:
    start, line = met.line(met.began)
    return met.insert(start + len(line), ":")


def _indentation(met: _ErrorPosition) -> Fix | None:
    start, line = met.line(met.problem)
    above = met.above(met.problem)[1]
    indent = (start, start + len(line) - len(line.lstrip()))
    return met.source.edit(indent, above[: len(above) - len(above.lstrip())])


def _unclosed(met: _ErrorPosition) -> Fix | None:
    """Quote a bare variable; else close the bracket before the line in which something else begins."""
    start, line = met.line(met.problem)
    bare = re.search(r"(?<=[\s,\[{])[^\s,\[\]{}\"']*\$\{env:[^}]*\}[^\s,\[\]{}\"']*", line)
    if bare:
        return met.source.edit(_moved(bare.span(), start), _quoted(bare[0]), sure=True)
    if start <= met.began:
        return None
    above, text = met.above(met.problem)
    return met.insert(above + len(text), "]" if met.source.text[met.began] == "[" else "}")


def _quote(met: _ErrorPosition) -> Fix | None:
    start, line = met.line(met.began)
    return met.insert(start + len(line), met.source.text[met.began])


def _escape(met: _ErrorPosition) -> Fix | None:
    return met.insert(met.problem, "\\", sure=True)


def _text(met: _ErrorPosition) -> Fix | None:
    """Quote what begins with a character that means something in YAML."""
    found = re.compile(r"[^\s,\[\]{}][^,\[\]{}\r\n]*?(?=\s*(?:[,\]}\r\n]|\s#|\Z))").match(met.source.text, met.began)
    return met.source.edit(found.span(), _quoted(found[0]), sure=True) if found else None


def _moved(span: Span, by: int) -> Span:
    return span[0] + by, span[1] + by


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


# A part of PyYAML's text → message, hint, whether the place is where the broken thing began, and what mends it.
_TABLE: list[tuple[str, str, str, bool, Callable[[_ErrorPosition], Fix | None] | None]] = [
    (
        "mapping values are not allowed here",
        "unexpected ':'",
        "quote a value that contains ': ', or check the previous line for a missing ':'",
        False,
        _colon,
    ),
    ("could not find expected ':'", "expected ':' after this key", "write KEY: VALUE", True, _no_colon),
    (
        "expected <block end>",
        "inconsistent indentation",
        "align the keys of a mapping, and the '- ' items of a list, in one column",
        False,
        _indentation,
    ),
    (
        "expected ',' or ']'",
        "unclosed list or missing comma",
        "close it with ], or add a comma",
        False,
        _unclosed,
    ),
    (
        "expected ',' or '}'",
        "unclosed mapping or missing comma",
        "close it with }, or add a comma",
        False,
        _unclosed,
    ),
    ("found unexpected end of stream", "unterminated string", "add the closing quote", True, _quote),
    (
        "found unknown escape character",
        "unknown escape sequence",
        'write it in single quotes, or \\\\ for a "\\"',
        False,
        _escape,
    ),
    ("found undefined alias", "undefined alias", "quote it if it is a string", False, _text),
    ("expected alphabetic or numeric character", "invalid start of a value", "quote it if it is a string", True, _text),
    ("second occurrence", "duplicate anchor", "use another name", False, None),
    (
        "expected '<document start>'",
        "unexpected content after the document",
        "top-level KEY: VALUE lines must start in the same column",
        False,
        None,
    ),
    ("expected the node content", "expected a value", "quote it if it is a string", False, None),
    ("cannot start any token", "a value cannot start with this character", "quote it if it is a string", False, _text),
]


_FOREIGN = {
    "```": ("a Markdown code fence is not YAML", "remove this line"),
    "//": ("// does not start a comment", "use #"),
}


def syntax_finding(error: MarkedYAMLError, source: Source) -> Finding:
    """Convert a syntax error to a finding."""
    problem = " ".join(part for part in (error.context, error.problem) if part)
    mark = error.problem_mark or error.context_mark
    place = _place(mark)
    line = source.line(place.line)
    met = _ErrorPosition(source, mark.index if mark else 0, (error.context_mark or mark).index if mark else 0)
    if line[place.column - 1 : place.column] == "\t" and "cannot start any token" in problem:
        indent = (source.starts[place.line - 1], source.starts[place.line - 1] + len(line) - len(line.lstrip()))
        fix = source.edit(indent, source.text[slice(*indent)].replace("\t", "  "), sure=True)
        return source.finding("tab", place, "tabs are not allowed here", "use spaces", fix=fix)
    if foreign := _foreign_line(source, place.line):
        return foreign
    for part, message, hint, at_begin, mend in _TABLE:
        if part not in problem:
            continue
        if at_begin and error.context_mark:
            place = _place(error.context_mark)
        if "${env:" in line and part.startswith(("expected ','", "expected the node")):
            hint = 'quote variables inside braces and brackets: "${env:NAME}"'
        elif part.startswith("expected ','") and "${" in line and (variable := SHELL_VARIABLE.search(line)):
            hint = f'write "{shell_variable_text(variable)[1]}", with the quotes inside braces and brackets'
        elif part.startswith("expected ','") and error.context_mark:
            hint += f"; it was opened in line {error.context_mark.line + 1}"
        return source.finding("syntax", place, message, hint, fix=mend(met) if mend else None)
    return source.finding("syntax", place, problem.replace("'\\x00'", "the end of the file"))


def _foreign_line(source: Source, at: int) -> Finding | None:
    """Name a line of another language, which the parser may blame on the next one."""
    for number in (at - 1, at):
        line = source.line(number)
        for start, (message, hint) in _FOREIGN.items():
            if line.lstrip().startswith(start):
                return source.finding("syntax", Position(number, line.index(start) + 1, len(start)), message, hint)
    return None


def _place(mark: Mark | None) -> Position:
    return Position(mark.line + 1, mark.column + 1) if mark else Position(1, 1)
