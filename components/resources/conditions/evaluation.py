"""Evaluate a condition over successive samples of a resource. Samples with an unknown result are skipped."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from datetime import datetime
from typing import Any, NamedTuple

from ....config.expressions.predicate import NOW, UNREADABLE, Predicate
from ....controllers.schema.classes import ClassDescription
from ....controllers.schema.selection import compile_selection
from ..model.condition_definitions import Condition, What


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
        self.judged = condition.judged
        self.select = compile_selection(description, condition.select) if condition.select else None
        self.event = compile_selection(description, condition.event, previous=True)
        self.rearm = compile_selection(description, condition.rearm, previous=True) if condition.rearm else None
        self.names = sorted(self.event.names | (self.rearm.names if self.rearm else frozenset()))
        self.earlier = sorted(name.removesuffix("@prev") for name in self.names if name.endswith("@prev"))
        self.features = frozenset().union(*(one.features for one in (self.select, self.event, self.rearm) if one))
        self.timed = NOW in self.features
        self.has_history = bool(self.earlier) or condition.samples != (1, 1)

    def selects(self, reading: Reading) -> bool | None:
        """Whether the condition applies to a resource, or None if unknown."""
        return True if self.select is None else verdict(self.select, reading)

    def lacks(self, reading: Reading) -> list[str]:
        """Return the attributes that the rule needs and that have no value."""
        names = {*self.names, *(self.select.names if self.select else ())}
        return sorted(name for name in names if "@" not in name and reading.attributes.get(name) is None)


def verdict(test: Predicate, reading: Reading) -> bool | None:
    """Evaluate an expression. A value that is merely not read yet does not count as null."""
    if reading.unreadable is None and "null" in test.features and _is_blind(test, reading):
        return None
    return test(reading.attributes, reading.unreadable, reading.at)


def is_unreliable(test: Predicate, reading: Reading) -> bool:
    """Whether a result rests on a failed read, as `X != null && X > 90` can. It must not end an alert."""
    return reading.unreadable is not False and (UNREADABLE in test.features or _is_blind(test, reading))


def _is_blind(test: Predicate, reading: Reading) -> bool:
    return any(reading.attributes.get(name) is None for name in test.names if "@" not in name)


class Evaluator:
    """Evaluates one rule for one resource and keeps the sample history."""

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.values: dict[str, Any] = {}
        """The expressions' inputs in the last sample."""
        self._since: float | None = None
        self._verdicts: deque[bool] = deque(maxlen=rule.condition.samples[1])
        self._latest: dict[str, Any] = {}
        self._before: dict[str, Any] = {}

    @property
    def due(self) -> float | None:
        """When the `for` period ends, if the event is currently true."""
        return None if self._since is None else self._since + self.rule.condition.lasting

    def take(self, now: float, reading: Reading, state: What, new: bool = True) -> What | None:
        """Return the state that follows `state`, or None if unknown.

        Unless it is `new`, the reading repeats the last sample at a later time, and does not advance the history.
        """
        if self.rule.earlier:
            reading = self._with_previous(reading, new)
        if state == "fired":
            return self._fired(reading)
        holds = verdict(self.rule.event, reading)
        if holds is None:
            return None
        self._look(reading)
        if self._verdicts and not new:
            self._verdicts.pop()
        self._verdicts.append(holds)
        if not holds:
            self._since = None
        elif self._since is None:
            self._since = now
        if self.due is None or self.due > now or sum(self._verdicts) < self.rule.condition.samples[0]:
            return "rearmed"
        return "fired"

    def _with_previous(self, reading: Reading, new: bool) -> Reading:
        attributes, names = reading.attributes, self.rule.earlier
        if new:
            self._before = dict(self._latest)
        self._latest |= {name: attributes[name] for name in names if attributes.get(name) is not None}
        return reading._replace(attributes={**attributes, **{f"{name}@prev": self._before.get(name) for name in names}})

    def _fired(self, reading: Reading) -> What | None:
        self._since = None
        self._verdicts.clear()
        test = self.rule.rearm or self.rule.event
        holds = verdict(test, reading)
        if holds is None:
            return None
        stays = holds == (self.rule.rearm is None)
        if not stays and (is_unreliable(test, reading) or is_unreliable(self.rule.event, reading)):
            return None
        self._look(reading)
        return "fired" if stays else "rearmed"

    def _look(self, reading: Reading) -> None:
        self.values = {name: reading.attributes.get(name) for name in self.rule.names}
