"""Decide when the conditions of this node's resources change state.

An alert that fired ends as `rearmed` only on values that were read. It becomes `gone` if its resource disappears, and
`not_evaluable` if its expressions no longer fit the class. From both states it continues once it can be evaluated
again. When a `for` period ends between polls, the resource is read again.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any

import msgspec

from ....bus.machine import Effect, Notify
from ....config.expressions import evaluators
from ....controllers.schema.classes import ClassDescription, resource_path
from ....errors import BadExpression
from ..local.polling import Polled
from ..local.registry_cache import Resource
from ..local.supervision import Supervision
from ..messages import CallFailed, ConditionsKnown, Responded, Stored, Written
from ..model.condition_definitions import EVERY_CLASS, UNRESOLVED, Record, Status, Transition, record_path
from ..settings import Settings
from .alert_store import Alert, AlertStore
from .evaluation import Evaluator, Reading, Rule, is_unreliable

CLOCK_INTERVAL = 1.0
"""Seconds between evaluations of the conditions that use `now()`."""

CLOCK_RATE = 1000.0
"""Maximum evaluations per second for such conditions. With more resources, the interval grows."""


class _Failure(msgspec.Struct, frozen=True):
    """The classes that a discovery failed for, and those that were described then. "" stands for all others."""

    failed: frozenset[str]
    described: frozenset[str]

    def covers(self, cls: str) -> bool:
        return (cls if cls in self.described else "") in self.failed


class _Class(msgspec.Struct):
    """A local class with its conditions, compiled. A string is the reason why one does not compile."""

    owner: Supervision
    description: ClassDescription
    stranded: dict[str, Polled]
    """The stored resources, while the controller has failed without ever discovering this class."""
    rules: dict[str, Rule | str] = {}

    def resource(self, path: str) -> Polled | None:
        return (self.stranded or self.owner.poller.resources).get(path)

    def resources(self) -> list[Polled]:
        found = (self.stranded or self.owner.poller.resources).values()
        return [one for one in found if one.resource.cls == self.description.name]

    def compiled(self) -> Iterator[tuple[str, Rule]]:
        return ((name, rule) for name, rule in self.rules.items() if isinstance(rule, Rule))


class AlertTracker:
    """Evaluates the conditions and queues their transitions in an `AlertStore`."""

    def __init__(
        self,
        node: int,
        settings: Settings,
        next_id: Callable[[], str],
        controllers: Mapping[str, Supervision],
        stored: Callable[[str], list[Resource]],
        moment: Callable[[float], str],
    ) -> None:
        """`stored` returns a controller's resources in the registry. `moment` gives the wall clock in RFC 3339."""
        self._store = AlertStore(node, settings, next_id)
        self._node = node
        self._controllers = controllers
        self._stored = stored
        self._stranded: dict[str, dict[str, Polled]] = {}  # by controller
        self._stranded_by: dict[str, _Failure | None] = {}  # None: the controller failed as a whole
        self._moment = moment
        self._classes: dict[str, _Class] = {}
        self._described: list[object] | None = None  # the controllers' classes when the rules were compiled
        self._samples: list[tuple[Resource, Reading | None]] = []
        self._lost: dict[str, set[str]] = {}  # by class: unresolved alerts whose resource may be gone
        self._wakes: dict[str, float] = {}
        self._wake_order: list[tuple[float, str]] = []  # a heap; only entries that match `_wakes` count
        self._clock_at: float | None = None
        self._wall: datetime | None = None

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        if not self._store.ready:
            return self._store.deadline
        while self._wake_order and self._wakes.get(self._wake_order[0][1]) != self._wake_order[0][0]:
            heapq.heappop(self._wake_order)
        times = [self._store.deadline, self._clock_at, 0.0 if self._samples else None]
        times.append(self._wake_order[0][0] if self._wake_order else None)
        return min((time for time in times if time is not None), default=None)

    def undecided(self) -> list[dict[str, Any]]:
        """Count the resources that a condition lacks values for: `{condition, unreadable, count, names, reason, ids}`.

        `ids` names those that have an alert record.
        """
        found: dict[tuple[str, bool], dict[str, Any]] = {}
        for cls, known in self._classes.items():
            rules = [(name, rule) for name, rule in known.compiled() if rule.condition.cls != EVERY_CLASS]
            for polled in known.resources() if rules else ():
                reading = _reading(polled)
                for name, rule in rules:
                    names = rule.lacks(reading) if reading.unreadable is not None else []
                    if names and _is_undecided(rule, reading):
                        first = {"names": names, "reason": reading.reason, "count": 0, "ids": []}
                        entry = found.setdefault((name, bool(reading.unreadable)), first)
                        entry["count"] += 1
                        if record_path(self._node, name, rule.condition, cls, polled.resource.id) in self._store.cases:
                            entry["ids"].append(polled.resource.id)
        return [{"condition": name, "unreadable": unreadable, **one} for (name, unreadable), one in found.items()]

    # --- inputs -------------------------------------------------------------------------------------------------

    def tell(self, what: str, polled: Polled) -> None:
        """Queue a sample or a removal for the next `tick`."""
        if self._store.ready:
            self._samples.append((polled.resource, None if what == "gone" else _reading(polled)))

    def defined(self, now: float, known: ConditionsKnown) -> None:
        """Update the definitions. A condition is reset only if its evaluation rules changed."""
        for name, (before, _) in self._store.conditions.items():
            found = known.conditions.get(name)
            if found is None or found[0].judged != before.judged:
                self._forget(name, found is None)
        self._store.conditions = dict(known.conditions)
        self._described = None
        if not self._store.ready:
            self.reload(now)

    def reload(self, now: float) -> None:
        """Read the records again, because another node has changed them."""
        if self._store.conditions:
            self._store.reload(now)

    def loaded(self, message: Stored) -> None:
        """Load this node's records from the registry."""
        for path in self._store.loaded(message):
            self._lost.setdefault(self._store.cases[path].record.cls, set()).add(path)

    def wrote(self, now: float, message: Written) -> None:
        """Handle a transaction result."""
        path = self._store.wrote(now, message)
        if path is not None:
            self._lost.setdefault(self._store.cases[path].record.cls, set()).add(path)

    def failed(self, now: float, message: CallFailed) -> None:
        """Schedule a retry of a failed registry request."""
        self._store.failed(now, message)

    def responded(self, message: Responded) -> None:
        """Record response outcomes."""
        self._store.responded(message)

    def tick(self, now: float) -> list[Effect]:
        """Evaluate queued samples, write transitions and start pending responses."""
        effects: list[Effect] = []
        if self._store.ready:
            self._wall = None
            fresh = self._compile(now, effects)
            samples, self._samples = self._samples, []
            for resource, reading in samples:
                self._sampled(now, resource, reading, fresh)
            while self._wake_order and self._wake_order[0][0] <= now:
                at, path = heapq.heappop(self._wake_order)
                if self._wakes.get(path) == at:
                    self._wake(now, path)
            self._look_for_lost(now)
            if self._clock_at is not None and self._clock_at <= now:
                self._pass_time(now)
        return effects + self._store.tick(now)

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        self._store.check()
        assert self._wakes.keys() <= self._store.cases.keys(), "a timer has no alert"

    # --- rules --------------------------------------------------------------------------------------------------

    def _compile(self, now: float, effects: list[Effect]) -> set[Rule]:
        """Compile what is new after a change of the definitions or classes, evaluate it, and return those rules."""
        described: list[object] = [owner.classes for owner in self._controllers.values()]
        moved = self._find_stranded(now)
        if not moved and self._described is not None and list(map(id, described)) == list(map(id, self._described)):
            return set()
        self._described = described
        before, self._classes = self._classes, {known.description.name: known for known in self._local_classes()}
        fresh: set[Rule] = set()
        for cls, known in self._classes.items():
            old = before.get(cls)
            if old is not None and old.description == known.description and bool(old.stranded) == bool(known.stranded):
                known.rules = old.rules
            else:
                self._lost[cls] = {path for path, case in self._store.cases.items() if case.record.cls == cls}
            for name, (condition, _) in self._store.conditions.items():
                applies = condition.covers(cls) if cls in known.owner.classes else condition.cls == EVERY_CLASS
                if not applies or name in known.rules:
                    continue
                try:
                    rule = known.rules[name] = Rule(condition, known.description)
                except BadExpression as problem:
                    known.rules[name] = reason = problem.message.partition("\n")[0]
                    effects.append(Notify("bad_condition", {"name": name, "reason": reason}))
                    self._suspend(now, name, cls, reason)
                    continue
                fresh.add(rule)
                for polled in known.resources():
                    self._take(now, name, rule, polled.resource, _reading(polled))
        timed = any(rule.timed for known in self._classes.values() for _, rule in known.compiled())
        self._clock_at = now + CLOCK_INTERVAL if timed else None
        return fresh

    def _find_stranded(self, now: float) -> bool:
        """Track the classes that fail before their first discovery, and return whether anything changed."""
        before, self._stranded_by = self._stranded_by, {}
        for name, owner in self._controllers.items():
            if owner.undiscovered:
                self._stranded_by[name] = _Failure(frozenset(owner.undiscovered), frozenset(owner.classes))
            elif name in before and not owner.has_discovered:  # it is restarting
                self._stranded_by[name] = before[name]
            elif owner.state == "failed" and not owner.has_discovered and not owner.poller.resources:
                self._stranded_by[name] = None
        if before == self._stranded_by:
            return False
        self._stranded = {name: self._strand(now, name, failure) for name, failure in self._stranded_by.items()}
        return True

    def _strand(self, now: float, name: str, failure: _Failure | None) -> dict[str, Polled]:
        """Return the stored resources of the failed classes that the controller knows nothing about."""
        owner, since = self._controllers[name], self._moment(now)
        known = {polled.resource.cls for polled in owner.poller.resources.values()}
        return {
            one.path: Polled(one, None, now, reason=owner.reason, unreadable_since=since)
            for one in self._stored(name)
            if one.cls not in known and (failure is None or failure.covers(one.cls))
        }

    def _local_classes(self) -> Iterator[_Class]:
        """Yield the classes, with a stand-in for each one whose controller failed before it described it."""
        described = {cls for owner in self._controllers.values() for cls in owner.classes}
        for name, owner in self._controllers.items():
            stranded: dict[str, dict[str, Polled]] = {}
            for path, one in self._stranded.get(name, {}).items():
                stranded.setdefault(one.resource.cls, {})[path] = one
            for cls, known in owner.classes.items():
                yield _Class(owner, known.description, stranded.get(cls, {}))
            for cls in sorted(stranded.keys() - described):
                stand_in = ClassDescription(name=cls, version=0, controller=name, key=(), attributes=())
                yield _Class(owner, stand_in, stranded[cls])

    def _suspend(self, now: float, name: str, cls: str, reason: str) -> None:
        for path, case in list(self._store.cases.items()):
            if (case.record.condition, case.record.cls) == (name, cls):
                self._leave(now, path, "not_evaluable", reason)

    def _forget(self, name: str, for_good: bool) -> None:
        for known in self._classes.values():
            known.rules.pop(name, None)
        for path, case in list(self._store.cases.items()):
            if case.record.condition == name:
                case.judge = case.crossing = None
                self._wakes.pop(path, None)
                if for_good:
                    self._store.drop(path)

    # --- evaluation ---------------------------------------------------------------------------------------------

    def _sampled(self, now: float, resource: Resource, reading: Reading | None, fresh: set[Rule]) -> None:
        if reading is None:
            for name, (condition, _) in self._store.conditions.items():
                if condition.covers(resource.cls):
                    self._leave(now, record_path(self._node, name, condition, resource.cls, resource.id), "gone")
        elif resource.cls in self._classes:
            for name, rule in self._classes[resource.cls].compiled():
                if rule not in fresh:  # those have seen the current values
                    self._take(now, name, rule, resource, reading)

    def _take(self, now: float, name: str, rule: Rule, resource: Resource, reading: Reading, new: bool = True) -> None:
        """Evaluate a rule for a resource."""
        if resource.version != self._classes[resource.cls].description.version:
            reading = Reading(resource.key, reading.unreadable or None, reason=reading.reason)  # units may have changed
        if rule.timed:
            self._wall = self._wall or evaluators.parse_timestamp(self._moment(now))
            reading = reading._replace(at=self._wall)
        path = record_path(self._node, name, rule.condition, resource.cls, resource.id)
        selected = rule.selects(reading)
        if not selected:
            if selected is False and rule.select is not None and not is_unreliable(rule.select, reading):
                self._leave(now, path, "rearmed")
            return
        case = self._store.cases.get(path)
        if case is None:
            if not rule.has_history and not rule.event(reading.attributes, reading.unreadable, reading.at):
                return  # a healthy resource needs no state
            case = Alert(Record(name, rule.judged, resource.cls, resource.id, resource.key, self._node))
            self._store.cases[path] = case
        if case.judge is None or case.judge.rule is not rule:
            case.judge = Evaluator(rule)
        before = case.state(rule.judged)
        after = case.judge.take(now, reading, "fired" if before in UNRESOLVED else "rearmed", new)
        if after is not None and after != before:
            crossing = Transition.to(after, self._moment(now), _storable(case.judge.values), reading.reason)
            self._store.cross(path, case, crossing)
        due = case.judge.due
        if due is None or due <= now:
            self._wakes.pop(path, None)
        elif self._wakes.get(path) != due:
            self._wakes[path] = due
            heapq.heappush(self._wake_order, (due, path))
        if due is None and not rule.has_history:
            self._store.drop_if_unused(path)

    def _leave(self, now: float, path: str, status: Status, reason: str = "") -> None:
        """Stop evaluating an alert. If it is unresolved, it moves to `status`."""
        case = self._store.cases.get(path)
        if case is None:
            return
        case.judge = None
        self._wakes.pop(path, None)
        before = case.state(self._store.conditions[case.record.condition][0].judged)
        if before in UNRESOLVED and before != status and (before, status) != ("gone", "not_evaluable"):
            self._store.cross(path, case, Transition.to(status, self._moment(now), reason=reason))
        self._store.drop_if_unused(path)

    def _wake(self, now: float, path: str) -> None:
        """End a `for` period: confirm it with a new read if one is possible, otherwise with the current values."""
        del self._wakes[path]
        record = self._store.cases[path].record
        known, place = self._classes.get(record.cls), resource_path(record.cls, record.id)
        polled = known.resource(place) if known is not None else None
        if known is not None and polled is not None and (polled.unreadable or not known.owner.poller.want(place)):
            self._again(now, path, known)

    def _look_for_lost(self, now: float) -> None:
        """Evaluate the alerts whose records changed, once their class has been discovered."""
        for cls in list(self._lost):
            known = self._classes.get(cls)
            if known is not None and known.owner.has_listed(cls):
                for path in sorted(self._lost.pop(cls) & self._store.cases.keys()):
                    self._again(now, path, known)

    def _again(self, now: float, path: str, known: _Class) -> None:
        """Evaluate an alert on the current values."""
        record = self._store.cases[path].record
        polled = known.resource(resource_path(record.cls, record.id))
        rule = known.rules.get(record.condition)
        if polled is None:
            self._leave(now, path, "gone")
        elif isinstance(rule, str):
            self._leave(now, path, "not_evaluable", rule)
        elif rule is not None:
            self._take(now, record.condition, rule, polled.resource, _reading(polled), new=False)

    def _pass_time(self, now: float) -> None:
        """Evaluate the conditions that use `now()`. For a resource that is not polled, this counts as a sample."""
        count = 0
        for known in self._classes.values():
            timed = [(name, rule) for name, rule in known.compiled() if rule.timed]
            for polled in known.resources() if timed else ():
                reading = _reading(polled)
                for name, rule in timed:
                    self._take(now, name, rule, polled.resource, reading, new=not polled.every and not rule.earlier)
                count += len(timed)
        self._clock_at = now + max(CLOCK_INTERVAL, count / CLOCK_RATE)


def _reading(polled: Polled) -> Reading:
    whole = {**polled.resource.key, **polled.resource.attributes, **polled.values}
    if polled.unreadable:
        return Reading(whole, True, reason=polled.reason)
    return Reading(whole, None if polled.every is not None and polled.read_at is None else False)


def _is_undecided(rule: Rule, reading: Reading) -> bool:
    selected = rule.selects(reading)
    return selected is None or (selected and rule.event(reading.attributes, reading.unreadable) is None)


def _storable(value: Any) -> Any:
    """Replace the numbers that JSON lacks with None."""
    if isinstance(value, Mapping):
        return {name: _storable(part) for name, part in value.items()}
    if isinstance(value, list | tuple):
        return [_storable(part) for part in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
