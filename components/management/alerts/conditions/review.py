"""Find valid definitions that would notify nobody, or send less than their author meant."""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from covey.components.management.alerts.definitions import (
    BUILT_IN_CONDITIONS,
    CONDITIONS_PREFIX,
    EVERY_CLASS,
    NODE_DOWN,
    RESPONSES_PREFIX,
    Condition,
    built_in_conditions,
    with_built_in_responses,
)
from covey.components.management.alerts.models.body_templates import JSON, PLACEHOLDER, template_text
from covey.components.management.alerts.models.built_in_conditions import DEFINITIONS, misspelled_built_in
from covey.components.resources.model.health_classes import HEALTH_CLASSES
from covey.config.loading.error_messages import suggestion_hint
from covey.config.loading.findings import Problem
from covey.controllers.schema.classes import ClassDescription
from covey.errors import BadExpression, CoveyError

from .definition_watch import decode_response
from .evaluation import Rule

Definitions = Mapping[str, Mapping[str, Any]]
Describe = Callable[[str], Awaitable[Sequence[ClassDescription]]]


async def review_definitions(
    stored_conditions: Definitions, responses: Definitions, changed: Collection[str], describe: Describe
) -> tuple[list[Problem], list[str]]:
    """Return the errors and warnings about a change, given all definitions after it and the keys that it writes."""
    conditions = built_in_conditions(stored_conditions.get(NODE_DOWN))
    for name, value in stored_conditions.items():
        with suppress(msgspec.ValidationError):  # A newer release may have written it.
            conditions[name] = msgspec.convert(value, Condition)
    decoded = {name: decode_response(value) for name, value in responses.items()}
    conditions = {name: with_built_in_responses(name, each, decoded) for name, each in conditions.items()}
    written = {name for name in stored_conditions if CONDITIONS_PREFIX + name in changed}
    warnings = [
        f"the condition {name} is a new one, and does not change the built-in {meant}; did you mean {meant}?"
        for name in sorted(written)
        if (meant := misspelled_built_in(name)) and meant not in stored_conditions
    ]
    if written & DEFINITIONS.keys():
        warnings += _warn_of_built_ins_without_response(conditions)
    if NODE_DOWN in written:  # Others inherit its responses.
        written |= conditions.keys() - stored_conditions.keys()
    problems = []
    for response, definition in responses.items():
        if not (used := _attribute_placeholders(definition)):
            continue
        users = {name: condition for name, condition in conditions.items() if response in condition.responses}
        is_written = RESPONSES_PREFIX + response in changed
        if not is_written and written.isdisjoint(users):
            continue
        offered = {name: await _offered_placeholders(condition, describe) for name, condition in users.items()}
        known = {name: each for name, each in offered.items() if each is not None}
        for placeholder in used:
            lacking = [name for name, each in known.items() if placeholder not in each]
            message = f"the response {response} uses {{{placeholder}}}, which has no value for {', '.join(lacking)}"
            if lacking and len(lacking) == len(users) and is_written:
                hint = suggestion_hint(placeholder, sorted(set().union(*known.values())))
                hint += "; `values` has the attributes in a condition's `event` and `rearm`"
                path = ("responses", response, "webhook", "body")
                problems.append(Problem(path, "bad_value", message, hint.removeprefix("; "), at_key=True))
            elif lacking:
                warnings.append(f"{message}; it is then sent as written")
    return problems, warnings


def _warn_of_built_ins_without_response(conditions: Mapping[str, Condition]) -> Iterator[str]:
    """Warn if only some of the critical built-in conditions that are turned on have a response."""
    critical = {
        name: conditions[name]
        for name, built_in in BUILT_IN_CONDITIONS.items()
        if built_in.severity == "critical" and conditions[name].cls == built_in.cls
        if conditions[name].event != "false"
    }
    silent = [name for name, condition in critical.items() if not condition.responses]
    if 0 < len(silent) < len(critical):
        response = next(condition.responses[0] for condition in critical.values() if condition.responses)
        yield (
            f"these critical built-in conditions have no response, and notify nobody: {', '.join(silent)}; "
            f"to send them all, add `built_in_conditions: true` to the response {response}"
        )


def _attribute_placeholders(response: Mapping[str, Any]) -> list[str]:
    webhook = response.get("webhook", {})
    text = template_text(webhook.get("body", ""), webhook.get("content_type", JSON))
    return sorted({name for name in PLACEHOLDER.findall(text) if "." in name})


async def _offered_placeholders(condition: Condition, describe: Describe) -> set[str] | None:
    """Return the `key.NAME` and `values.NAME` in the alerts of a condition, or None if its class is not known."""
    offered: set[str] = set()
    with suppress(CoveyError):
        for description in () if condition.cls == EVERY_CLASS else await describe(condition.cls):
            with suppress(BadExpression):
                names = Rule(condition, description).names
                if condition.cls in HEALTH_CLASSES:
                    names += [attribute.name for attribute in description.attributes]
                offered |= {f"values.{name}" for name in names} | {f"key.{name}" for name in description.key}
    return offered or None
