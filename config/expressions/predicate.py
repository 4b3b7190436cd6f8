"""Type checking and compilation of expressions.

Evaluation uses three-valued logic: a missing or null value yields None unless the other operand of && or || decides the
result. A number without a unit takes the unit of the other operand. Patterns match the whole string. Regular
expressions are not supported because their running time is unbounded.
"""

import fnmatch
import operator
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Literal

from covey.config.fields.unit_conversion import accepted_units, conversion_factor, written_factor
from covey.config.hints.suggestions import closest_match
from covey.errors import BadExpression

from . import evaluators as ev
from . import expression as tree
from .evaluators import Evaluate, Values
from .expression import Call, Items, Member, Name, Node, Unary

Kind = Literal["text", "number", "truth", "time", "map", "record", "any"]
"""A value of kind `any` takes the type that its use requires, and is unknown if it has another."""

NOW, UNREADABLE = "now()", "unreadable()"
"""The keys under which evaluation finds the results of these functions. No field can have such a name."""

MAX_PATTERN_LENGTH = 256
"""Maximum pattern length in characters."""

_KIND_NAMES: dict[Kind, str] = {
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
_ALLOWED_OPERATORS: dict[Kind, tuple[str, ...]] = {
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

    `features` has the functions that it calls, such as `now()`, and `null` if it compares something with that.
    `implied_units` has each operand that lends its unit to a plain number, with that unit.
    """

    text: str
    names: frozenset[str]
    evaluate: Evaluate
    features: frozenset[str] = frozenset()
    clock: Callable[[], datetime] = _system_time
    implied_units: frozenset[tuple[str, str]] = frozenset()

    def __call__(self, values: Values, unreadable: bool | None = False, now: datetime | None = None) -> bool | None:
        """Evaluate the expression. None means unknown. `unreadable` and `now` are the results of those functions."""
        if NOW in self.features:
            values = {**values, NOW: now or self.clock()}
        if UNREADABLE in self.features:
            values = {**values, UNREADABLE: unreadable}
        result: bool | None = self.evaluate(values)
        return result


def compile_predicate(
    text: str,
    fields: Mapping[str, FieldType],
    field_noun: str = "field",
    previous: bool = False,
    clock: Callable[[], datetime] = _system_time,
) -> Predicate:
    """Compile an expression. Raises BadExpression.

    `field_noun` is the word for a field in error messages. Only resources, whose fields are attributes, have
    `unreadable()`. `previous` allows `X@prev`.
    """
    compiler = _Compiler(text, fields, field_noun, previous)
    node = tree.parse(text)
    typed = _narrow(compiler.compile(node), "truth")
    if typed.kind != "truth" or typed.many:
        raise compiler.error(node, f"{typed.label} is not a boolean", f"compare it: {_example_comparison(typed, text)}")
    names, features = frozenset(compiler.names), frozenset(compiler.features)
    return Predicate(text, names, typed.evaluate, features, clock, frozenset(compiler.implied_units))


@dataclass
class _Typed:
    """A typed subexpression. If `unit` is None, it takes the unit of the other operand."""

    kind: Kind
    evaluate: Evaluate
    label: str
    unit: str | None = None
    many: bool = False
    choices: tuple[str, ...] = ()
    constant: Any = None
    declared: FieldType | None = None


class _Compiler:
    def __init__(self, text: str, fields: Mapping[str, FieldType], field_noun: str, previous: bool) -> None:
        self.text = text
        self.fields = fields
        self.field_noun = field_noun
        self.previous = previous
        self.names: set[str] = set()
        self.features: set[str] = set()
        self.implied_units: set[tuple[str, str]] = set()

    def compile(self, node: Node) -> _Typed:
        match node:
            case tree.Literal():
                return _from_literal(node)
            case Name():
                return self._compile_name(node)
            case Member():
                return self._compile_member(node)
            case Call():
                return self._compile_call(node)
            case Unary("!", operand):
                return _Typed("truth", ev.logical_not(self._compile_boolean(operand)), "the result of !")
            case Unary(_, operand):
                return self._negate(self._require_number(operand, self.compile(operand)))
            case tree.Binary("&&" | "||", left, right):
                combine = ev.logical_and if node.operator == "&&" else ev.logical_or
                return _Typed(
                    "truth",
                    combine(self._compile_boolean(left), self._compile_boolean(right)),
                    f"the result of {node.operator}",
                )
            case tree.Binary(symbol) if symbol in _ARITHMETIC:
                return self._compile_arithmetic(node)
            case tree.Binary():
                return self._compile_comparison(node)
            case Items():
                raise AssertionError("the parser accepts a list only after `in`")

    def error(self, node: Node, message: str, hint: str) -> BadExpression:
        return tree.expression_error(self.text, node.span, message, hint)

    # --- parts --------------------------------------------------------------------------------------------------

    def _compile_name(self, node: Name) -> _Typed:
        known = sorted(self.fields)
        typed = self.fields.get(node.name)
        if self._is_null(node):
            raise self.error(node, "null can only be compared with == or !=", "as in X == null")
        if typed is None:
            for name in known:
                if node.name in self.fields[name].former_names:
                    raise self.error(
                        node, f"the {self.field_noun} {node.name!r} was renamed to {name}", f"write {name}"
                    )
            similar = closest_match(node.name, known)
            suggestion = f"did you mean {similar}? " if similar else ""
            available = f"{self.field_noun}s: {', '.join(known)}" if known else f"there are no {self.field_noun}s"
            hint = (
                f"{suggestion}{available}"
                if similar or not _may_be_unquoted_string(node.name)
                else f'{available}; quote strings: "{node.name}"'
            )
            raise self.error(node, f"there is no {self.field_noun} {node.name!r}", hint)
        if typed.hidden:
            raise self.error(node, f"{node.name} cannot be queried: {typed.hidden}", "remove it")
        if node.previous and not self.previous:
            hint = "X@prev is available only in conditions"
            raise self.error(node, f"the previous value of {node.name} is not available here", hint)
        name = tree.format_expression(node)
        self.names.add(name)
        return _from_field(typed, ev.lookup(name), name)

    def _is_null(self, node: Node) -> bool:
        """Whether this is the keyword. A field named `null` takes precedence."""
        return node == Name("null") and "null" not in self.fields

    def _compile_member(self, node: Member) -> _Typed:
        container, key = self.compile(node.container), node.key
        assert container.declared is not None
        if container.kind == "any":
            typed = container.declared
        elif isinstance(key, int):
            if not container.many:
                raise self.error(node, f"{container.label} is not a list", "only lists have an index")
            typed = replace(container.declared, many=False)
        else:
            typed = self._member_type(node, container.label, container.declared, key)
            if container.many and typed.many:
                raise self.error(node, "this would be a list of lists", f"pick one item: {container.label}[0]")
            typed = replace(typed, many=container.many or typed.many)
        return _from_field(
            typed, ev.apply_binary(ev.get_member, container.evaluate, ev.constant(key)), tree.format_expression(node)
        )

    def _member_type(self, node: Member, label: str, container: FieldType, key: str) -> FieldType:
        if container.kind not in ("map", "record"):
            raise self.error(node, f"{label} is {_KIND_NAMES[container.kind]}", "only records and maps have members")
        field_type = container.entries or container.members.get(key)
        if field_type is None:
            similar = closest_match(key, container.members)
            suggestion = f"did you mean {similar}? " if similar else ""
            raise self.error(
                node, f"{label} has no field {key!r}", f"{suggestion}fields: {', '.join(container.members)}"
            )
        if field_type.hidden:
            raise self.error(
                node, f"{tree.format_expression(node)} cannot be queried: {field_type.hidden}", "remove it"
            )
        return field_type

    def _compile_call(self, node: Call) -> _Typed:
        name = f"{node.function}()"
        known = [NOW, "len()", "any()", "all()", *([UNREADABLE] if self.field_noun == "attribute" else [])]
        if name not in known:
            raise self.error(node, f"there is no function {name}", f"functions: {', '.join(known)}")
        self.features.add(name)
        if name in (NOW, UNREADABLE):
            if node.argument is not None:
                raise self.error(node.argument, f"{name} takes no argument", f"write {name}")
            return _Typed("time" if name == NOW else "truth", ev.lookup(name), name)
        if name != "len()":
            hint = f"as in {node.function}(Sizes) > 5"
            raise self.error(node, f"{name} must be the left side of a comparison", hint)
        typed = self.compile(node.argument) if node.argument is not None else None
        if typed is None or not (typed.many or typed.kind in ("map", "text", "any")):
            raise self.error(node, "len() takes a list, a map or a string", "as in len(Names) > 1")
        return _Typed("number", ev.apply_unary(len, typed.evaluate), tree.format_expression(node), "")

    def _compile_boolean(self, node: Node) -> Evaluate:
        typed = _narrow(self.compile(node), "truth")
        if typed.kind != "truth" or typed.many:
            raise self.error(
                node, f"{typed.label} is not a boolean", f"compare it: {_example_comparison(typed, self.text)}"
            )
        return typed.evaluate

    def _require_number(self, node: Node, typed: _Typed) -> _Typed:
        typed = _narrow(typed, "number", "")
        if typed.kind != "number" or typed.many:
            raise self.error(node, f"{typed.label} is not a number", "arithmetic requires numbers")
        return typed

    def _negate(self, typed: _Typed) -> _Typed:
        return _Typed("number", ev.apply_unary(operator.neg, typed.evaluate), typed.label, typed.unit)

    def _compile_arithmetic(self, node: tree.Binary) -> _Typed:
        left, right = self.compile(node.left), self.compile(node.right)
        if node.operator in "+-" and "time" in (left.kind, right.kind) and not (left.many or right.many):
            return self._compile_time_arithmetic(node, left, right)
        left, right = self._require_number(node.left, left), self._require_number(node.right, right)
        label = f"the result of {node.operator}"
        function = _ARITHMETIC[node.operator]
        if node.operator in "+-":
            unit = self._unify_units(node, left, right)
        elif node.operator == "/" and left.unit and right.unit and conversion_factor(right.unit, left.unit) is not None:
            self._unify_units(node, left, right)
            unit = ""  # Dividing like units gives a plain number.
        else:
            unit = _combine_units(node.operator, left.unit, right.unit)
        constant = None if left.constant is None or right.constant is None else 0
        return _Typed(
            "number", ev.apply_binary(function, left.evaluate, right.evaluate), label, unit, constant=constant
        )

    def _compile_time_arithmetic(self, node: tree.Binary, left: _Typed, right: _Typed) -> _Typed:
        """Move a timestamp by a duration, or subtract two timestamps."""
        label = f"the result of {node.operator}"
        for side, side_node in ((left, node.left), (right, node.right)):
            if side.kind == "text" and side.constant is not None:
                side.kind, side.evaluate = "time", ev.constant(self._parse_timestamp(side_node, side.constant))
        if node.operator == "-" and left.kind == right.kind:
            difference = ev.apply_binary(operator.sub, left.evaluate, right.evaluate)
            return _Typed("number", ev.apply_unary(timedelta.total_seconds, difference), label, "s")
        time, duration, side_node = (left, right, node.right) if left.kind == "time" else (right, left, node.left)
        if time is right and node.operator == "-":
            raise self.error(node, "a timestamp can be subtracted only from a timestamp", "as in now() - 14d")
        # In an attribute, `m` is metres.
        is_duration = duration.kind == "number" and (duration.unit != "m" or duration.declared is None)
        factor = _factor_to(duration, "s") if is_duration else None
        if factor is None:
            raise self.error(side_node, f"{duration.label} is not a duration", "give it a unit, as in now() + 14d")
        delta = ev.apply_unary(lambda seconds: timedelta(seconds=seconds), ev.scale(duration.evaluate, factor))
        return _Typed("time", ev.apply_binary(_ARITHMETIC[node.operator], time.evaluate, delta), label)

    def _unify_units(self, node: tree.Binary, left: _Typed, right: _Typed) -> str | None:
        """Convert both operands to one unit, and return it. A constant is converted in preference to a field."""
        for plain, other in ((left, right), (right, left)):
            if plain.unit is None and other.unit is not None:
                self.implied_units.add((other.label, other.unit))
        if left.unit is None or right.unit is None or left.unit == right.unit:
            return right.unit if left.unit is None else left.unit
        if right.constant is None and left.constant is not None:
            left.evaluate = ev.scale(left.evaluate, self._conversion_factor(node.left, left, right))
            return right.unit
        right.evaluate = ev.scale(right.evaluate, self._conversion_factor(node.right, right, left))
        return left.unit

    def _conversion_factor(self, node: Node, typed: _Typed, other: _Typed) -> float:
        factor = _factor_to(typed, other.unit or "")
        if factor is not None:
            return factor
        other_unit = f"is in {other.unit}" if other.unit else "has no unit"
        units = ", ".join(accepted_units(other.unit or ""))
        hint = "write a plain number" + (f", or one with {units}" if units else "")
        raise self.error(node, f"{typed.label} is in {typed.unit}, {other.label} {other_unit}", hint)

    # --- comparisons --------------------------------------------------------------------------------------------

    def _compile_comparison(self, node: tree.Binary) -> _Typed:
        label = f"the result of {node.operator}"
        if node.operator in ("==", "!=") and self._is_null(node.left):
            node = replace(node, left=node.right, right=node.left)
        if isinstance(node.left, Call) and node.left.function in ("any", "all"):
            function, argument = node.left.function, node.left.argument
            items = self.compile(argument) if argument is not None else None
            if items is None or not (items.many or items.kind == "any"):
                raise self.error(node.left, f"{function}() takes a list", f"as in {function}(Sizes) > 5")
        else:
            function, items = "any", self.compile(node.left)
            if not (items.many and node.operator in ("=~", "like")):
                return _Typed("truth", self._compile_test(node, items), label)
        item = replace(items, evaluate=ev.lookup(ev.ITEM), label=f"an item of {items.label}", many=False)
        return _Typed("truth", ev.quantify(function == "all", items.evaluate, self._compile_test(node, item)), label)

    def _compile_test(self, node: tree.Binary, left: _Typed) -> Evaluate:
        """Compile a comparison whose left side is compiled."""
        if node.operator == "in":
            return self._compile_membership(node, left)
        if node.operator in ("==", "!=") and self._is_null(node.right):
            self.features.add("null")
            operand, expect_null = left.evaluate, node.operator == "=="
            return lambda values: (operand(values) is None) == expect_null
        right = self.compile(node.right)
        if left.constant is not None and right.constant is None and node.operator in _COMPARE:
            return self._compare(node, right, left, node.right, node.left, swapped=True)
        return self._compare(node, left, right, node.left, node.right)

    def _compare(
        self,
        node: tree.Binary,
        subject: _Typed,
        operand: _Typed,
        subject_node: Node,
        operand_node: Node,
        swapped: bool = False,
    ) -> Evaluate:
        """Compile a comparison of `subject` with `operand`. `swapped` means that `operand` comes first in the text."""
        symbol = node.operator
        subject = _narrow(
            subject, "text" if symbol in ("=~", "like") else operand.kind, None if operand.constant is None else ""
        )
        operand = _narrow(operand, subject.kind)
        if subject.many:
            raise self._list_error(subject_node, subject)
        if symbol not in _ALLOWED_OPERATORS[subject.kind]:
            allowed = " ".join(_ALLOWED_OPERATORS[subject.kind]) or f"its members, as in {subject.label}.NAME"
            raise self.error(
                node,
                f"{symbol} cannot be applied to {subject.label}, which is {_KIND_NAMES[subject.kind]}",
                f"allowed: {allowed}",
            )
        if subject.kind == "time" and operand.kind == "text" and operand.constant is not None:
            operand.evaluate = ev.constant(self._parse_timestamp(operand_node, operand.constant))
        elif subject.kind != operand.kind or operand.many:
            raise self._type_mismatch(node, subject, operand, operand_node)
        if subject.kind == "number":
            self._unify_units(node, *((operand, subject) if swapped else (subject, operand)))
        if symbol in ("=~", "like"):
            return ev.match_pattern(subject.evaluate, self._compile_pattern(operand_node, symbol, operand.constant))
        if subject.choices and operand.constant is not None:
            self._check_choice(operand_node, subject, operand.constant)
        pair = (operand.evaluate, subject.evaluate) if swapped else (subject.evaluate, operand.evaluate)
        return ev.apply_binary(_COMPARE[symbol], *pair)

    def _list_error(self, node: Node, typed: _Typed) -> BadExpression:
        name = typed.label
        return self.error(node, f"{name} is a list", f'test its items: "x" in {name}, any({name}) or all({name})')

    def _type_mismatch(self, node: tree.Binary, subject: _Typed, other: _Typed, operand_node: Node) -> BadExpression:
        hint = (
            f"as in {subject.label} {_EXAMPLES[subject.kind]}"
            if _EXAMPLES[subject.kind]
            else f"write {subject.label} or !{subject.label}"
        )
        if subject.kind == "text" and isinstance(operand_node, tree.Literal):
            hint = f'write {subject.label} {node.operator} "{tree.format_expression(operand_node)}"'
        actual = "a list" if other.many else _KIND_NAMES[other.kind]
        return self.error(operand_node, f"{subject.label} is {_KIND_NAMES[subject.kind]}, but this is {actual}", hint)

    def _compile_membership(self, node: tree.Binary, subject: _Typed) -> Evaluate:
        if subject.many:
            raise self._list_error(node.left, subject)
        if not isinstance(node.right, Items):
            other = self.compile(node.right)
            if other.kind == "any":
                return ev.apply_binary(ev.contains_value, subject.evaluate, other.evaluate)
            subject = _narrow(subject, "text" if other.kind == "map" else other.kind)
            if other.kind == "map" and not other.many:
                other = _Typed("text", other.evaluate, f"the keys of {other.label}", many=True)
            if other.kind == "time" and subject.kind == "text" and subject.constant is not None:
                subject = _Typed("time", ev.constant(self._parse_timestamp(node.left, subject.constant)), subject.label)
            if not other.many:
                raise self.error(node.right, f"{other.label} is not a list", 'as in Type in ["ext4", "xfs"]')
            if subject.kind != other.kind:
                raise self._type_mismatch(
                    node, _Typed(other.kind, other.evaluate, f"an item of {other.label}"), subject, node.left
                )
            if subject.kind in ("map", "record"):
                raise self.error(
                    node.left, f"{subject.label} is {_KIND_NAMES[subject.kind]}", "compare one of its members"
                )
            if other.choices and subject.constant is not None:
                self._check_choice(node.left, replace(other, label=f"an item of {other.label}"), subject.constant)
            if subject.kind == "number":
                subject.evaluate = ev.scale(
                    subject.evaluate,
                    self._conversion_factor(node.left, subject, other) if _units_differ(subject, other) else 1,
                )
            return ev.apply_binary(lambda value, items: value in items, subject.evaluate, other.evaluate)
        subject = _narrow(subject, _from_literal(node.right.items[0]).kind, "")
        values = set()
        for item in node.right.items:
            other = _from_literal(item)
            equality = tree.Binary("==", node.left, item, item.span)
            # The comparison is compiled only to check the item's type and to convert its unit, as `==` does.
            self._compare(equality, subject, other, node.left, item)
            values.add(other.evaluate({}))
        return ev.apply_binary(lambda value, items: value in items, subject.evaluate, ev.constant(values))

    def _parse_timestamp(self, node: Node, text: str) -> datetime:
        timestamp = ev.parse_timestamp(text)
        if timestamp is None:
            raise self.error(node, f"{text!r} is not a timestamp", 'write it like "2026-01-31T12:00:00Z"')
        return timestamp

    def _compile_pattern(self, node: Node, symbol: str, pattern: Any) -> re.Pattern[str]:
        if not isinstance(pattern, str):
            raise self.error(node, "a pattern must be a quoted string", 'as in =~ "registry.*", or like "/var%"')
        if len(pattern) > MAX_PATTERN_LENGTH:
            raise self.error(node, f"pattern too long: {len(pattern)} characters", f"at most {MAX_PATTERN_LENGTH}")
        return re.compile(fnmatch.translate(pattern if symbol == "=~" else sql_to_shell_pattern(pattern)))

    def _check_choice(self, node: Node, subject: _Typed, value: str) -> None:
        if value not in subject.choices:
            similar = closest_match(value, subject.choices)
            suggestion = f"did you mean {similar}? " if similar else ""
            raise self.error(
                node, f"{subject.label} is never {value!r}", f"{suggestion}it is one of {', '.join(subject.choices)}"
            )


def _from_field(typed: FieldType, evaluate: Evaluate, label: str) -> _Typed:
    if typed.kind == "time":
        evaluate = ev.apply_unary(ev.to_timestamps, evaluate)
    unit = typed.unit if typed.kind == "number" else None
    return _Typed(typed.kind, evaluate, label, unit, typed.many, typed.choices, declared=typed)


def _narrow(typed: _Typed, kind: Kind, unit: str | None = None) -> _Typed:
    """Give a value of kind `any` the required kind."""
    if typed.kind != "any" or kind == "any":
        return typed
    evaluate = ev.apply_unary(ev.to_timestamps, typed.evaluate) if kind == "time" else typed.evaluate
    return _Typed(kind, ev.of_type(_TYPES[kind], evaluate), typed.label, unit)


def _factor_to(typed: _Typed, unit: str) -> float | None:
    """Return the factor that converts an operand to a unit. A constant may spell its own as a file does."""
    convert = conversion_factor if typed.constant is None else written_factor
    return convert(typed.unit or "", unit)


def _from_literal(node: tree.Literal) -> _Typed:
    value = node.value
    if isinstance(value, bool):
        return _Typed("truth", ev.constant(value), tree.format_expression(node), constant=value)
    if isinstance(value, str):
        return _Typed("text", ev.constant(value), tree.format_expression(node), constant=value)
    return _Typed("number", ev.constant(value), tree.format_expression(node), node.unit or None, constant=value)


def _example_comparison(typed: _Typed, text: str) -> str:
    if typed.many:
        return f'"x" in {typed.label}'
    return f"as in {typed.label if typed.label in text else 'X'} {_EXAMPLES[typed.kind]}"


def _may_be_unquoted_string(text: str) -> bool:
    """Whether an unknown name could be a string without its quotes. Attribute names are capitalised."""
    return text.islower()


def _units_differ(first: _Typed, other: _Typed) -> bool:
    return first.unit is not None and first.unit != other.unit


def _combine_units(symbol: str, left: str | None, right: str | None) -> str | None:
    if not right:
        return left if left is not None else right
    if symbol == "*":
        return f"{left}.{right}" if left else right
    return f"{left or '1'}/{right}"


def sql_to_shell_pattern(pattern: str) -> str:
    """Convert an SQL pattern, with `%`, `_` and backslash escapes, to a shell pattern."""
    meaning = {"%": "*", "_": "?"}
    parts = re.findall(r"(?s)\\.|.", pattern)
    return "".join(meaning.get(part) or re.sub(r"[*?\[]", r"[\g<0>]", part[-1]) for part in parts)
