"""Evaluate a condition over successive samples of a resource. Samples with an unknown result are skipped."""

from collections import deque
from collections.abc import Mapping
from datetime import datetime
from typing import Any, NamedTuple

from covey.components.management.alerts.definitions import Condition, StoredStatus
from covey.config.expressions.predicate import NOW, UNREADABLE, Predicate
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.selection import compile_selection


class Reading(NamedTuple):
    """A resource's attributes, including the key. `unreadable` is None until its first read has ended."""

    attributes: Mapping[str, Any]
    unreadable: bool | None = False
    at: datetime | None = None
    reason: str = ""


class Rule:
    """A condition compiled for one version of its class. Raises BadExpression."""

    def __init__(self, condition: Condition, description: ClassDescription) -> None:
        self.condition = condition
        self.rules_digest = condition.rules_digest
        self.select = compile_selection(description, condition.select) if condition.select else None
        self.event = compile_selection(description, condition.event, previous=True)
        self.rearm = compile_selection(description, condition.rearm, previous=True) if condition.rearm else None
        self.names = sorted(self.event.names | (self.rearm.names if self.rearm else frozenset()))
        self.previous_value_names = sorted(name.removesuffix("@prev") for name in self.names if name.endswith("@prev"))
        self.uses_clock = any(NOW in each.features for each in (self.select, self.event, self.rearm) if each)
        self.has_history = bool(self.previous_value_names) or condition.samples != (1, 1)

    def selects(self, reading: Reading) -> bool | None:
        """Whether the condition applies to a resource, or None if unknown."""
        return True if self.select is None else evaluate_predicate(self.select, reading)

    def missing_attributes(self, reading: Reading) -> list[str]:
        """Return the attributes that the rule needs and that have no value."""
        names = {*self.names, *(self.select.names if self.select else ())}
        return sorted(name for name in names if "@" not in name and reading.attributes.get(name) is None)


def evaluate_predicate(predicate: Predicate, reading: Reading) -> bool | None:
    """Evaluate an expression. A value that is merely not read yet does not count as null."""
    if reading.unreadable is None and "null" in predicate.features and _has_missing_input(predicate, reading):
        return None
    return predicate(reading.attributes, reading.unreadable, reading.at)


def is_unreliable(predicate: Predicate, reading: Reading) -> bool:
    """Whether a result rests on a failed read, as `X != null && X > 90` can. It must not end an alert."""
    return reading.unreadable is not False and (
        UNREADABLE in predicate.features or _has_missing_input(predicate, reading)
    )


def _has_missing_input(predicate: Predicate, reading: Reading) -> bool:
    return any(reading.attributes.get(name) is None for name in predicate.names if "@" not in name)


class Evaluator:
    """Evaluates one rule for one resource and keeps the sample history."""

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.values: dict[str, Any] = {}
        """The expressions' inputs in the last sample."""
        self._true_since: float | None = None
        self._recent_results: deque[bool] = deque(maxlen=rule.condition.samples[1])
        self._latest_values: dict[str, Any] = {}
        self._previous_values: dict[str, Any] = {}

    @property
    def fires_at(self) -> float | None:
        """When the `for` period ends, if the event is currently true."""
        return None if self._true_since is None else self._true_since + self.rule.condition.duration

    def evaluate(
        self, now: float, reading: Reading, state: StoredStatus, is_new_sample: bool = True
    ) -> StoredStatus | None:
        """Return the state that follows `state`, or None if unknown.

        Without `is_new_sample`, the reading repeats the last sample at a later time, and does not advance the history.
        """
        if self.rule.previous_value_names:
            reading = self._with_previous(reading, is_new_sample)
        if state == "fired":
            return self._evaluate_while_fired(reading)
        holds = evaluate_predicate(self.rule.event, reading)
        if holds is None:
            return None
        self._remember_inputs(reading)
        if self._recent_results and not is_new_sample:
            self._recent_results.pop()
        self._recent_results.append(holds)
        if not holds:
            self._true_since = None
        elif self._true_since is None:
            self._true_since = now
        if self.fires_at is None or self.fires_at > now or sum(self._recent_results) < self.rule.condition.samples[0]:
            return "rearmed"
        return "fired"

    def _with_previous(self, reading: Reading, is_new_sample: bool) -> Reading:
        attributes, names = reading.attributes, self.rule.previous_value_names
        if is_new_sample:
            self._previous_values = dict(self._latest_values)
        self._latest_values |= {name: attributes[name] for name in names if attributes.get(name) is not None}
        return reading._replace(
            attributes={**attributes, **{f"{name}@prev": self._previous_values.get(name) for name in names}}
        )

    def _evaluate_while_fired(self, reading: Reading) -> StoredStatus | None:
        self._true_since = None
        self._recent_results.clear()
        predicate = self.rule.rearm or self.rule.event
        holds = evaluate_predicate(predicate, reading)
        if holds is None:
            return None
        stays_fired = holds == (self.rule.rearm is None)
        if not stays_fired and (is_unreliable(predicate, reading) or is_unreliable(self.rule.event, reading)):
            return None
        self._remember_inputs(reading)
        return "fired" if stays_fired else "rearmed"

    def _remember_inputs(self, reading: Reading) -> None:
        self.values = {name: reading.attributes.get(name) for name in self.rule.names}
