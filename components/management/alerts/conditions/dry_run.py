"""Dry runs of a condition against current or recorded resources."""

import math
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any

import msgspec
from covey.bus.text.timestamps import format_time
from covey.components.interfaces.conditions import Evaluation
from covey.components.management.alerts.definitions import UNRESOLVED, Status
from covey.controllers.schema.queries import Row

from .evaluation import Evaluator, Reading, Rule, is_unreliable

MAX_CLOCK_STEPS = 100
"""Maximum evaluations of an expression with `now()` between two recorded samples."""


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
        self.evaluator = Evaluator(rule)
        self.state: Status = "rearmed"
        self.last_sample = sample
        self.at = sample.at.timestamp()
        self.transitions: list[Evaluation] = []

    def add_sample(self, sample: Sample) -> None:
        """Advance to a sample and evaluate it."""
        self.advance(sample.at.timestamp())
        self.last_sample = sample
        self._evaluate(is_new_sample=True)

    def advance(self, until: float) -> None:
        """Evaluate the last sample again wherever a node would have, as time passes."""
        step = max((until - self.at) / MAX_CLOCK_STEPS, 1.0) if self.rule.uses_clock else math.inf
        while self.at < until:
            fires_at = self.evaluator.fires_at
            if fires_at is None or fires_at <= self.at:
                fires_at = math.inf
            next_at = min(fires_at, self.at + step)
            self.at = min(next_at, until)
            if next_at <= until:
                self._evaluate(is_new_sample=next_at == fires_at)

    def _evaluate(self, is_new_sample: bool) -> None:
        last, active = self.last_sample, self.state in UNRESOLVED
        reading = Reading({**last.key, **last.attributes}, last.unreadable, datetime.fromtimestamp(self.at, UTC))
        gone = last.type in ("gone", "deleted")
        selected = False if gone else self.rule.selects(reading)
        if selected:
            self._record_state(
                self.evaluator.evaluate(self.at, reading, "fired" if active else "rearmed", is_new_sample)
            )
        elif gone or (selected is False and self.rule.select and not is_unreliable(self.rule.select, reading)):
            self.evaluator = Evaluator(self.rule)
            self._record_state("gone" if gone and active else "rearmed")

    def _record_state(self, state: Status | None) -> None:
        if state is not None and state != self.state:
            self.state = state
            at = format_time(self.at)
            sample, values = self.last_sample, dict(self.evaluator.values)
            self.transitions.append(Evaluation(at=at, what=state, node=sample.node, key=sample.key, values=values))


def evaluate_rows(rule: Rule | None, rows: Iterable[Row]) -> list[Evaluation]:
    """Return the selected resources and whether the event `holds` for each (None if unknown).

    Without a rule, because the condition does not fit their class, all are unknown.
    """
    if rule is None:
        return [Evaluation(node=row.node, key=row.key, holds=None, values={}) for row in rows]
    results = []
    for row in rows:
        attributes, unreadable = {**row.key, **row.attributes}, bool(row.unreadable)
        if rule.selects(Reading(attributes, unreadable)):
            values = {name: attributes.get(name) for name in rule.names if "@" not in name}
            holds = rule.event(attributes, unreadable)
            results.append(Evaluation(node=row.node, key=row.key, holds=holds, values=values))
    return results


def replay_recording(rule: Rule, samples: Iterable[Sample]) -> list[Evaluation]:
    """Replay a recording and return its transitions.

    Values are assumed to be constant between samples, and `now()` is the time in the recording.
    """
    replays: dict[tuple[int, str], _Replay] = {}
    for sample in sorted(samples, key=lambda entry: entry.at):
        resource = (sample.node, sample.id)
        if resource not in replays:
            replays[resource] = _Replay(rule, sample)
        replays[resource].add_sample(sample)
    return sorted(
        (entry for replay in replays.values() for entry in replay.transitions), key=lambda entry: entry.at or ""
    )
