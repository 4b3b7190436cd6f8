"""Translate PyYAML syntax errors into findings with fixes. Unrecognized messages pass through."""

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
    context: int

    def line(self, offset: int) -> tuple[int, str]:
        """Return the start offset of the line that contains `offset`, and its text without a comment."""
        start = self.source.text.rfind("\n", 0, offset) + 1
        return start, re.sub(r"(^|[ \t])#.*", "", self.source.text[start:].split("\n", 1)[0]).rstrip()

    def line_above(self, offset: int) -> tuple[int, str]:
        """Return the nearest line above that has text."""
        start, text = self.line(offset)[0], ""
        while start and not text:
            start, text = self.line(start - 1)
        return start, text

    def insert(self, offset: int, text: str, *, sure: bool = False) -> Fix:
        return self.source.edit((offset, offset), text, sure=sure)


def _fix_extra_colon(error_position: _ErrorPosition) -> Fix | None:
    """`key: value: more` is text that needs quotes, unless the line above is a section that lacks its colon."""
    (start, line), (above, name) = (
        error_position.line(error_position.problem),
        error_position.line_above(error_position.problem),
    )
    if re.fullmatch(r"\s*[\w-]+", name) and len(line) - len(line.lstrip()) > len(name) - len(name.lstrip()):
        return error_position.insert(above + len(name), ":", sure=True)
    value = re.match(r"\s*(?:- +)?[\w-]+: +([^\s\"'\[{&*!|>].*)", line)
    return error_position.source.edit(_shift(value.span(1), start), _quote_string(value[1])) if value else None


def _fix_missing_colon(error_position: _ErrorPosition) -> Fix | None:
    start, line = error_position.line(error_position.context)
    return error_position.insert(start + len(line), ":")


def _fix_indentation(error_position: _ErrorPosition) -> Fix | None:
    start, line = error_position.line(error_position.problem)
    above = error_position.line_above(error_position.problem)[1]
    indent = (start, start + len(line) - len(line.lstrip()))
    return error_position.source.edit(indent, above[: len(above) - len(above.lstrip())])


def _fix_unclosed_bracket(error_position: _ErrorPosition) -> Fix | None:
    """Quote a bare variable, or else close the bracket at the end of the previous line."""
    start, line = error_position.line(error_position.problem)
    bare = re.search(r"(?<=[\s,\[{])[^\s,\[\]{}\"']*\$\{env:[^}]*\}[^\s,\[\]{}\"']*", line)
    if bare:
        return error_position.source.edit(_shift(bare.span(), start), _quote_string(bare[0]), sure=True)
    if start <= error_position.context:
        return None
    above, text = error_position.line_above(error_position.problem)
    return error_position.insert(
        above + len(text), "]" if error_position.source.text[error_position.context] == "[" else "}"
    )


def _fix_unclosed_quote(error_position: _ErrorPosition) -> Fix | None:
    start, line = error_position.line(error_position.context)
    return error_position.insert(start + len(line), error_position.source.text[error_position.context])


def _fix_escape(error_position: _ErrorPosition) -> Fix | None:
    return error_position.insert(error_position.problem, "\\", sure=True)


def _fix_unquoted_text(error_position: _ErrorPosition) -> Fix | None:
    """Quote a value that begins with a YAML indicator character."""
    match = re.compile(r"[^\s,\[\]{}][^,\[\]{}\r\n]*?(?=\s*(?:[,\]}\r\n]|\s#|\Z))").match(
        error_position.source.text, error_position.context
    )
    return error_position.source.edit(match.span(), _quote_string(match[0]), sure=True) if match else None


def _shift(span: Span, offset: int) -> Span:
    return span[0] + offset, span[1] + offset


