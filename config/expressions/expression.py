"""Parser and printer for the expression language of filters, selections and conditions.

Example: `PercentUsed > 90 && MountPoint like "/var%"`. `=~` matches a shell pattern and `like` an SQL pattern. `!`
binds less tightly than comparisons, so `!a == b` means `!(a == b)`. `like` and `in` are keywords only in operator
position, a function name only before `(`, and `null` is a name, so no keyword hides an attribute. Type checking is in
`predicate.py`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from covey.config.fields.quantity_text import parse_seconds
from covey.config.fields.unit_conversion import BYTES, SECONDS
from covey.errors import BadExpression

MAX_LENGTH = 4096
"""Maximum expression length in characters."""

MAX_DEPTH = 30
"""Maximum nesting depth."""

MAX_TERMS = 100
"""Maximum number of names and values outside lists, which bounds the cost of evaluation."""

SYNTAX_HINT = 'quote strings but not numbers: a == "text" && b > 1000'
_MAX_DIGITS = 40

_TOKEN = re.compile(
    r"""
        (?P<text>"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')
      | (?P<number>\d+(?:\.\d+)?(?:[eE][+-]?\d+)?(?:%|[A-Za-z]+(?:\d+[A-Za-z]+)*)?)(?![A-Za-z0-9_.])
      | (?P<name>[A-Za-z_][A-Za-z0-9_]*)
      | (?P<sign>&&|\|\||==|!=|=~|<=|>=|[<>()!=@+\-*/,.\[\]])
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_NUMBER = re.compile(r"(\d+(?:\.\d+)?(?:[eE][+-]?\d+)?)(.*)", re.ASCII)

COMPARISONS = ("==", "!=", "<", "<=", ">", ">=", "=~", "like", "in")
_PRECEDENCE = {"||": 1, "&&": 2, **dict.fromkeys(COMPARISONS, 4), "+": 5, "-": 5, "*": 6, "/": 6}
_NOT, _COMPARISON, _MINUS, _ATOM = 3, 4, 7, 8
_OPERATOR_WORDS = {"and": "&&", "or": "||", "AND": "&&", "OR": "||"}


class Span(NamedTuple):
    """A character offset and length in the expression."""

    start: int = 0
    width: int = 1


@dataclass(frozen=True)
class Literal:
    """A string, boolean, or number with an optional unit."""

    value: str | int | float | bool
    unit: str = ""
    span: Span = field(default=Span(), compare=False)


@dataclass(frozen=True)
class Name:
    """A field reference. `previous` is set for `X@prev`."""

    name: str
    previous: bool = False
    span: Span = field(default=Span(), compare=False)


@dataclass(frozen=True)
class Member:
    """A part of a record, map or list: `Issuer.Name`, `Labels["a-b"]`, `Names[0]`. `span` is that of the key."""

    container: Name | Member
    key: str | int
    span: Span = field(default=Span(), compare=False)


@dataclass(frozen=True)
class Call:
    """A function call with at most one argument."""

    function: str
    argument: Node | None = None
    span: Span = field(default=Span(), compare=False)


@dataclass(frozen=True)
class Items:
    """The list operand of `in`."""

    items: tuple[Literal, ...]
    span: Span = field(default=Span(), compare=False)


@dataclass(frozen=True)
class Unary:
    """A `!` or `-` operation. Negative numbers are parsed as literals."""

    operator: str
    operand: Node
    span: Span = field(default=Span(), compare=False)


@dataclass(frozen=True)
class Binary:
    """A binary operation. `span` is the position of the operator."""

    operator: str
    left: Node
    right: Node
    span: Span = field(default=Span(), compare=False)


Node = Literal | Name | Member | Call | Items | Unary | Binary


def parse(text: str) -> Node:
    """Parse an expression. Raises BadExpression."""
    return _Parser(text).parse()


def format_expression(node: Node) -> str:
    """Format a tree with minimal parentheses. The inverse of `parse`."""
    return _format(node, 0)


def quote(text: str) -> str:
    """Quote a string for use in an expression."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def expression_error(text: str, span: Span, message: str, hint: str) -> BadExpression:
    """Build an error that underlines `span`. Its details carry the bare message and the position."""
    line = "".join(char if char.isprintable() else " " for char in text)
    underlined = f"{message}\n  {line}\n  {' ' * span.start}{'^' * max(span.width, 1)}"
    return BadExpression(underlined, hint, said=message, at=span.start, width=span.width)


def _format(node: Node, min_precedence: int) -> str:
    match node:
        case Literal(bool(value)):
            return "true" if value else "false"
        case Literal(str(value)):
            return quote(value)
        case Literal(value, unit):
            return f"{value!r}{unit}"
        case Name(name, previous):
            return f"{name}@prev" if previous else name
        case Member(container, key):
            if isinstance(key, str) and key.isascii() and key.isidentifier():
                return f"{format_expression(container)}.{key}"
            return f"{format_expression(container)}[{quote(key) if isinstance(key, str) else key}]"
        case Call(function, argument):
            return f"{function}({'' if argument is None else format_expression(argument)})"
        case Items(items):
            return f"[{', '.join(_format(item, 0) for item in items)}]"
        case Unary(operator, operand):
            precedence, operand_precedence = (_NOT, _NOT) if operator == "!" else (_MINUS, _MINUS)
            text = operator + _format(operand, operand_precedence)
        case Binary(operator, left, right):
            precedence = _PRECEDENCE[operator]
            # Comparisons do not chain; all other operators associate to the left.
            text = (
                f"{_format(left, precedence + (precedence == _COMPARISON))} {operator} {_format(right, precedence + 1)}"
            )
    return text if precedence >= min_precedence else f"({text})"


class _Token(NamedTuple):
    kind: str
    text: str
    span: Span


class _Parser:
    def __init__(self, text: str) -> None:
        self.text = text
        if len(text) > MAX_LENGTH:
            hint = "shorten the expression"
            raise BadExpression(f"expression has {len(text)} characters, the limit is {MAX_LENGTH}", hint)
        self.tokens = list(self._tokenize())
        self.index = 0
        self.depth = 0
        self.terms = 0

    def parse(self) -> Node:
        node = self._parse_expression(0)
        token = self._peek()
        if token.kind != "end":
            previous = self.tokens[self.index - 1]
            hint = (
                f"write {_OPERATOR_WORDS[token.text]}"
                if token.text in _OPERATOR_WORDS
                else "join comparisons with && or ||"
            )
            if previous.kind == "number" and token.text in {**SECONDS, **BYTES}:
                hint = f"write {previous.text}{token.text}, without a space"
            raise self._error(token, f"expected && or || or the end, found {token.text!r}", hint)
        return node

    def _parse_expression(self, min_precedence: int) -> Node:
        left = self._parse_prefix(min_precedence)
        while (precedence := self._peek_precedence()) >= max(min_precedence, 1):
            token = self._advance()
            if precedence == _COMPARISON:
                right = self._parse_items() if token.text == "in" and self._peek().text in ("[", "(") else None
                left = Binary(token.text, left, right or self._parse_expression(precedence + 1), token.span)
                if self._peek_precedence() == _COMPARISON:
                    hint = "join separate comparisons: a < b && b < c"
                    raise self._error(self._peek(), "comparisons cannot be chained", hint)
            else:
                left = Binary(token.text, left, self._parse_expression(precedence + 1), token.span)
        return left

    def _peek_precedence(self) -> int:
        token = self._peek()
        if token.text == "=" and token.kind == "sign":
            raise self._error(token, "= is not a comparison operator", 'write ==, as in kind == "request"')
        return _PRECEDENCE.get(token.text, 0) if token.kind in ("sign", "name") else 0

    def _parse_prefix(self, min_precedence: int) -> Node:
        token = self._advance()
        if token.text not in ("!", "-", "(") or token.kind != "sign":
            return self._parse_atom(token)
        self._enter_nesting(token)
        node: Node
        if token.text == "(":
            node = self._parse_expression(0)
            self._expect_closing(")", "parenthesis")
        elif token.text == "!":
            if min_precedence > _NOT:
                raise self._error(token, "unexpected !", "put ! and its operand in parentheses")
            node = Unary("!", self._parse_expression(_NOT), token.span)
        else:
            operand = self._parse_expression(_MINUS)
            if isinstance(operand, Literal) and _is_number(operand):
                width = operand.span.start + operand.span.width - token.span.start
                # `_is_number` has checked the type.
                node = Literal(-operand.value, operand.unit, Span(token.span.start, width))  # type: ignore[operator]
            else:
                node = Unary("-", operand, token.span)
        self.depth -= 1
        return node

    def _enter_nesting(self, token: _Token) -> None:
        self.depth += 1
        if self.depth > MAX_DEPTH:
            raise self._error(token, f"nested deeper than {MAX_DEPTH} levels", "simplify the expression")

    def _expect_closing(self, sign: str, what: str) -> _Token:
        closing = self._advance()
        if closing.text != sign:
            raise self._error(closing, f"unclosed {what}", f"write {sign}")
        return closing

    def _count_term(self, token: _Token) -> None:
        self.terms += 1
        if self.terms > MAX_TERMS:
            raise self._error(
                token, f"more than {MAX_TERMS} names and values", "use `in` with a list, which may be longer"
            )

    def _parse_atom(self, token: _Token) -> Node:
        self._count_term(token)
        if token.kind == "name" and token.text not in ("true", "false"):
            return self._parse_call(token) if self._peek().text == "(" else self._parse_path(token)
        if token.text == "[":
            raise self._error(token, "a list is allowed only after `in`", 'as in Type in ["ext4", "xfs"]')
        return self._parse_literal(token, "a field name or a value")

    def _parse_call(self, token: _Token) -> Call:
        self._enter_nesting(self._advance())
        argument = None if self._peek().text == ")" else self._parse_expression(0)
        closing = self._expect_closing(")", "parenthesis")
        self.depth -= 1
        return Call(token.text, argument, _span_between(token, closing))

    def _parse_path(self, token: _Token) -> Name | Member:
        """Parse a name with its members. `@prev` may follow any part and applies to the whole attribute."""
        name = Name(token.text, False, token.span)
        keys: list[tuple[str | int, Span]] = []
        while self._peek().text in (".", "[") or (self._peek().text == "@" and not name.previous):
            sign = self._advance()
            if sign.text != "@":
                keys.append(self._parse_key(sign))
                continue
            word = self._advance()
            if word.text != "prev":
                raise self._error(word, "expected `prev` after `@`", f"write {token.text}@prev")
            name = Name(token.text, True, _span_between(token, word))
        node: Name | Member = name
        for key, span in keys:
            node = Member(node, key, span)
        return node

    def _parse_key(self, sign: _Token) -> tuple[str | int, Span]:
        token = self._advance()
        self._count_term(token)
        if sign.text == ".":
            if token.kind != "name":
                raise self._error(token, "expected a name after .", 'as in Issuer.Name or Labels["a-b"]')
            return token.text, token.span
        key = self._parse_literal(token, "a quoted key or an index")
        if isinstance(key.value, bool | float) or key.unit:
            raise self._error(token, "expected a quoted key or an index", 'as in Labels["a-b"] or Names[0]')
        self._expect_closing("]", "bracket")
        return key.value, token.span

    def _parse_literal(self, token: _Token, expected: str) -> Literal:
        if token.kind == "text":
            return Literal(re.sub(r"(?s)\\(.)", r"\1", token.text[1:-1]), "", token.span)
        if token.kind == "number":
            return self._parse_number(token)
        if token.text in ("true", "false"):
            return Literal(token.text == "true", "", token.span)
        actual = repr(token.text) if token.text else "the end"
        raise self._error(token, f"expected {expected}, found {actual}", SYNTAX_HINT)

    def _parse_number(self, token: _Token) -> Literal:
        match = _NUMBER.fullmatch(token.text)
        assert match is not None
        digits, unit = match.groups()
        value = int(digits) if digits.isdecimal() else float(digits)
        if len(digits) > _MAX_DIGITS or value == float("inf"):
            raise self._error(token, "this number is too large", f"at most {_MAX_DIGITS} digits")
        if not any(map(str.isdigit, unit)):
            return Literal(value, unit, token.span)
        if (seconds := parse_seconds(token.text)) is None:
            raise self._error(token, f"{token.text!r} is not a duration", "write the larger units first: 1h30m")
        return Literal(seconds, "s", token.span)

    def _parse_items(self) -> Items:
        opening = self._advance()
        closing = {"[": "]", "(": ")"}[opening.text]
        items: list[Literal] = []
        token = self._advance()
        while True:
            negative = token.text == "-" and token.kind == "sign"
            item = self._parse_literal(self._advance() if negative else token, "a list item")
            if negative and not _is_number(item):
                raise self._error(token, "expected a number after -", "remove it")
            # `_is_number` has checked the type.
            items.append(Literal(-item.value, item.unit, item.span) if negative else item)  # type: ignore[operator]
            token = self._advance()
            if token.text == closing and token.kind == "sign":
                return Items(tuple(items), Span(opening.span.start, token.span.start + 1 - opening.span.start))
            if token.text != "," or token.kind != "sign":
                raise self._error(token, "unclosed list", f"write , or {closing}")
            token = self._advance()

    # --- tokens -------------------------------------------------------------------------------------------------

    def _tokenize(self) -> Iterator[_Token]:
        offset = 0
        while True:
            offset += len(self.text[offset:]) - len(self.text[offset:].lstrip())
            if offset == len(self.text):
                break
            match = _TOKEN.match(self.text, offset)
            if match is None:
                char = self.text[offset]
                message = "unterminated string" if char in "\"'" else f"unexpected character {char!r}"
                raise expression_error(self.text, Span(offset), message, SYNTAX_HINT)
            yield _Token(str(match.lastgroup), match[0], Span(offset, match.end() - offset))
            offset = match.end()
        yield _Token("end", "", Span(offset))

    def _peek(self) -> _Token:
        return self.tokens[self.index]

    def _advance(self) -> _Token:
        token = self.tokens[self.index]
        self.index = min(self.index + 1, len(self.tokens) - 1)
        return token

    def _error(self, token: _Token, message: str, hint: str) -> BadExpression:
        return expression_error(self.text, token.span, message, hint)


def _span_between(first: _Token, last: _Token) -> Span:
    return Span(first.span.start, last.span.start + last.span.width - first.span.start)


def _is_number(literal: Literal) -> bool:
    return isinstance(literal.value, (int, float)) and not isinstance(literal.value, bool)
