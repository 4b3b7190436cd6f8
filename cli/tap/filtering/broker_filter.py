"""Derives the filter for a broker from the user's.

A broker knows only envelopes, with real addresses. It cannot tell that `client-7@1` is `shop`. So it
gets a filter that passes every message that may match, and as few others as possible. The client then decides.

To that end, each comparison has two *bounds* that a broker can evaluate. The upper one is true wherever the comparison
is, and the lower one only where it is. A filter's upper bound takes the lower bounds of the comparisons under a `!`.
"""

from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from functools import partial, reduce
from typing import NamedTuple

from covey.bus.capture.tap import FIELDS
from covey.cli.tap.model.controller_restarts import DRAIN_TOPICS
from covey.cli.tap.model.entries import ACTION_TOPICS
from covey.cli.tap.model.jobs import JOB_TOPICS
from covey.cli.tap.model.processes import Processes
from covey.components.client.built_in import COMPONENTS
from covey.config.expressions.expression import Binary, Items, Literal, Name, Node, Unary, format_expression, parse
from covey.config.expressions.predicate import compile_predicate
from covey.errors import BadExpression

from .criteria import ADDRESS_FIELDS, NameTest
from .filters import fields_of

Condition = Node | bool

_IS_REQUEST = parse('kind == "request"')
_IS_RESPONSE = parse('kind in ["reply", "error"]')


class Bounds(NamedTuple):
    lower: Condition
    upper: Condition

    def negate(self) -> Bounds:
        return Bounds(_not(self.upper), _not(self.lower))


_UNKNOWN = Bounds(False, True)


class BrokerFilter:
    """The broker's share of a valid filter that is not empty.

    With `processes`, it assumes that a program which is not among them has an assigned name such as `client-7`.
    A live tap needs that to spare its buffer. Without them, a test of a program's name passes every sender.
    """

    def __init__(self, text: str, node_names: Mapping[int, str], processes: Processes | None = None) -> None:
        self._filter = parse(text)
        self._node_names = node_names
        self._processes = processes
        self._programs: dict[str, None] = {}  # An ordered set of the patterns that may be names of programs.
        self._bounds = _combine(self._filter, self._bound_message)

    @property
    def is_exact(self) -> bool:
        """Whether `for_messages` passes only the messages that match."""
        return self._bounds.lower == self._bounds.upper and _is_valid(self._bounds.upper)

    @property
    def names_programs(self) -> bool:
        """Whether the result depends on which client provides which service."""
        return bool(self._programs)

    def for_messages(self) -> str:
        """Return a filter that passes the matching messages."""
        return _format(_any([self._bounds.upper, self._calls_to_programs()]))

    def for_calls(self, *, is_live: bool) -> str:
        """Return a filter that passes the messages of the brief view's matching lines.

        A line that matches by its response, as with `--kind error`, has its duration and its recipient's node from the
        request. A live tap does without those rather than fetch all requests, unless the filter tests the recipient.
        """
        requests = _all([_not(_IS_RESPONSE), self._bounds.upper])
        if not is_live or "destination" in fields_of(self._filter):
            requests = _any([requests, _all([_IS_REQUEST, _combine(self._filter, self._bound_request).upper])])
        responses = _all([_IS_RESPONSE, _combine(self._filter, self._bound_response).upper])
        jobs = _all([_is_among("topic", JOB_TOPICS), _combine(self._filter, self._bound_job).upper])
        drains = _all([_IS_RESPONSE, _matches("topic", DRAIN_TOPICS)])  # They tell a restart from a crash.
        actions = _matches("topic", ACTION_TOPICS) if "topic" in fields_of(self._filter) else False  # Named by bodies.
        return _format(_any([requests, responses, jobs, drains, actions, self._calls_to_programs()]))

    def _calls_to_programs(self) -> Condition:
        """Select the calls to the programs that the filter names. Their responses show which client is which."""
        return _any(_matches("topic", f"{program}.*") for program in self._programs)

    def _bound_message(self, node: Node) -> Bounds:
        """Return the bounds of a comparison."""
        test = NameTest.parse(node)
        if test is None:
            return Bounds(node, node) if fields_of(node) <= FIELDS.keys() else _UNKNOWN
        if test.field == "cause":
            bounds = Bounds(test.comparison, parse('cause != ""'))
        elif test.field == "topic":
            bounds = _bound_topic(test)
        elif test.field == "source":
            bounds = self._bound_client(test, "source")
        else:
            bounds = self._bound_destination(test)
        if bounds == (test.comparison, test.comparison):
            return Bounds(node, node)
        return bounds.negate() if test.is_negated else bounds

    def _bound_request(self, node: Node) -> Bounds:
        """Return the bounds of a comparison for a call's response, in terms of the call's request."""
        if fields_of(node) != {"kind"}:
            return self._bound_message(node)
        results = [_matches_kind(node, kind) for kind in ("reply", "error")]
        return Bounds(all(results), any(results))

    def _bound_response(self, node: Node) -> Bounds:
        """Return the bounds of a comparison for a call, in terms of the call's response."""
        test = NameTest.parse(node)
        if test is not None and test.field in ADDRESS_FIELDS:
            bounds = self._bound_client(test, "destination") if test.field == "source" else _bound_service(test)
            return bounds.negate() if test.is_negated else bounds
        fields = fields_of(node)
        if fields == {"kind"}:  # A call matches if its request or its response does.
            return Bounds(node, True) if _matches_kind(node, "request") else Bounds(False, node)
        return self._bound_message(node) if fields <= {"topic", "cause", "id"} else _UNKNOWN

    def _bound_job(self, node: Node) -> Bounds:
        """Return the bounds of a comparison for a job's line, in terms of either message of its call."""
        test = NameTest.parse(node)
        if test is None or test.is_negated:
            return _UNKNOWN
        if test.field == "source":
            return Bounds(False, _any(self._bound_client(test, field).upper for field in ADDRESS_FIELDS))
        may_name_job = any(pattern.startswith(("j", "*", "?", "[")) for pattern in test.patterns)
        if test.field == "topic" and not may_name_job:
            return _bound_topic(test)
        return _UNKNOWN  # The queue and the job's id are in the body.

    def _bound_client(self, test: NameTest, field: str) -> Bounds:
        """Return the bounds of a test of a client's address, which is in `field`."""
        real = _any(_matches(field, address) for pattern in test.patterns for address in self._real_forms(pattern))
        names = [pattern.partition("@")[0] for pattern in test.patterns]
        programs = [name for name in names if name not in ("", "*", *COMPONENTS) and not name.startswith("client-")]
        if not programs:
            return Bounds(real, real)
        self._programs |= dict.fromkeys(programs)
        if self._processes is None:
            return Bounds(real, True)
        known = [client for program in programs for client in self._processes.clients_named(program)]
        return Bounds(real, _any([real, _matches(field, "client-*"), _is_among(field, known)]))

    def _bound_destination(self, test: NameTest) -> Bounds:
        """Return the bounds of a test of the recipient: a response goes to a client, and a request to a service."""
        real, client = self._bound_client(test, "destination")
        services = [pattern.partition("@")[0] for pattern in test.patterns if "@" in pattern]
        without_node = [_matches("destination", form) for name in services for form in (name, f"{name}@any")]
        responses = False if client == real else _all([_IS_RESPONSE, client])
        return Bounds(real, _any([real, responses, *without_node]))

    def _real_forms(self, pattern: str) -> list[str]:
        """Return patterns for the forms in which an address travels: on any node, or with the node's number."""
        name, separator, node = pattern.partition("@")
        if not separator:
            return [pattern] if pattern.endswith("*") or not pattern else [pattern, f"{pattern}@*"]
        if node == "*":
            return [pattern]
        numbers = sorted(number for number, known in self._node_names.items() if fnmatchcase(known, node))
        # A request has the node's name until the caller's broker has routed it.
        names = [known for number, known in self._node_names.items() if str(number) == node]
        return [pattern, *(f"{name}@{other}" for other in (*numbers, *names))]


