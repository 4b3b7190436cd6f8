"""Evaluates a filter in the client, where bodies and the names that lines show are known.

A *name test* is a comparison of a field that has several names (see `shown_names.py`) with strings. It is true if any
name matches. The rest of a filter is an ordinary expression, in which each name test stands as a boolean field.
"""

import fnmatch
import glob
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import msgspec
from covey.bus.capture.record import Record
from covey.bus.text.trace_ids import is_short_trace_id, short_trace_id
from covey.cli.core.output import to_plain
from covey.cli.tap.model.calls import Call
from covey.cli.tap.model.entries import ActivityEntry
from covey.cli.tap.model.payload import decode_payload
from covey.cli.tap.model.shown_names import ShownNames
from covey.config.expressions.expression import Binary, Items, Literal, Name, Node, Unary, format_expression, parse
from covey.config.expressions.predicate import FieldType, compile_predicate, sql_to_shell_pattern
from covey.errors import Malformed

from .filters import BODY, CLIENT_FIELDS, OUTCOME

ADDRESS_FIELDS = ("source", "destination")
_NAMED_FIELDS = (*ADDRESS_FIELDS, "topic", "cause")

_ESCAPE = re.compile(r"\\(x[0-9a-f]{2}|u[0-9a-f]{4}|U[0-9a-f]{8}|[nt])")
_WORKER_NUMBER = re.compile(r"/\d+$")
_TO_SHELL_PATTERN: dict[str, Callable[[str], str]] = {"=~": str, "like": sql_to_shell_pattern}
_METHOD = re.compile(r"[\w-]+")


@dataclass(frozen=True)
class NameTest:
    """A comparison of `field` with shell patterns. `comparison` is the user's, but with `==` in place of `!=`."""

    field: str
    comparison: Binary
    typed_patterns: tuple[str, ...]
    is_negated: bool

    @classmethod
    def parse(cls, node: Node) -> NameTest | None:
        """Return the name test that a part of an expression is, if it is one."""
        if not isinstance(node, Binary) or node.operator not in ("==", "!=", "in", "=~", "like"):
            return None
        field, operand = (node.right, node.left) if isinstance(node.left, Literal) else (node.left, node.right)
        if not isinstance(field, Name) or not isinstance(operand, Literal | Items):
            return None
        values = [str(item.value) for item in (operand.items if isinstance(operand, Items) else [operand])]
        has_short_id = field.name == "cause" and any(map(is_short_trace_id, values))
        if field.name not in (*ADDRESS_FIELDS, "topic") and not has_short_id:
            return None
        to_pattern = _TO_SHELL_PATTERN.get(node.operator, glob.escape)
        is_negated = node.operator == "!="
        comparison = Binary("==" if is_negated else node.operator, field, operand)
        return cls(field.name, comparison, tuple(map(to_pattern, values)), is_negated)

    @cached_property
    def patterns(self) -> list[str]:
        """The typed patterns, and those for what they stand for if they were copied from a line."""
        patterns = list(self.typed_patterns)
        for typed in self.typed_patterns:
            restored = _ESCAPE.sub("?", typed).replace("…", "*").replace("[", "[[]")
            patterns += _address_patterns(restored, self.field) if self.field in ADDRESS_FIELDS else [restored]
        return list(dict.fromkeys(patterns))

    @cached_property
    def method_patterns(self) -> list[str]:
        """Patterns for the topics of calls, since a line shows the call `shop.order` as `order`."""
        if self.field != "topic":
            return []
        methods = [typed for typed in self.typed_patterns if _METHOD.fullmatch(_ESCAPE.sub("", typed).replace("…", ""))]
        return [f"*.{_ESCAPE.sub('?', method).replace('…', '*')}" for method in methods]

    def __call__(self, names: Sequence[str], kind: str) -> bool:
        """Evaluate the test for a message of this kind, whose field has these names."""
        patterns = self.patterns if kind == "event" else [*self.patterns, *self.method_patterns]
        is_found = any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns for name in names)
        return is_found != self.is_negated


def _address_patterns(pattern: str, field: str) -> list[str]:
    """Return the patterns for an address as a trace shows it, such as `admin+shop/2@n1` or `controllers@n1`."""
    process, separator, node = pattern.partition("@")
    names = _WORKER_NUMBER.sub("", process).split("+")
    if field == "destination" and process == "controllers":
        names.append("controller.*")
    return [f"{name}{separator}{node}" for name in names]


class Envelope(msgspec.Struct, frozen=True):
    """The fields of a message that a filter can refer to, without its body and headers."""

    kind: str
    topic: str
    source: str
    destination: str
    direction: str
    cause: str
    size: int
    id: int


class Envelopes(msgspec.Struct, frozen=True):
    """A message or an entry in a form to which any filter can be applied later. `names` has each field's names."""

    parts: list[Envelope]
    outcome: str | None
    names: dict[str, list[str]]


