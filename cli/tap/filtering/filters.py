"""Tap filters as users type them: names, topic patterns, expressions, and hints about likely mistakes."""

import re
from collections.abc import Iterator

from covey.bus.capture.tap import FIELDS
from covey.components.client.built_in import BUILT_IN
from covey.config.expressions.expression import (
    Binary,
    Call,
    Items,
    Literal,
    Member,
    Name,
    Node,
    Unary,
    format_expression,
    parse,
    quote,
)
from covey.config.expressions.predicate import FieldType, Predicate, compile_predicate
from covey.config.hints.suggestions import closest_match
from covey.errors import BadExpression

BODY = "body"
OUTCOME = "outcome"
_PAYLOAD_FIELDS = {BODY: FieldType("any"), "headers": FieldType("map", entries=FieldType("text"))}
CLIENT_FIELDS = {**FIELDS, **_PAYLOAD_FIELDS, OUTCOME: FieldType("text")}
_ADDRESS_FIELDS = (Name("source"), Name("destination"))
_TOPIC = re.compile(r"[^\s\"'=<>&|!()]+")
_NAME = re.compile(r"(controller\.)?\w[\w-]*(@[\w-]+)?")
_DOTTED_NAME = re.compile(r"[\w-]+(\.[\w-]+)+")
_WHOLE_CONTROLLER = re.compile(r"controller\.[^.]+(\.[*%])?")
_FAILURES = ("failed", "lost", "refused", "dropped", "no answer", "no subscriber")
_JOB_STEPS = ("added", "already added", "started", "postponed", "done", "cancelled")
_OUTCOMES = ("ok", "waiting", "answer unseen", "published", "sent", *_JOB_STEPS, *_FAILURES)
_HYPHENATED_HEADER = re.compile(r"\bheaders\.(\w+-[\w-]+)")
_LOOKS_LIKE_REGEX = re.compile(r"^\^|\$$|^\.\*|\.\+|\||\(.*\)|\\")


def compile_filter(text: str) -> Predicate:
    """Compile a filter, which may refer to the body and the headers; raises BadExpression."""
    try:
        return compile_predicate(text, CLIENT_FIELDS)
    except BadExpression as error:
        if match := _HYPHENATED_HEADER.search(text):
            error.hint = f"write headers[{quote(match[1])}]"
        raise


def _is_name(text: str) -> bool:
    """Whether text is the name of a service, a program or a queue, such as `ledger@n2` or `controller.inbox`."""
    return bool(_NAME.fullmatch(text)) and text not in (*CLIENT_FIELDS, *FIELDS["kind"].choices, "true", "false")


def is_pattern(text: str) -> bool:
    """Whether text is a topic pattern such as `app.*`. Raises BadExpression if it is no name or expression either."""
    if _is_name(text):
        return False
    try:
        compile_filter(text)
    except BadExpression as error:
        if _TOPIC.fullmatch(text) and any(sign in text for sign in ".*?["):
            return True
        if text in FIELDS["kind"].choices:
            error.hint = f"write --kind {text}"
        if text in _FAILURES:
            error.hint = f"write '{OUTCOME} == {quote(text)}'"
        raise
    return False


def to_expression(text: str) -> str:
    """Return the expression for a filter, a name or a topic pattern; raises BadExpression."""
    if _is_name(text):
        return _name_to_expression(text)
    if not text or not is_pattern(text):
        return text
    if _DOTTED_NAME.fullmatch(text):  # It may be a service's name, with which the topics of its calls begin.
        return f'(topic =~ {quote(text)} || kind != "event" && topic =~ {quote(f"{text}.*")})'
    return f"topic =~ {quote(text)}"


def _name_to_expression(name: str) -> str:
    """Return the expression for what a service sends and receives. A controller is also found by its plugin's name."""
    tests = f"source == {quote(name)} || destination == {quote(name)}"
    if name.startswith("controller."):  # An event may have such a topic.
        return f"{tests} || topic == {quote(name)}"
    if name.partition("@")[0] in BUILT_IN or name.startswith("client-"):
        return tests
    names = f"[{quote(name)}, {quote(f'controller.{name}')}]"
    return f"source in {names} || destination in {names}"


