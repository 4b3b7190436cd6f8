"""Dry runs of a condition against current or recorded resources."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from ..model.condition_definitions import UNRESOLVED, Status
from .evaluation import Evaluator, Reading, Rule, is_unreliable

STEPS = 100
"""How often at most an expression with `now()` is evaluated between two recorded samples."""


class Sample(msgspec.Struct, frozen=True):
    """One line of `covey resource watch -o json`."""

    at: datetime
    type: str
    node: int
    id: str
    key: dict[str, Any]
    attributes: dict[str, Any]
    unreadable: bool = False


class _Replay:
    """One resource's state during a replay."""

    def __init__(self, rule: Rule, sample: Sample) -> None:
        self.rule = rule
        self.judge = Evaluator(rule)
        self.state: Status = "rearmed"
        self.last = sample
        self.at = sample.at.timestamp()
        self.found: list[dict[str, Any]] = []

    def take(self, sample: Sample) -> None:
        """Advance to a sample and evaluate it."""
        self.advance(sample.at.timestamp())
        self.last = sample
        self._evaluate(new=True)

    def advance(self, until: float) -> None:
        """Evaluate the last sample again wherever a node would have, as time passes."""
        step = max((until - self.at) / STEPS, 1.0) if self.rule.timed else math.inf
        while self.at < until:
            due = self.judge.due if self.judge.due is not None and self.judge.due > self.at else math.inf
            following = min(due, self.at + step)
            self.at = min(following, until)
            if following <= until:
                self._evaluate(new=following == due)

    def _evaluate(self, new: bool) -> None:
        last, active = self.last, self.state in UNRESOLVED
        reading = Reading({**last.key, **last.attributes}, last.unreadable, datetime.fromtimestamp(self.at, UTC))
        gone = last.type in ("gone", "deleted")
        selected = False if gone else self.rule.selects(reading)
        if selected:
            self._become(self.judge.take(self.at, reading, "fired" if active else "rearmed", new))
        elif gone or (selected is False and self.rule.select and not is_unreliable(self.rule.select, reading)):
            self.judge = Evaluator(self.rule)
            self._become("gone" if gone and active else "rearmed")

    def _become(self, state: Status | None) -> None:
        if state is not None and state != self.state:
            self.state = state
            at = datetime.fromtimestamp(self.at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
            place = {"node": self.last.node, "key": self.last.key}
            self.found.append({"at": at, "what": state, **place, "values": dict(self.judge.values)})


def tried_now(rule: Rule | None, rows: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the selected resources and whether the event `holds` for each (None if unknown).

    Without a rule, because the condition does not fit their class, all are unknown.
    """
    if rule is None:
        return [{"node": row["node"], "key": row["key"], "holds": None, "values": {}} for row in rows]
    found = []
    for row in rows:
        whole, unreadable = {**row["key"], **row["attributes"]}, bool(row.get("unreadable"))
        if rule.selects(Reading(whole, unreadable)):
            values = {name: whole.get(name) for name in rule.names if "@" not in name}
            holds = rule.event(whole, unreadable)
            found.append({"node": row["node"], "key": row["key"], "holds": holds, "values": values})
    return found


def back_test(rule: Rule, samples: Iterable[Sample]) -> list[dict[str, Any]]:
    """Replay a recording and return its transitions as `{at, what, node, key, values}`.

    Values are assumed to be constant between samples, and `now()` is the time in the recording.
    """
    cases: dict[tuple[int, str], _Replay] = {}
    for sample in sorted(samples, key=lambda one: one.at):
        place = (sample.node, sample.id)
        if place not in cases:
            cases[place] = _Replay(rule, sample)
        cases[place].take(sample)
    return sorted((one for case in cases.values() for one in case.found), key=lambda one: one["at"])