def _to_envelope(kind: str, record: Record) -> Envelope:
    return msgspec.structs.replace(msgspec.convert(record, Envelope, from_attributes=True), kind=kind)


def _find_outcome(record: Record) -> str | None:
    call = Call.from_record(record)
    return None if call.is_open else ActivityEntry(call, "").outcome


class Criteria:
    """A valid filter, as a test of messages. An empty one matches all."""

    def __init__(self, text: str, names: ShownNames) -> None:
        self.unreadable = 0
        """Messages rejected because their body was not captured or is malformed."""
        self._names = names
        self._tests: dict[str, NameTest] = {}
        self._predicate = None
        if text:
            expression = format_expression(self._replace_name_tests(parse(text)))
            fields = {**CLIENT_FIELDS, **dict.fromkeys(self._tests, FieldType("truth"))}
            self._predicate = compile_predicate(expression, fields)

    @property
    def name_tests(self) -> list[NameTest]:
        return list(self._tests.values())

    def names_sender(self, address: str) -> bool:
        """Whether the filter asks for a sender by its name, rather than by a wildcard alone."""
        tests = [test for test in self._tests.values() if test.field == "source" and not test.is_negated]
        patterns = [pattern for test in tests for pattern in test.patterns if not pattern.startswith("*")]
        return any(fnmatch.filter(self._names.of_address(address), pattern) for pattern in patterns)

    def names_controllers(self) -> bool:
        """Whether the filter asks for the calls to a controller."""
        tests = [test for test in self._tests.values() if not test.is_negated]
        return any(pattern.startswith("controller.") for test in tests for pattern in test.typed_patterns)

    def _replace_name_tests(self, node: Node) -> Node:
        match node:
            case Unary("!", inner):
                return Unary("!", self._replace_name_tests(inner))
            case Binary("&&" | "||" as operator, left, right):
                return Binary(operator, self._replace_name_tests(left), self._replace_name_tests(right))
        test = NameTest.parse(node)
        if test is None:
            return node
        name = f"t{len(self._tests)}"
        self._tests[name] = test
        return Name(name)

    def matches(self, record: Record) -> bool:
        """Whether a message matches. A request that awaits a response has no outcome."""
        return self._evaluate(record.kind, record, _find_outcome(record), partial(self._names.of, record))

    def matches_entry(self, entry: ActivityEntry) -> bool:
        """Whether any part of an entry matches. All of them have the entry's names, so the caller is the source."""
        return any(self._evaluate(*part, entry.outcome, partial(self._names_of_entry, entry)) for part in entry.parts)

    def describe(self, record: Record) -> Envelopes:
        """Return a message for `matches_envelopes`."""
        names = {field: self._names.of(record, field) for field in _NAMED_FIELDS}
        return Envelopes([_to_envelope(record.kind, record)], _find_outcome(record), names)

    def describe_entry(self, entry: ActivityEntry) -> Envelopes:
        """Return an entry for `matches_envelopes`."""
        names = {field: self._names_of_entry(entry, field) for field in _NAMED_FIELDS}
        return Envelopes([_to_envelope(*part) for part in entry.parts], entry.outcome, names)

    def matches_envelopes(self, envelopes: Envelopes) -> bool:
        """Whether a message or an entry that was described earlier matches. Its body and headers are unknown."""
        if self._predicate is None:
            return True
        for part in envelopes.parts:
            values = self._list_values(part.kind, part, envelopes.outcome, lambda field: envelopes.names.get(field, []))
            if self._predicate(values):
                return True
        return False

    def _list_values(
        self, kind: str, message: Record | Envelope, outcome: str | None, names_of: Callable[[str], list[str]]
    ) -> dict[str, Any]:
        values: dict[str, Any] = msgspec.structs.asdict(message) | {"kind": kind, OUTCOME: outcome}
        for name, test in self._tests.items():
            values[name] = test(names_of(test.field), kind)
        return values

    def _names_of_entry(self, entry: ActivityEntry, field: str) -> list[str]:
        request, job = entry.call.request, entry.job
        names = self._names.of(request, field)
        if field == "destination":
            names += [job.queue] if job else self._names.of_recipient(entry.recipient, request)
        if field == "cause" and job:
            names += [job.trace, short_trace_id(job.trace)]
        if field == "topic" and job:
            names += ["job", job.title, f"job {job.id}"]
        if field == "topic" and entry.action:
            names.append(entry.subject)
        return names

    def _evaluate(self, kind: str, record: Record, outcome: str | None, names_of: Callable[[str], list[str]]) -> bool:
        if self._predicate is None:
            return True
        values = self._list_values(kind, record, outcome, names_of)
        is_readable = True
        if BODY in self._predicate.names:
            try:
                values[BODY] = to_plain(decode_payload(record))
            except Malformed, RecursionError:
                values[BODY] = None
                is_readable = not record.size
        result = self._predicate(values)
        self.unreadable += result is None and not is_readable
        return bool(result)
