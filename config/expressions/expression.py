"""Parser and printer for the expression language of filters, selections and conditions.

Example: `PercentUsed > 90 && MountPoint like "/var%"`. `=~` matches a shell pattern and `like` an SQL pattern. `!`
binds less tightly than comparisons, so `!a == b` means `!(a == b)`. `like` and `in` are keywords only in operator
position, a function name only before `(`, and `null` is a name, so no keyword hides an attribute. Type checking is in
`predicate.py`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from ...errors import BadExpression
from ..fields.unit_conversion import BYTES, SECONDS

LONGEST = 4096
"""Maximum expression length in characters."""

DEEPEST = 30
"""Maximum nesting depth."""

MOST = 100
"""Maximum number of names and values outside lists, which bounds the cost of evaluation."""

EXAMPLE = 'quote strings but not numbers: a == "text" && b > 1000'
_LONGEST_NUMBER = 40

_TOKEN = re.compile(
    r"""
        (?P<text>"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')
      | (?P<number>\d+(?:\.\d+)?(?:[eE][+-]?\d+)?(?:%|[A-Za-z]+)?)(?![A-Za-z0-9_.])
      | (?P<name>[A-Za-z_][A-Za-z0-9_]*)
      | (?P<sign>&&|\|\||==|!=|=~|<=|>=|[<>()!=@+\-*/,.\[\]])
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_NUMBER = re.compile(r"(\d+(?:\.\d+)?(?:[eE][+-]?\d+)?)(.*)", re.ASCII)

COMPARISONS = ("==", "!=", "<", "<=", ">", ">=", "=~", "like", "in")
_LEVELS = {"||": 1, "&&": 2, **dict.fromkeys(COMPARISONS, 4), "+": 5, "-": 5, "*": 6, "/": 6}
_NOT, _COMPARISON, _MINUS, _ATOM = 3, 4, 7, 8
_WORDS = {"and": "&&", "or": "||", "AND": "&&", "OR": "||"}


class Place(NamedTuple):
    """A character offset and length in the expression."""

    at: int = 0
    width: int = 1


@dataclass(frozen=True)
class Literal:
    """A string, boolean, or number with an optional unit."""

    value: str | int | float | bool
    unit: str = ""
    place: Place = field(default=Place(), compare=False)


@dataclass(frozen=True)
class Name:
    """A field reference. `previous` is set for `X@prev`."""

    name: str
    previous: bool = False
    place: Place = field(default=Place(), compare=False)


@dataclass(frozen=True)
class Member:
    """A part of a record, map or list: `Issuer.Name`, `Labels["a-b"]`, `Names[0]`. `place` is that of the key."""

    of: Name | Member
    key: str | int
    place: Place = field(default=Place(), compare=False)


@dataclass(frozen=True)
class Call:
    """A function call with at most one argument."""

    function: str
    argument: Node | None = None
    place: Place = field(default=Place(), compare=False)


@dataclass(frozen=True)
class Items:
    """The list operand of `in`."""

    items: tuple[Literal, ...]
    place: Place = field(default=Place(), compare=False)


@dataclass(frozen=True)
class Unary:
    """A `!` or `-` operation. Negative numbers are parsed as literals."""

    operator: str
    operand: Node
    place: Place = field(default=Place(), compare=False)


@dataclass(frozen=True)
class Binary:
    """A binary operation. `place` is the position of the operator."""

    operator: str
    left: Node
    right: Node
    place: Place = field(default=Place(), compare=False)


Node = Literal | Name | Member | Call | Items | Unary | Binary


def parse(text: str) -> Node:
    """Parse an expression. Raises BadExpression."""
    return _Parser(text).parse()


def show(node: Node) -> str:
    """Format a tree with minimal parentheses. The inverse of `parse`."""
    return _shown(node, 0)


def quote(text: str) -> str:
    """Quote a string for use in an expression."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def mistake(text: str, place: Place, message: str, hint: str) -> BadExpression:
    """Build an error that underlines `place`. Its details carry the bare message and the position."""
    line = "".join(char if char.isprintable() else " " for char in text)
    shown = f"{message}\n  {line}\n  {' ' * place.at}{'^' * max(place.width, 1)}"
    return BadExpression(shown, hint, said=message, at=place.at, width=place.width)


def _shown(node: Node, least: int) -> str:
    match node:
        case Literal(bool(value)):
            return "true" if value else "false"
        case Literal(str(value)):
            return quote(value)
        case Literal(value, unit):
            return f"{value!r}{unit}"
        case Name(name, previous):
            return f"{name}@prev" if previous else name
        case Member(of, key):
            if isinstance(key, str) and key.isascii() and key.isidentifier():
                return f"{show(of)}.{key}"
            return f"{show(of)}[{quote(key) if isinstance(key, str) else key}]"
        case Call(function, argument):
            return f"{function}({'' if argument is None else show(argument)})"
        case Items(items):
            return f"[{', '.join(_shown(item, 0) for item in items)}]"
        case Unary(operator, operand):
            own, inner = (_NOT, _NOT) if operator == "!" else (_MINUS, _MINUS)
            text = operator + _shown(operand, inner)
        case Binary(operator, left, right):
            own = _LEVELS[operator]
            # comparisons do not chain, everything else groups to the left
            text = f"{_shown(left, own + (own == _COMPARISON))} {operator} {_shown(right, own + 1)}"
    return text if own >= least else f"({text})"


class _Token(NamedTuple):
    kind: str
    text: str
    place: Place


class _Parser:
    def __init__(self, text: str) -> None:
        self.text = text
        if len(text) > LONGEST:
            hint = "shorten the expression"
            raise BadExpression(f"expression has {len(text)} characters, the limit is {LONGEST}", hint)
        self.tokens = list(self._tokens())
        self.index = 0
        self.depth = 0
        self.count = 0

    def parse(self) -> Node:
        node = self._expression(0)
        token = self._next()
        if token.kind != "end":
            before = self.tokens[self.index - 1]
            hint = f"write {_WORDS[token.text]}" if token.text in _WORDS else "join comparisons with && or ||"
            if before.kind == "number" and token.text in {**SECONDS, **BYTES}:
                hint = f"write {before.text}{token.text}, without a space"
            raise self._mistake(token, f"expected && or || or the end, found {token.text!r}", hint)
        return node

    def _expression(self, least: int) -> Node:
        left = self._prefix(least)
        while (level := self._level()) >= max(least, 1):
            token = self._take()
            if level == _COMPARISON:
                right = self._items() if token.text == "in" and self._next().text in ("[", "(") else None
                left = Binary(token.text, left, right or self._expression(level + 1), token.place)
                if self._level() == _COMPARISON:
                    hint = "join separate comparisons: a < b && b < c"
                    raise self._mistake(self._next(), "comparisons cannot be chained", hint)
            else:
                left = Binary(token.text, left, self._expression(level + 1), token.place)
        return left

    def _level(self) -> int:
        token = self._next()
        if token.text == "=" and token.kind == "sign":
            raise self._mistake(token, "= is not a comparison operator", 'write ==, as in kind == "request"')
        return _LEVELS.get(token.text, 0) if token.kind in ("sign", "name") else 0

    def _prefix(self, least: int) -> Node:
        token = self._take()
        if token.text not in ("!", "-", "(") or token.kind != "sign":
            return self._atom(token)
        self._descend(token)
        node: Node
        if token.text == "(":
            node = self._expression(0)
            self._close(")", "parenthesis")
        elif token.text == "!":
            if least > _NOT:
                raise self._mistake(token, "unexpected !", "put ! and its operand in parentheses")
            node = Unary("!", self._expression(_NOT), token.place)
        else:
            operand = self._expression(_MINUS)
            if isinstance(operand, Literal) and _is_number(operand):
                width = operand.place.at + operand.place.width - token.place.at
                # it is a number
                node = Literal(-operand.value, operand.unit, Place(token.place.at, width))  # type: ignore[operator]
            else:
                node = Unary("-", operand, token.place)
        self.depth -= 1
        return node

    def _descend(self, token: _Token) -> None:
        self.depth += 1
        if self.depth > DEEPEST:
            raise self._mistake(token, f"nested deeper than {DEEPEST} levels", "simplify the expression")

    def _close(self, sign: str, what: str) -> _Token:
        closing = self._take()
        if closing.text != sign:
            raise self._mistake(closing, f"unclosed {what}", f"write {sign}")
        return closing

    def _count(self, token: _Token) -> None:
        self.count += 1
        if self.count > MOST:
            raise self._mistake(
                token, f"more than {MOST} names and values", "use `in` with a list, which may be longer"
            )

    def _atom(self, token: _Token) -> Node:
        self._count(token)
        if token.kind == "name" and token.text not in ("true", "false"):
            return self._call(token) if self._next().text == "(" else self._path(token)
        if token.text == "[":
            raise self._mistake(token, "a list is allowed only after `in`", 'as in Type in ["ext4", "xfs"]')
        return self._literal(token, "a field name or a value")

    def _call(self, token: _Token) -> Call:
        self._descend(self._take())
        argument = None if self._next().text == ")" else self._expression(0)
        closing = self._close(")", "parenthesis")
        self.depth -= 1
        return Call(token.text, argument, _span(token, closing))

    def _path(self, token: _Token) -> Name | Member:
        """Parse a name with its members. `@prev` may follow any part and applies to the whole attribute."""
        name = Name(token.text, False, token.place)
        keys: list[tuple[str | int, Place]] = []
        while self._next().text in (".", "[") or (self._next().text == "@" and not name.previous):
            sign = self._take()
            if sign.text != "@":
                keys.append(self._key(sign))
                continue
            word = self._take()
            if word.text != "prev":
                raise self._mistake(word, "expected `prev` after `@`", f"write {token.text}@prev")
            name = Name(token.text, True, _span(token, word))
        node: Name | Member = name
        for key, place in keys:
            node = Member(node, key, place)
        return node

    def _key(self, sign: _Token) -> tuple[str | int, Place]:
        token = self._take()
        self._count(token)
        if sign.text == ".":
            if token.kind != "name":
                raise self._mistake(token, "expected a name after .", 'as in Issuer.Name or Labels["a-b"]')
            return token.text, token.place
        key = self._literal(token, "a quoted key or an index")
        if isinstance(key.value, bool | float) or key.unit:
            raise self._mistake(token, "expected a quoted key or an index", 'as in Labels["a-b"] or Names[0]')
        self._close("]", "bracket")
        return key.value, token.place

    def _literal(self, token: _Token, wanted: str) -> Literal:
        if token.kind == "text":
            return Literal(re.sub(r"(?s)\\(.)", r"\1", token.text[1:-1]), "", token.place)
        if token.kind == "number":
            return self._number(token)
        if token.text in ("true", "false"):
            return Literal(token.text == "true", "", token.place)
        found = repr(token.text) if token.text else "the end"
        raise self._mistake(token, f"expected {wanted}, found {found}", EXAMPLE)

    def _number(self, token: _Token) -> Literal:
        match = _NUMBER.fullmatch(token.text)
        assert match is not None
        digits, unit = match.groups()
        value = int(digits) if digits.isdecimal() else float(digits)
        if len(digits) > _LONGEST_NUMBER or value == float("inf"):
            raise self._mistake(token, "this number is too large", f"at most {_LONGEST_NUMBER} digits")
        return Literal(value, unit, token.place)

    def _items(self) -> Items:
        opening = self._take()
        closing = {"[": "]", "(": ")"}[opening.text]
        items: list[Literal] = []
        token = self._take()
        while True:
            sign = token.text == "-" and token.kind == "sign"
            item = self._literal(self._take() if sign else token, "a list item")
            if sign and not _is_number(item):
                raise self._mistake(token, "expected a number after -", "remove it")
            # it is a number
            items.append(Literal(-item.value, item.unit, item.place) if sign else item)  # type: ignore[operator]
            token = self._take()
            if token.text == closing and token.kind == "sign":
                return Items(tuple(items), Place(opening.place.at, token.place.at + 1 - opening.place.at))
            if token.text != "," or token.kind != "sign":
                raise self._mistake(token, "unclosed list", f"write , or {closing}")
            token = self._take()

    # --- tokens -------------------------------------------------------------------------------------------------

    def _tokens(self) -> Iterator[_Token]:
        at = 0
        while True:
            at += len(self.text[at:]) - len(self.text[at:].lstrip())
            if at == len(self.text):
                break
            found = _TOKEN.match(self.text, at)
            if found is None:
                char = self.text[at]
                what = "unterminated string" if char in "\"'" else f"unexpected character {char!r}"
                raise mistake(self.text, Place(at), what, EXAMPLE)
            yield _Token(str(found.lastgroup), found[0], Place(at, found.end() - at))
            at = found.end()
        yield _Token("end", "", Place(at))

    def _next(self) -> _Token:
        return self.tokens[self.index]

    def _take(self) -> _Token:
        token = self.tokens[self.index]
        self.index = min(self.index + 1, len(self.tokens) - 1)
        return token

    def _mistake(self, token: _Token, message: str, hint: str) -> BadExpression:
        return mistake(self.text, token.place, message, hint)


def _span(first: _Token, last: _Token) -> Place:
    return Place(first.place.at, last.place.at + last.place.width - first.place.at)


def _is_number(found: Literal) -> bool:
    return isinstance(found.value, (int, float)) and not isinstance(found.value, bool)
