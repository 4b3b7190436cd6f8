"""Type checking and compilation of expressions.

Evaluation uses three-valued logic: a missing or null value yields None unless the other operand of && or || decides the
result. A number without a unit takes the unit of the other operand. Patterns match the whole string. Regular
expressions are not supported because their running time is unbounded.
"""

from __future__ import annotations

import fnmatch
import operator
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Literal

from ...errors import BadExpression
from ..fields.unit_conversion import accepted_units, conversion_factor
from ..suggestions import closest_match
from . import evaluators as ev
from . import expression as tree
from .evaluators import Evaluate, Values
from .expression import Call, Items, Member, Name, Node, Unary

Kind = Literal["text", "number", "truth", "time", "map", "record", "any"]
"""A value of kind `any` takes the type that its use requires, and is unknown if it has another."""

NOW, UNREADABLE = "now()", "unreadable()"
"""The keys under which evaluation finds the results of these functions. No field can have such a name."""

LONGEST_PATTERN = 256
"""Maximum pattern length in characters."""

_KINDS: dict[Kind, str] = {
    "text": "a string",
    "number": "a number",
    "truth": "true or false",
    "time": "a timestamp",
    "map": "a map",
    "record": "a record",
    "any": "any value",
}
_TYPES: dict[Kind, tuple[type, ...]] = {
    "text": (str,),
    "number": (int, float),
    "truth": (bool,),
    "time": (datetime,),
    "map": (dict,),
    "record": (dict,),
}
_COMPARE: dict[str, Callable[[Any, Any], Any]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_ARITHMETIC: dict[str, Callable[[Any, Any], Any]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
}
_FITTING: dict[Kind, tuple[str, ...]] = {
    "text": ("==", "!=", "=~", "like", "in"),
    "number": ("==", "!=", "<", "<=", ">", ">=", "in"),
    "truth": ("==", "!="),
    "time": ("==", "!=", "<", "<=", ">", ">="),
    "map": (),
    "record": (),
    "any": tuple(_COMPARE),
}
_EXAMPLES: dict[Kind, str] = {
    "text": '== "x"',
    "number": "> 1000",
    "truth": "",
    "time": '> "2026-01-31T12:00:00Z"',
    "map": "!= null",
    "record": "!= null",
    "any": "!= null",
}


@dataclass(frozen=True)
class FieldType:
    """The type of a field. `choices` lists the values of an enumeration."""

    kind: Kind
    unit: str = ""
    many: bool = False
    choices: tuple[str, ...] = ()
    hidden: str = ""
    """Why the field cannot be queried. Empty if it can."""
    members: Mapping[str, FieldType] = field(default_factory=dict)
    """The fields of a record."""
    entries: FieldType | None = None
    """The type of a map's values."""
    former_names: tuple[str, ...] = ()


def _system_time() -> datetime:
    return datetime.now(UTC)


@dataclass(frozen=True)
class Predicate:
    """A compiled expression. `names` lists the fields it reads, including any `X@prev`.

    `features` names the constructs it uses that the first release lacks: `now()`, `unreadable()`, `null` and so on.
    """

    text: str
    names: frozenset[str]
    judge: Evaluate
    features: frozenset[str] = frozenset()
    clock: Callable[[], datetime] = _system_time

    def __call__(self, values: Values, unreadable: bool | None = False, now: datetime | None = None) -> bool | None:
        """Evaluate the expression. None means unknown. `unreadable` and `now` are the results of those functions."""
        if NOW in self.features:
            values = {**values, NOW: now or self.clock()}
        if UNREADABLE in self.features:
            values = {**values, UNREADABLE: unreadable}
        found: bool | None = self.judge(values)
        return found


def compile_predicate(
    text: str,
    fields: Mapping[str, FieldType],
    what: str = "field",
    previous: bool = False,
    clock: Callable[[], datetime] = _system_time,
) -> Predicate:
    """Compile an expression. Raises BadExpression.

    `what` is the noun for a field in error messages; only resources, whose fields are attributes, have `unreadable()`.
    `previous` allows `X@prev`.
    """
    compiler = _Compiler(text, fields, what, previous)
    node = tree.parse(text)
    found = _narrowed(compiler.compiled(node), "truth")
    if found.kind != "truth" or found.many:
        raise compiler.mistake(node, f"{found.said} is not a boolean", f"compare it: {_example(found, text)}")
    return Predicate(text, frozenset(compiler.names), found.evaluate, frozenset(compiler.features), clock)


@dataclass
class _Typed:
    """A typed subexpression. If `unit` is None, it takes the unit of the other operand."""

    kind: Kind
    evaluate: Evaluate
    said: str
    unit: str | None = None
    many: bool = False
    choices: tuple[str, ...] = ()
    constant: Any = None
    declared: FieldType | None = None


class _Compiler:
    def __init__(self, text: str, fields: Mapping[str, FieldType], what: str, previous: bool) -> None:
        self.text = text
        self.fields = fields
        self.what = what
        self.previous = previous
        self.names: set[str] = set()
        self.features: set[str] = set()

    def compiled(self, node: Node) -> _Typed:
        match node:
            case tree.Literal():
                return _literal(node)
            case Name():
                return self._name(node)
            case Member():
                return self._member(node)
            case Call():
                return self._call(node)
            case Unary("!", operand):
                return _Typed("truth", ev.negation(self._truth(operand)), "the result of !")
            case Unary(_, operand):
                return self._minus(self._number(operand, self.compiled(operand)))
            case tree.Binary("&&" | "||", left, right):
                joint = ev.both if node.operator == "&&" else ev.either
                return _Typed("truth", joint(self._truth(left), self._truth(right)), f"the result of {node.operator}")
            case tree.Binary(sign) if sign in _ARITHMETIC:
                return self._arithmetic(node)
            case tree.Binary():
                return self._comparison(node)
            case Items():
                raise AssertionError("the parser accepts a list only after `in`")

    def mistake(self, node: Node, message: str, hint: str) -> BadExpression:
        return tree.mistake(self.text, node.place, message, hint)

    # --- parts --------------------------------------------------------------------------------------------------

    def _name(self, node: Name) -> _Typed:
        known = sorted(self.fields)
        found = self.fields.get(node.name)
        if self._is_null(node):
            raise self.mistake(node, "null can only be compared with == or !=", "as in X == null")
        if found is None:
            for name in known:
                if node.name in self.fields[name].former_names:
                    raise self.mistake(node, f"the {self.what} {node.name!r} was renamed to {name}", f"write {name}")
            near = closest_match(node.name, known)
            guess = f"did you mean {near}? " if near else ""
            there = f"{self.what}s: {', '.join(known)}" if known else f"there are no {self.what}s"
            hint = f"{guess}{there}" if near or not _is_word(node.name) else f'{there}; quote strings: "{node.name}"'
            raise self.mistake(node, f"there is no {self.what} {node.name!r}", hint)
        if found.hidden:
            raise self.mistake(node, f"{node.name} cannot be queried: {found.hidden}", "remove it")
        if node.previous and not self.previous:
            hint = "X@prev is available only in conditions"
            raise self.mistake(node, f"the previous value of {node.name} is not available here", hint)
        name = tree.show(node)
        self.names.add(name)
        return _declared(found, ev.value_of(name), name)

    def _is_null(self, node: Node) -> bool:
        """Whether this is the keyword. A field named `null` takes precedence."""
        return node == Name("null") and "null" not in self.fields

    def _member(self, node: Member) -> _Typed:
        whole, key = self.compiled(node.of), node.key
        assert whole.declared is not None
        self.features.add("members")
        if whole.kind == "any":
            found = whole.declared
        elif isinstance(key, int):
            if not whole.many:
                raise self.mistake(node, f"{whole.said} is not a list", "only lists have an index")
            found = replace(whole.declared, many=False)
        else:
            found = self._member_type(node, whole.said, whole.declared, key)
            if whole.many and found.many:
                raise self.mistake(node, "this would be a list of lists", f"pick one item: {whole.said}[0]")
            found = replace(found, many=whole.many or found.many)
        return _declared(found, ev.applied(ev.member, whole.evaluate, ev.always(key)), tree.show(node))

    def _member_type(self, node: Member, said: str, whole: FieldType, key: str) -> FieldType:
        if whole.kind not in ("map", "record"):
            raise self.mistake(node, f"{said} is {_KINDS[whole.kind]}", "only records and maps have members")
        found = whole.entries or whole.members.get(key)
        if found is None:
            near = closest_match(key, whole.members)
            guess = f"did you mean {near}? " if near else ""
            raise self.mistake(node, f"{said} has no field {key!r}", f"{guess}fields: {', '.join(whole.members)}")
        if found.hidden:
            raise self.mistake(node, f"{tree.show(node)} cannot be queried: {found.hidden}", "remove it")
        return found

    def _call(self, node: Call) -> _Typed:
        name = f"{node.function}()"
        known = [NOW, "len()", "any()", "all()", *([UNREADABLE] if self.what == "attribute" else [])]
        if name not in known:
            raise self.mistake(node, f"there is no function {name}", f"functions: {', '.join(known)}")
        self.features.add(name)
        if name in (NOW, UNREADABLE):
            if node.argument is not None:
                raise self.mistake(node.argument, f"{name} takes no argument", f"write {name}")
            return _Typed("time" if name == NOW else "truth", ev.value_of(name), name)
        if name != "len()":
            hint = f"as in {node.function}(Sizes) > 5"
            raise self.mistake(node, f"{name} must be the left side of a comparison", hint)
        found = self.compiled(node.argument) if node.argument is not None else None
        if found is None or not (found.many or found.kind in ("map", "text", "any")):
            raise self.mistake(node, "len() takes a list, a map or a string", "as in len(Names) > 1")
        return _Typed("number", ev.converted(len, found.evaluate), tree.show(node), "")

    def _truth(self, node: Node) -> Evaluate:
        found = _narrowed(self.compiled(node), "truth")
        if found.kind != "truth" or found.many:
            raise self.mistake(node, f"{found.said} is not a boolean", f"compare it: {_example(found, self.text)}")
        return found.evaluate

    def _number(self, node: Node, found: _Typed) -> _Typed:
        found = _narrowed(found, "number", "")
        if found.kind != "number" or found.many:
            raise self.mistake(node, f"{found.said} is not a number", "arithmetic requires numbers")
        return found

    def _minus(self, found: _Typed) -> _Typed:
        return _Typed("number", ev.converted(operator.neg, found.evaluate), found.said, found.unit)

    def _arithmetic(self, node: tree.Binary) -> _Typed:
        left, right = self.compiled(node.left), self.compiled(node.right)
        if node.operator in "+-" and "time" in (left.kind, right.kind) and not (left.many or right.many):
            return self._time_arithmetic(node, left, right)
        left, right = self._number(node.left, left), self._number(node.right, right)
        said = f"the result of {node.operator}"
        function = _ARITHMETIC[node.operator]
        if node.operator in "+-":
            unit = self._level(node, left, right)
        elif node.operator == "/" and left.unit and right.unit and conversion_factor(right.unit, left.unit) is not None:
            self._level(node, left, right)
            unit = ""  # bytes by bytes: a plain number
        else:
            unit = _combined(node.operator, left.unit, right.unit)
        constant = None if left.constant is None or right.constant is None else 0
        return _Typed("number", ev.applied(function, left.evaluate, right.evaluate), said, unit, constant=constant)

    def _time_arithmetic(self, node: tree.Binary, left: _Typed, right: _Typed) -> _Typed:
        """Move a timestamp by a duration, or subtract two timestamps."""
        self.features.add("timestamp arithmetic")
        said = f"the result of {node.operator}"
        for side, at in ((left, node.left), (right, node.right)):
            if side.kind == "text" and side.constant is not None:
                side.kind, side.evaluate = "time", ev.always(self._moment(at, side.constant))
        if node.operator == "-" and left.kind == right.kind:
            between = ev.applied(operator.sub, left.evaluate, right.evaluate)
            return _Typed("number", ev.converted(timedelta.total_seconds, between), said, "s")
        time, span, at = (left, right, node.right) if left.kind == "time" else (right, left, node.left)
        if time is right and node.operator == "-":
            raise self.mistake(node, "a timestamp can be subtracted only from a timestamp", "as in now() - 14d")
        # In an attribute, `m` is metres.
        timed = span.kind == "number" and (span.unit != "m" or span.declared is None)
        times = conversion_factor(span.unit or "", "s") if timed else None
        if times is None:
            raise self.mistake(at, f"{span.said} is not a duration", "give it a unit, as in now() + 14d")
        delta = ev.converted(lambda seconds: timedelta(seconds=seconds), ev.scaled(span.evaluate, times))
        return _Typed("time", ev.applied(_ARITHMETIC[node.operator], time.evaluate, delta), said)

    def _level(self, node: tree.Binary, left: _Typed, right: _Typed) -> str | None:
        """Bring both numbers to one unit, which is returned."""
        if left.unit is None or right.unit is None or left.unit == right.unit:
            return right.unit if left.unit is None else left.unit
        if right.constant is None and left.constant is not None:
            left.evaluate = ev.scaled(left.evaluate, self._factor(node.left, left, right))
            return right.unit
        right.evaluate = ev.scaled(right.evaluate, self._factor(node.right, right, left))
        return left.unit

    def _factor(self, node: Node, found: _Typed, other: _Typed) -> float:
        times = conversion_factor(found.unit or "", other.unit or "")
        if times is not None:
            return times
        has = f"is in {other.unit}" if other.unit else "has no unit"
        units = ", ".join(accepted_units(other.unit or ""))
        hint = "write a plain number" + (f", or one with {units}" if units else "")
        raise self.mistake(node, f"{found.said} is in {found.unit}, {other.said} {has}", hint)

    # --- comparisons --------------------------------------------------------------------------------------------

    def _comparison(self, node: tree.Binary) -> _Typed:
        said = f"the result of {node.operator}"
        if node.operator in ("==", "!=") and self._is_null(node.left):
            node = replace(node, left=node.right, right=node.left)
        if isinstance(node.left, Call) and node.left.function in ("any", "all"):
            function, argument = node.left.function, node.left.argument
            items = self.compiled(argument) if argument is not None else None
            if items is None or not (items.many or items.kind == "any"):
                raise self.mistake(node.left, f"{function}() takes a list", f"as in {function}(Sizes) > 5")
        else:
            function, items = "any", self.compiled(node.left)
            if not (items.many and node.operator in ("=~", "like")):
                return _Typed("truth", self._test(node, items), said)
        self.features.add("list matching")
        item = replace(items, evaluate=ev.value_of(ev.ITEM), said=f"an item of {items.said}", many=False)
        return _Typed("truth", ev.quantified(function == "all", items.evaluate, self._test(node, item)), said)

    def _test(self, node: tree.Binary, left: _Typed) -> Evaluate:
        """Compile a comparison whose left side is compiled."""
        if node.operator == "in":
            return self._membership(node, left)
        if node.operator in ("==", "!=") and self._is_null(node.right):
            self.features.add("null")
            operand, wanted = left.evaluate, node.operator == "=="
            return lambda values: (operand(values) is None) == wanted
        right = self.compiled(node.right)
        if left.constant is not None and right.constant is None and node.operator in _COMPARE:
            return self._compared(node, right, left, node.right, node.left, turned=True)
        return self._compared(node, left, right, node.left, node.right)

    def _compared(
        self, node: tree.Binary, one: _Typed, other: _Typed, place: Node, at: Node, turned: bool = False
    ) -> Evaluate:
        """Return the comparison of `one` with `other`; `turned`: they stand the other way round in the text."""
        sign = node.operator
        one = _narrowed(one, "text" if sign in ("=~", "like") else other.kind, None if other.constant is None else "")
        other = _narrowed(other, one.kind)
        if one.many:
            raise self._is_list(place, one)
        if sign not in _FITTING[one.kind]:
            allowed = " ".join(_FITTING[one.kind]) or f"its members, as in {one.said}.NAME"
            raise self.mistake(
                node, f"{sign} cannot be applied to {one.said}, which is {_KINDS[one.kind]}", f"allowed: {allowed}"
            )
        if one.kind == "time" and other.kind == "text" and other.constant is not None:
            other.evaluate = ev.always(self._moment(at, other.constant))
        elif one.kind != other.kind or other.many:
            raise self._unlike(node, one, other, at)
        if one.kind == "number":
            self._level(node, *((other, one) if turned else (one, other)))
        if sign in ("=~", "like"):
            return ev.matched(one.evaluate, self._pattern(at, sign, other.constant))
        if one.choices and other.constant is not None:
            self._choice(at, one, other.constant)
        pair = (other.evaluate, one.evaluate) if turned else (one.evaluate, other.evaluate)
        return ev.applied(_COMPARE[sign], *pair)

    def _is_list(self, node: Node, found: _Typed) -> BadExpression:
        name = found.said
        return self.mistake(node, f"{name} is a list", f'test its items: "x" in {name}, any({name}) or all({name})')

    def _unlike(self, node: tree.Binary, one: _Typed, other: _Typed, at: Node) -> BadExpression:
        hint = f"as in {one.said} {_EXAMPLES[one.kind]}" if _EXAMPLES[one.kind] else f"write {one.said} or !{one.said}"
        if one.kind == "text" and isinstance(at, tree.Literal):
            hint = f'write {one.said} {node.operator} "{tree.show(at)}"'
        found = "a list" if other.many else _KINDS[other.kind]
        return self.mistake(at, f"{one.said} is {_KINDS[one.kind]}, but this is {found}", hint)

    def _membership(self, node: tree.Binary, one: _Typed) -> Evaluate:
        if one.many:
            raise self._is_list(node.left, one)
        if not isinstance(node.right, Items):
            other = self.compiled(node.right)
            if other.kind == "any":
                return ev.applied(ev.contained, one.evaluate, other.evaluate)
            one = _narrowed(one, "text" if other.kind == "map" else other.kind)
            if other.kind == "map" and not other.many:
                self.features.add("members")
                other = _Typed("text", other.evaluate, f"the keys of {other.said}", many=True)
            if other.kind == "time" and one.kind == "text" and one.constant is not None:
                one = _Typed("time", ev.always(self._moment(node.left, one.constant)), one.said)
            if not other.many:
                raise self.mistake(node.right, f"{other.said} is not a list", 'as in Type in ["ext4", "xfs"]')
            if one.kind != other.kind:
                raise self._unlike(node, _Typed(other.kind, other.evaluate, f"an item of {other.said}"), one, node.left)
            if one.kind in ("map", "record"):
                raise self.mistake(node.left, f"{one.said} is {_KINDS[one.kind]}", "compare one of its members")
            if other.choices and one.constant is not None:
                self._choice(node.left, replace(other, said=f"an item of {other.said}"), one.constant)
            if one.kind == "number":
                one.evaluate = ev.scaled(
                    one.evaluate, self._factor(node.left, one, other) if _differ(one, other) else 1
                )
            return ev.applied(lambda value, items: value in items, one.evaluate, other.evaluate)
        one = _narrowed(one, _literal(node.right.items[0]).kind, "")
        values = set()
        for item in node.right.items:
            other = _literal(item)
            alike = tree.Binary("==", node.left, item, item.place)
            evaluate = self._compared(alike, one, other, node.left, item)
            del evaluate  # made to check the item as `==` does
            values.add(other.evaluate({}))
        return ev.applied(lambda value, items: value in items, one.evaluate, ev.always(values))

    def _moment(self, node: Node, text: str) -> datetime:
        found = ev.moment(text)
        if found is None:
            raise self.mistake(node, f"{text!r} is not a timestamp", 'write it like "2026-01-31T12:00:00Z"')
        return found

    def _pattern(self, node: Node, sign: str, pattern: Any) -> re.Pattern[str]:
        if not isinstance(pattern, str):
            raise self.mistake(node, "a pattern must be a quoted string", 'as in =~ "registry.*", or like "/var%"')
        if len(pattern) > LONGEST_PATTERN:
            raise self.mistake(node, f"pattern too long: {len(pattern)} characters", f"at most {LONGEST_PATTERN}")
        return re.compile(fnmatch.translate(pattern if sign == "=~" else _as_shell(pattern)))

    def _choice(self, node: Node, one: _Typed, value: str) -> None:
        if value not in one.choices:
            near = closest_match(value, one.choices)
            guess = f"did you mean {near}? " if near else ""
            raise self.mistake(node, f"{one.said} is never {value!r}", f"{guess}it is one of {', '.join(one.choices)}")


def _declared(found: FieldType, evaluate: Evaluate, said: str) -> _Typed:
    if found.kind == "time":
        evaluate = ev.converted(ev.timestamps, evaluate)
    unit = found.unit if found.kind == "number" else None
    return _Typed(found.kind, evaluate, said, unit, found.many, found.choices, declared=found)


def _narrowed(found: _Typed, kind: Kind, unit: str | None = None) -> _Typed:
    """Give a value of kind `any` the required kind."""
    if found.kind != "any" or kind == "any":
        return found
    evaluate = ev.converted(ev.timestamps, found.evaluate) if kind == "time" else found.evaluate
    return _Typed(kind, ev.of_type(_TYPES[kind], evaluate), found.said, unit)


def _literal(node: tree.Literal) -> _Typed:
    value = node.value
    if isinstance(value, bool):
        return _Typed("truth", ev.always(value), tree.show(node), constant=value)
    if isinstance(value, str):
        return _Typed("text", ev.always(value), tree.show(node), constant=value)
    return _Typed("number", ev.always(value), tree.show(node), node.unit or None, constant=value)


def _example(found: _Typed, text: str) -> str:
    if found.many:
        return f'"x" in {found.said}'
    return f"as in {found.said if found.said in text else 'X'} {_EXAMPLES[found.kind]}"


def _is_word(text: str) -> bool:
    """Whether somebody may have meant a text and left out its quotes."""
    return text.islower()


def _differ(one: _Typed, other: _Typed) -> bool:
    return one.unit is not None and one.unit != other.unit


def _combined(sign: str, left: str | None, right: str | None) -> str | None:
    if not right:
        return left if left is not None else right
    if sign == "*":
        return f"{left}.{right}" if left else right
    return f"{left or '1'}/{right}"


def _as_shell(pattern: str) -> str:
    """Return an SQL pattern (% any text, _ one character, a backslash before one that is meant) as a shell pattern."""
    meaning = {"%": "*", "_": "?"}
    parts = re.findall(r"(?s)\\.|.", pattern)
    return "".join(meaning.get(part) or re.sub(r"[*?\[]", r"[\g<0>]", part[-1]) for part in parts)