def filter_hints(text: str) -> list[str]:
    """Return advice on the parts of a valid filter that probably do not mean what was intended."""
    if text in _FAILURES and _is_name(text):
        return [f"{quote(text)} is taken as a service's name; for the outcome, write '{OUTCOME} == {quote(text)}'"]
    if not text or _is_name(text):
        return []
    if is_pattern(text):
        return pattern_hints(text)
    hints = []
    for node in _walk(parse(text)):
        if isinstance(node, Binary):
            for value in _string_operands(node):
                hints += _comparison_hints(node, value)
    return list(dict.fromkeys(hints))


def pattern_hints(pattern: str) -> list[str]:
    """Return advice if a shell pattern is written like something else."""
    if _LOOKS_LIKE_REGEX.search(pattern):
        plain = re.fullmatch(r"(\^?)(?:\.\*)?([\w.@-]+?)(?:\.\*)?(\$?)", pattern.replace("\\.", "."))
        example = f"{'' if plain[1] else '*'}{plain[2]}{'' if plain[3] else '*'}" if plain else "app.*"
        return [f"{quote(pattern)} is matched as a shell pattern, not as a regular expression; try {quote(example)}"]
    if "%" in pattern:
        return [f"% is not a wildcard in a shell pattern; try {quote(pattern.replace('%', '*'))}"]
    if pattern.endswith(".pcapng"):
        return [f"{quote(pattern)} is matched as a pattern; to show a recording, use `covey tap read FILE`"]
    return []


def _string_operands(node: Binary) -> list[str]:
    operands = node.right.items if isinstance(node.right, Items) else (node.left, node.right)
    return [operand.value for operand in operands if isinstance(operand, Literal) and isinstance(operand.value, str)]


def _comparison_hints(node: Binary, value: str) -> list[str]:
    field = format_expression(node.right if isinstance(node.left, Literal) else node.left)
    if node.operator == "=~":
        if (hints := pattern_hints(value)) or any(sign in value for sign in ".*?[@"):
            return hints
        return [f"=~ matches the whole string; to match a part, write {field} =~ {quote(f'*{value}*')}"]
    if "*" in value or ("?" in value and not field.startswith(tuple(_PAYLOAD_FIELDS))):
        return [f"`{node.operator}` takes {quote(value)} literally; for a pattern, write {field} =~ {quote(value)}"]
    if field == OUTCOME and node.operator != "like" and value not in _OUTCOMES and "." not in value:
        similar = closest_match(value, _OUTCOMES)
        advice = f"did you mean {quote(similar)}?" if similar else f"use an error's code, or {', '.join(_OUTCOMES)}"
        return [f"{quote(value)} is not a known outcome; {advice}"]
    return []


def names_traffic(text: str) -> bool:
    """Whether a filter asks for a topic, a trace or one of covey's components, so that no match may be hidden.

    A controller counts as a program, so neither its name nor the pattern for all of its methods does.
    """
    return bool(text) and _names_traffic(parse(text))


def _names_traffic(node: Node) -> bool:
    if not isinstance(node, Binary):
        return False
    if node.operator in ("&&", "||"):
        return _names_traffic(node.left) or _names_traffic(node.right)
    if node.operator not in ("==", "=~", "like", "in"):
        return False
    field = node.right if isinstance(node.left, Literal) else node.left
    values = [value for value in _string_operands(node) if not _WHOLE_CONTROLLER.fullmatch(value)]
    if field in _ADDRESS_FIELDS:
        return any(value.startswith((*BUILT_IN, "controller")) for value in values)
    return field in (Name("topic"), Name("cause")) and any(value.strip("*%") for value in values)


def reads_payload(node: Node) -> bool:
    """Whether an expression refers to the body or the headers, which only an admin may see."""
    return not fields_of(node).isdisjoint(_PAYLOAD_FIELDS)


def fields_of(node: Node) -> set[str]:
    """Return the fields that an expression refers to."""
    return {part.name for part in _walk(node) if isinstance(part, Name)}


def conjunction(node: Node) -> Iterator[Node]:
    """Yield the parts of an expression that must all be true."""
    if isinstance(node, Binary) and node.operator == "&&":
        yield from conjunction(node.left)
        yield from conjunction(node.right)
    else:
        yield node


def _walk(node: Node) -> Iterator[Node]:
    yield node
    match node:
        case Binary(_, left, right):
            yield from _walk(left)
            yield from _walk(right)
        case Unary(_, inner) | Member(inner) | Call(_, inner) if inner is not None:
            yield from _walk(inner)