def _bound_topic(test: NameTest) -> Bounds:
    restored = [_matches("topic", pattern) for pattern in test.patterns if pattern not in test.typed_patterns]
    methods = _all([parse('kind != "event"'), _any(_matches("topic", pattern) for pattern in test.method_patterns)])
    exact = _any([test.comparison, *restored, methods])
    return Bounds(exact, exact)


def _bound_service(test: NameTest) -> Bounds:
    """Return the bounds of a test of a call's recipient. A response names the service only in its topic."""
    services = [pattern.partition("@")[0] for pattern in test.patterns]
    if any(sign in service.removesuffix("*") for service in services for sign in "*?["):
        return _UNKNOWN
    return Bounds(False, _any(_matches("topic", f"{service}.*") for service in services))


def _combine(node: Node, bound_comparison: Callable[[Node], Bounds]) -> Bounds:
    """Return the bounds of an expression, given those of its comparisons."""
    match node:
        case Unary("!", inner):
            return _combine(inner, bound_comparison).negate()
        case Binary("&&" | "||" as operator, left, right):
            join = _all if operator == "&&" else _any
            first, second = _combine(left, bound_comparison), _combine(right, bound_comparison)
            return Bounds(join([first.lower, second.lower]), join([first.upper, second.upper]))
    return bound_comparison(node)


def _matches(field: str, pattern: str) -> Node:
    return Binary("=~", Name(field), Literal(pattern))


def _matches_kind(comparison: Node, kind: str) -> bool:
    return bool(compile_predicate(format_expression(comparison), FIELDS)({"kind": kind}))


def _is_among(field: str, values: Iterable[str]) -> Condition:
    items = tuple(map(Literal, values))
    return Binary("in", Name(field), Items(items)) if items else False


def _not(condition: Condition) -> Condition:
    return not condition if isinstance(condition, bool) else Unary("!", condition)


def _join(operator: str, decisive: bool, conditions: Iterable[Condition]) -> Condition:
    """Join conditions with an operator, whose result is `decisive` as soon as one operand is."""
    nodes = []
    for condition in conditions:
        if condition is decisive:
            return decisive
        if not isinstance(condition, bool) and condition not in nodes:
            nodes.append(condition)
    return reduce(partial(Binary, operator), nodes) if nodes else not decisive


_any = partial(_join, "||", True)
_all = partial(_join, "&&", False)


def _is_valid(condition: Condition) -> bool:
    """Whether a broker accepts a condition. Bounds are longer than the user's filter, and may exceed the limits."""
    if isinstance(condition, bool):
        return False
    try:
        compile_predicate(format_expression(condition), FIELDS)
    except BadExpression:
        return False
    return True


def _format(condition: Condition) -> str:
    """Return a condition as a filter, or the empty filter if a broker would not accept it."""
    return "" if isinstance(condition, bool) or not _is_valid(condition) else format_expression(condition)