def _quote_string(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


# A fragment of PyYAML's message, our message and hint, whether to point at the start of the construct, and the fix.
_SYNTAX_ERRORS: list[tuple[str, str, str, bool, Callable[[_ErrorPosition], Fix | None] | None]] = [
    (
        "mapping values are not allowed here",
        "unexpected ':'",
        "quote a value that contains ': ', or check the previous line for a missing ':'",
        False,
        _fix_extra_colon,
    ),
    ("could not find expected ':'", "expected ':' after this key", "write KEY: VALUE", True, _fix_missing_colon),
    (
        "expected <block end>",
        "inconsistent indentation",
        "align the keys of a mapping, and the '- ' items of a list, in one column",
        False,
        _fix_indentation,
    ),
    (
        "expected ',' or ']'",
        "unclosed list or missing comma",
        "close it with ], or add a comma",
        False,
        _fix_unclosed_bracket,
    ),
    (
        "expected ',' or '}'",
        "unclosed mapping or missing comma",
        "close it with }, or add a comma",
        False,
        _fix_unclosed_bracket,
    ),
    ("found unexpected end of stream", "unterminated string", "add the closing quote", True, _fix_unclosed_quote),
    (
        "found unknown escape character",
        "unknown escape sequence",
        'write it in single quotes, or \\\\ for a "\\"',
        False,
        _fix_escape,
    ),
    ("found undefined alias", "undefined alias", "quote it if it is a string", False, _fix_unquoted_text),
    (
        "expected alphabetic or numeric character",
        "invalid start of a value",
        "quote it if it is a string",
        True,
        _fix_unquoted_text,
    ),
    ("second occurrence", "duplicate anchor", "use another name", False, None),
    (
        "expected '<document start>'",
        "unexpected content after the document",
        "top-level KEY: VALUE lines must start in the same column",
        False,
        None,
    ),
    ("expected the node content", "expected a value", "quote it if it is a string", False, None),
    (
        "cannot start any token",
        "a value cannot start with this character",
        "quote it if it is a string",
        False,
        _fix_unquoted_text,
    ),
]


_FOREIGN = {
    "```": ("a Markdown code fence is not YAML", "remove this line"),
    "//": ("// does not start a comment", "use #"),
}


def syntax_finding(error: MarkedYAMLError, source: Source) -> Finding:
    """Convert a syntax error to a finding."""
    problem = " ".join(fragment for fragment in (error.context, error.problem) if fragment)
    mark = error.problem_mark or error.context_mark
    position = _mark_position(mark)
    line = source.line(position.line)
    error_position = _ErrorPosition(
        source, mark.index if mark else 0, (error.context_mark or mark).index if mark else 0
    )
    if line[position.column - 1 : position.column] == "\t" and "cannot start any token" in problem:
        indent = (source.starts[position.line - 1], source.starts[position.line - 1] + len(line) - len(line.lstrip()))
        fix = source.edit(indent, source.text[slice(*indent)].replace("\t", "  "), sure=True)
        return source.finding("tab", position, "tabs are not allowed here", "use spaces", fix=fix)
    if foreign := _foreign_line(source, position.line):
        return foreign
    for fragment, message, hint, at_context, make_fix in _SYNTAX_ERRORS:
        if fragment not in problem:
            continue
        if at_context and error.context_mark:
            position = _mark_position(error.context_mark)
        if "${env:" in line and fragment.startswith(("expected ','", "expected the node")):
            hint = 'quote variables inside braces and brackets: "${env:NAME}"'
        elif fragment.startswith("expected ','") and "${" in line and (variable := SHELL_VARIABLE.search(line)):
            hint = f'write "{shell_variable_text(variable)[1]}", with the quotes inside braces and brackets'
        elif fragment.startswith("expected ','") and error.context_mark:
            hint += f"; it was opened in line {error.context_mark.line + 1}"
        return source.finding("syntax", position, message, hint, fix=make_fix(error_position) if make_fix else None)
    return source.finding("syntax", position, problem.replace("'\\x00'", "the end of the file"))


def _foreign_line(source: Source, line_number: int) -> Finding | None:
    """Report a line in another language's syntax. The parser may blame the line after it."""
    for number in (line_number - 1, line_number):
        line = source.line(number)
        for start, (message, hint) in _FOREIGN.items():
            if line.lstrip().startswith(start):
                return source.finding("syntax", Position(number, line.index(start) + 1, len(start)), message, hint)
    return None


def _mark_position(mark: Mark | None) -> Position:
    return Position(mark.line + 1, mark.column + 1) if mark else Position(1, 1)
