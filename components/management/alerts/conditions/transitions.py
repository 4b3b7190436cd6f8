"""Decide when the conditions of this node's resources change state.

An alert that fired ends as `rearmed` only on values that were read. It becomes `gone` if its resource disappears, and
`not_evaluable` if its expressions no longer fit the class. From both states it continues once it can be evaluated
again. When a `for` period ends between polls, the resource is read again.
"""

import heapq
import math
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any, Protocol

import msgspec
from covey.bus.machine import Effect, Notify
from covey.components.management.alerts.definitions import (
    EVERY_CLASS,
    UNRESOLVED,
    Record,
    Status,
    Transition,
    record_path,
)
from covey.components.management.alerts.messages import ConditionsChanged, ResponsesFinished, Undecided
from covey.components.resources.local.polling import PolledResource, Poller
from covey.components.resources.local.registry_cache import Resource
from covey.components.resources.local.supervision import ControllerSupervisor
from covey.components.resources.local.validation import LocalClass
from covey.components.resources.machine import ResourcesMachine
from covey.components.resources.messages import CallFailed, StoredItems, Written
from covey.components.resources.settings import Settings
from covey.config.expressions import evaluators
from covey.controllers.schema.classes import CLUSTER_SCOPE, ClassDescription, is_cluster_id, resource_path
from covey.errors import BadExpression

from .alert_store import Alert, AlertStore
from .evaluation import Evaluator, Reading, Rule, is_unreliable
from .recipients import RECOVERED_REASON

CLOCK_INTERVAL_SECONDS = 1.0
"""Seconds between evaluations of the conditions that use `now()`."""

MAX_CLOCK_EVALUATIONS_PER_SECOND = 1000.0
"""Maximum evaluations per second for such conditions. With more resources, the interval grows."""


class _DiscoveryFailure(msgspec.Struct, frozen=True):
    """The classes that a discovery failed for, and those that were described then. "" stands for all others."""

    failed: frozenset[str]
    described: frozenset[str]

    def covers(self, cls: str) -> bool:
        return (cls if cls in self.described else "") in self.failed


class ResourceOwner(Protocol):
    """Whatever provides the resources of some classes, usually a controller."""

    poller: Poller
    classes: dict[str, LocalClass]

    def has_listed(self, cls: str) -> bool:
        """Whether the resources of a class are current."""


class CompiledClass(msgspec.Struct):
    """A local class with its conditions, compiled. A string is the reason why one does not compile."""

    owner: ResourceOwner
    description: ClassDescription
    undiscovered: dict[str, PolledResource]
    """The stored resources, while the controller has failed without ever discovering this class."""
    rules: dict[str, Rule | str] = {}

    def can_share_rules_with(self, other: CompiledClass) -> bool:
        return self.description == other.description and bool(self.undiscovered) == bool(other.undiscovered)

    def resource(self, path: str) -> PolledResource | None:
        return (self.undiscovered or self.owner.poller.resources).get(path)

    def resources(self) -> list[PolledResource]:
        candidates = (self.undiscovered or self.owner.poller.resources).values()
        return [polled for polled in candidates if polled.resource.cls == self.description.name]

    def valid_rules(self) -> Iterator[tuple[str, Rule]]:
        return ((name, rule) for name, rule in self.rules.items() if isinstance(rule, Rule))


class AlertTracker:
    """Evaluates the conditions and queues their transitions in an `AlertStore`."""

    def __init__(
        self,
        node: int,
        settings: Settings,
        next_id: Callable[[], str],
        controllers: Mapping[str, ControllerSupervisor],
        stored: Callable[[str], list[Resource]],
        format_time: Callable[[float], str],
    ) -> None:
        """`stored` returns a controller's resources in the registry. `format_time` gives the wall clock in RFC 3339."""
        self._store = AlertStore(node, settings, next_id, format_time)
        self._node = node
        self._controllers = controllers
        self._stored_resources = stored
        self._undiscovered: dict[str, dict[str, PolledResource]] = {}  # By controller and path.
        self._discovery_failures: dict[str, _DiscoveryFailure | None] = {}  # None means that all classes failed.
        self._format_time = format_time
        self._classes: dict[str, CompiledClass] = {}
        self._compiled_for: list[object] | None = None  # The controllers' classes at the last compilation.
        self._samples: list[tuple[Resource, Reading | None]] = []
        self._to_reevaluate: dict[str, set[str]] = {}  # Record paths by class. Their resources may be gone.
        self._timers: dict[str, float] = {}
        self._timer_heap: list[tuple[float, str]] = []  # Only entries that match `_timers` are valid.
        self._next_clock_tick_at: float | None = None
        self._wall_time: datetime | None = None
        self._followed_roles: list[object] | None = None  # What `_follow_terms` has last seen of the controllers.

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        if not self._store.ready:
            return self._store.deadline
        while self._timer_heap and self._timers.get(self._timer_heap[0][1]) != self._timer_heap[0][0]:
            heapq.heappop(self._timer_heap)
        times = [self._store.deadline, self._next_clock_tick_at, 0.0 if self._samples else None]
        times.append(self._timer_heap[0][0] if self._timer_heap else None)
        return min((time for time in times if time is not None), default=None)

    def undecided(self) -> list[Undecided]:
        """Count the resources that a condition lacks values for."""
        entries: dict[tuple[str, bool], Undecided] = {}
        for cls, compiled_class in self._classes.items():
            rules = [(name, rule) for name, rule in compiled_class.valid_rules() if rule.condition.cls != EVERY_CLASS]
            for polled in compiled_class.resources() if rules else ():
                reading = _current_reading(polled)
                for name, rule in rules:
                    names = rule.missing_attributes(reading) if reading.unreadable is not None else []
                    if names and _is_undecided(rule, reading):
                        initial = Undecided(name, bool(reading.unreadable), names, reading.reason, 0, [])
                        entry = entries.setdefault((name, initial.unreadable), initial)
                        entry.count += 1
                        path = record_path(self._node, name, rule.condition, cls, polled.resource.id)
                        if path in self._store.alerts_by_path:
                            entry.ids.append(polled.resource.id)
        return list(entries.values())

    def queue_sample(self, kind: str, polled: PolledResource) -> None:
        """Queue a sample or a removal for the next `tick`."""
        if self._store.ready:
            self._samples.append((polled.resource, None if kind == "gone" else _current_reading(polled)))

    def set_conditions(self, now: float, message: ConditionsChanged) -> None:
        """Update the definitions. A condition is reset only if its evaluation rules changed."""
        for name, (before, _) in self._store.conditions.items():
            current = message.conditions.get(name)
            if current is None or current[0].rules_digest != before.rules_digest:
                self._reset_condition(name)
        if message.recovered_at > self._store.recipients.recovered_at:
            self._classes = {}  # Every resource is evaluated again.
        self._store.set_definitions(now, message)
        self._compiled_for = None

    def reload(self, now: float) -> None:
        """Read the records again, because another node has changed them."""
        if self._store.conditions:
            self._store.reload(now)

    def handle(self, now: float, input: object) -> None:
        """Process new definitions, the outcome of a response, or a response of the registry. Ignore other input."""
        changed_paths: list[str] = []
        match input:
            case ConditionsChanged():
                self.set_conditions(now, input)
            case ResponsesFinished():
                self._store.handle_response_outcomes(now, input)
            case StoredItems():
                changed_paths = self._store.handle_stored_items(input)
            case Written():
                if (path := self._store.handle_write_result(now, input)) is not None:
                    changed_paths = [path]
            case CallFailed():
                self._store.handle_call_failure(now, input)
        for path in changed_paths:
            self._to_reevaluate.setdefault(self._store.alerts_by_path[path].record.cls, set()).add(path)

    def tick(self, now: float) -> list[Effect]:
        """Evaluate queued samples, write transitions and start pending responses."""
        effects: list[Effect] = []
        self._follow_terms(now)
        if self._store.ready:
            self._wall_time = None
            new_rules = self._compile_rules(now, effects)
            samples, self._samples = self._samples, []
            for resource, reading in samples:
                self._handle_sample(now, resource, reading, new_rules)
            while self._timer_heap and self._timer_heap[0][0] <= now:
                at, path = heapq.heappop(self._timer_heap)
                if self._timers.get(path) == at:
                    self._handle_timer(now, path)
            self._reevaluate_changed(now)
            if self._next_clock_tick_at is not None and self._next_clock_tick_at <= now:
                self._evaluate_clock_rules(now)
        return effects + self._store.tick(now)

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        self._store.check_invariants()
        assert self._timers.keys() <= self._store.alerts_by_path.keys(), "a timer has no alert"

    def _follow_terms(self, now: float) -> None:
        """Keep the alerts of cluster-scoped resources only while this node acts for them."""
        owners = self._controllers.values()
        roles: list[object] = [part for owner in owners for part in (owner.classes, owner.role.term)]
        if roles == self._followed_roles:
            return
        self._followed_roles = roles
        terms = [owner.role.term for owner in owners if owner.role.term]
        self._store.guards = {cls: term.guard for term in terms for cls in term.classes}
        self._store.set_own_classes(now, {cls for owner in owners for cls in owner.classes.keys() - owner.role.standby})
        self._timers = {path: at for path, at in self._timers.items() if path in self._store.alerts_by_path}

    def _compile_rules(self, now: float, effects: list[Effect]) -> set[Rule]:
        """Compile what is new after a change of the definitions or classes, evaluate it, and return those rules."""
        if not self._needs_compiling(now):
            return set()
        previous_classes = self._classes
        self._classes = {entry.description.name: entry for entry in self._local_classes()}
        new_rules: set[Rule] = set()
        for cls, compiled_class in self._classes.items():
            previous = previous_classes.get(cls)
            if previous is not None and previous.can_share_rules_with(compiled_class):
                compiled_class.rules = previous.rules
            else:
                alerts = self._store.alerts_by_path
                self._to_reevaluate[cls] = {path for path, alert in alerts.items() if alert.record.cls == cls}
            new_rules |= self._compile_missing_rules(now, compiled_class, effects)
        uses_clock = any(rule.uses_clock for entry in self._classes.values() for _, rule in entry.valid_rules())
        self._next_clock_tick_at = now + CLOCK_INTERVAL_SECONDS if uses_clock else None
        return new_rules

    def _needs_compiling(self, now: float) -> bool:
        """Return whether the definitions or classes have changed since the last call."""
        previous = self._compiled_for
        self._compiled_for = [owner.classes for owner in self._controllers.values()]
        if self._update_undiscovered(now) or previous is None:
            return True
        # This runs at every step. A controller replaces its table of classes, so comparing identities is enough.
        return list(map(id, previous)) != list(map(id, self._compiled_for))

    def _compile_missing_rules(self, now: float, compiled_class: CompiledClass, effects: list[Effect]) -> set[Rule]:
        """Compile and evaluate the conditions that a class has no rule for yet, and return the new rules."""
        cls = compiled_class.description.name
        new_rules = set()
        for name, (condition, _) in self._store.conditions.items():
            applies = condition.covers(cls) if cls in compiled_class.owner.classes else condition.cls == EVERY_CLASS
            if not applies or name in compiled_class.rules:
                continue
            try:
                rule = compiled_class.rules[name] = Rule(condition, compiled_class.description)
            except BadExpression as error:
                compiled_class.rules[name] = reason = error.message.partition("\n")[0]
                effects.append(Notify("bad_condition", {"name": name, "reason": reason}))
                self._suspend_alerts(now, name, cls, reason)
                continue
            new_rules.add(rule)
            for polled in compiled_class.resources():
                self._evaluate(now, name, rule, polled.resource, _current_reading(polled))
        return new_rules

    def _update_undiscovered(self, now: float) -> bool:
        """Track the classes that fail before their first discovery, and return whether anything changed."""
        before, self._discovery_failures = self._discovery_failures, {}
        for name, owner in self._controllers.items():
            if owner.undiscovered:
                self._discovery_failures[name] = _DiscoveryFailure(
                    frozenset(owner.undiscovered), frozenset(owner.classes)
                )
            elif name in before and not owner.has_discovered:  # It is restarting.
                self._discovery_failures[name] = before[name]
            elif owner.state == "failed" and not owner.has_discovered and not owner.poller.resources:
                self._discovery_failures[name] = None
        if before == self._discovery_failures:
            return False
        self._undiscovered = {
            name: self._load_undiscovered(now, name, failure) for name, failure in self._discovery_failures.items()
        }
        return True

    def _load_undiscovered(self, now: float, name: str, failure: _DiscoveryFailure | None) -> dict[str, PolledResource]:
        """Return the stored resources of the failed classes that the controller knows nothing about."""
        owner, since = self._controllers[name], self._format_time(now)
        discovered_classes = {polled.resource.cls for polled in owner.poller.resources.values()}
        return {
            resource.path: PolledResource(resource, None, now, reason=owner.reason, unreadable_since=since)
            for resource in self._stored_resources(name)
            if not is_cluster_id(resource.id)  # Another node takes these over.
            if resource.cls not in discovered_classes and (failure is None or failure.covers(resource.cls))
        }

    def _local_classes(self) -> Iterator[CompiledClass]:
        """Yield the classes, with a placeholder for each one whose controller failed before it described it."""
        described = {cls for owner in self._controllers.values() for cls in owner.classes}
        for name, owner in self._controllers.items():
            undiscovered: dict[str, dict[str, PolledResource]] = {}
            for path, polled in self._undiscovered.get(name, {}).items():
                undiscovered.setdefault(polled.resource.cls, {})[path] = polled
            for cls, compiled_class in owner.classes.items():
                yield CompiledClass(owner, compiled_class.description, undiscovered.get(cls, {}))
            for cls in sorted(undiscovered.keys() - described):
                placeholder = ClassDescription(name=cls, version=0, controller=name, key=(), attributes=())
                yield CompiledClass(owner, placeholder, undiscovered[cls])

    def _suspend_alerts(self, now: float, name: str, cls: str, reason: str) -> None:
        for path, alert in list(self._store.alerts_by_path.items()):
            if (alert.record.condition, alert.record.cls) == (name, cls):
                self._stop_evaluating(now, path, "not_evaluable", reason)

    def _reset_condition(self, name: str) -> None:
        for compiled_class in self._classes.values():
            compiled_class.rules.pop(name, None)
        for path, alert in list(self._store.alerts_by_path.items()):
            if alert.record.condition == name:
                alert.evaluator = alert.transition = None
                self._timers.pop(path, None)

    def _handle_sample(self, now: float, resource: Resource, reading: Reading | None, new_rules: set[Rule]) -> None:
        if self._store.is_left_to_actor(resource.cls, resource.id):
            return  # The term has ended since the sample was queued.
        if reading is None:
            for name, (condition, _) in self._store.conditions.items():
                if condition.covers(resource.cls):
                    self._handle_absence(now, record_path(self._node, name, condition, resource.cls, resource.id))
        elif resource.cls in self._classes:
            for name, rule in self._classes[resource.cls].valid_rules():
                if rule not in new_rules:  # New rules were already evaluated on the current values.
                    self._evaluate(now, name, rule, resource, reading)

    def _evaluate(
        self, now: float, name: str, rule: Rule, resource: Resource, reading: Reading, is_new_sample: bool = True
    ) -> None:
        if resource.version != self._classes[resource.cls].description.version:
            # Values of another class version may have other units, so only the key can be trusted.
            reading = Reading(resource.key, reading.unreadable or None, reason=reading.reason)
        if rule.uses_clock:
            self._wall_time = self._wall_time or evaluators.parse_timestamp(self._format_time(now))
            reading = reading._replace(at=self._wall_time)
        path = record_path(self._node, name, rule.condition, resource.cls, resource.id)
        self._store.mark_present(path)
        selected = rule.selects(reading)
        if not selected:
            if selected is False and rule.select is not None and not is_unreliable(rule.select, reading):
                self._stop_evaluating(now, path, "rearmed", "the condition no longer selects the resource")
            return
        alert = self._store.alerts_by_path.get(path)
        is_in_doubt = self._is_in_doubt(now, rule, resource, reading, alert.record if alert else None)
        if alert is None:
            needs_state = rule.has_history or is_in_doubt
            if not needs_state and not rule.event(reading.attributes, reading.unreadable, reading.at):
                return  # A healthy resource needs no state.
            node = self._node_of(resource)
            alert = Alert(Record(name, rule.rules_digest, resource.cls, resource.id, resource.key, node))
            self._store.alerts_by_path[path] = alert
        if alert.evaluator is None or alert.evaluator.rule is not rule:
            alert.evaluator = Evaluator(rule)
        before = alert.state(rule.rules_digest)
        after = alert.evaluator.evaluate(now, reading, "fired" if before in UNRESOLVED else "rearmed", is_new_sample)
        fires_at = alert.evaluator.fires_at
        must_restate = is_in_doubt and fires_at is None and not reading.unreadable
        fires_again = before == after == "fired" and self._has_new_incident(rule, alert, reading)
        if after is not None and (after != before or fires_again or must_restate):
            values = _to_json_value(self._values_to_report(alert.evaluator, reading))
            reason = RECOVERED_REASON if after == before and not fires_again else reading.reason
            transition = Transition.to(after, self._format_time(now), values, reason)
            if before == "rearmed":
                alert.record = msgspec.structs.replace(alert.record, node=self._node_of(resource))
            self._store.queue_transition(path, alert, transition)
        if fires_at is None or fires_at <= now:
            self._timers.pop(path, None)
        elif self._timers.get(path) != fires_at:
            self._timers[path] = fires_at
            heapq.heappush(self._timer_heap, (fires_at, path))
        if fires_at is None and not rule.has_history:
            self._store.drop_if_unused(path)

    def _is_in_doubt(self, now: float, rule: Rule, resource: Resource, reading: Reading, record: Record | None) -> bool:
        """Return whether a recovery may have left an alert open at a receiver."""
        if not self._store.recipients.is_in_doubt(now, rule.condition, resource.id, record):
            return False
        return (record is not None and record.is_unresolved) or self._can_ever_fire(rule, reading)

    def _has_new_incident(self, rule: Rule, alert: Alert, reading: Reading) -> bool:
        """Return whether an open alert must be sent again, because it has an incident or a cause that is new."""
        return False

    def _can_ever_fire(self, rule: Rule, reading: Reading) -> bool:
        """Return False if no values of a resource could make a rule fire."""
        return True

    def _node_of(self, resource: Resource) -> int:
        """Return the node that an alert is about."""
        return CLUSTER_SCOPE if is_cluster_id(resource.id) else self._node

    def _values_to_report(self, evaluator: Evaluator, reading: Reading) -> Mapping[str, Any]:
        """Return the values to record with a transition."""
        return evaluator.values

    def _status_when_absent(self, record: Record) -> Status | None:
        """Return the state of an active alert whose resource is not listed, or None if that proves nothing yet."""
        return "gone"

    def _handle_absence(self, now: float, path: str) -> None:
        alert = self._store.alerts_by_path.get(path)
        if alert is None:
            return
        if status := self._status_when_absent(alert.record):
            self._store.mark_absent(now, path)
            self._stop_evaluating(now, path, status, "it is no longer listed" if status == "rearmed" else "")
        else:
            self._to_reevaluate.setdefault(alert.record.cls, set()).add(path)

    def _stop_evaluating(self, now: float, path: str, status: Status, reason: str = "") -> None:
        """Stop evaluating an alert. If it is unresolved, it moves to `status`."""
        alert = self._store.alerts_by_path.get(path)
        if alert is None:
            return
        alert.evaluator = None
        self._timers.pop(path, None)
        before = alert.state(self._store.definition(alert.record)[0].rules_digest)
        if before in UNRESOLVED and before != status and (before, status) != ("gone", "not_evaluable"):
            self._store.queue_transition(path, alert, Transition.to(status, self._format_time(now), reason=reason))
        self._store.drop_if_unused(path)

    def _handle_timer(self, now: float, path: str) -> None:
        """End a `for` period: confirm it with a new read if one is possible, otherwise with the current values."""
        del self._timers[path]
        record = self._store.alerts_by_path[path].record
        compiled_class, resource = self._classes.get(record.cls), resource_path(record.cls, record.id)
        if compiled_class is None or (polled := compiled_class.resource(resource)) is None:
            return
        if polled.unreadable or not compiled_class.owner.poller.request_read(resource):
            self._reevaluate(now, path, compiled_class)

    def _reevaluate_changed(self, now: float) -> None:
        """Evaluate the alerts whose records changed, once their class has been discovered."""
        for cls in list(self._to_reevaluate):
            compiled_class = self._classes.get(cls)
            if compiled_class is not None and compiled_class.owner.has_listed(cls):
                for path in sorted(self._to_reevaluate.pop(cls) & self._store.alerts_by_path.keys()):
                    self._reevaluate(now, path, compiled_class)

    def _reevaluate(self, now: float, path: str, compiled_class: CompiledClass) -> None:
        """Evaluate an alert on the current values."""
        record = self._store.alerts_by_path[path].record
        polled = compiled_class.resource(resource_path(record.cls, record.id))
        rule = compiled_class.rules.get(record.condition)
        if polled is None:
            self._handle_absence(now, path)
        elif isinstance(rule, str):
            self._stop_evaluating(now, path, "not_evaluable", rule)
        elif rule is not None:
            self._evaluate(now, record.condition, rule, polled.resource, _current_reading(polled), is_new_sample=False)

    def _evaluate_clock_rules(self, now: float) -> None:
        """Evaluate the conditions that use `now()`. For a resource that is not polled, this counts as a sample."""
        count = 0
        for compiled_class in self._classes.values():
            clock_rules = [(name, rule) for name, rule in compiled_class.valid_rules() if rule.uses_clock]
            for polled in compiled_class.resources() if clock_rules else ():
                reading = _current_reading(polled)
                for name, rule in clock_rules:
                    is_new_sample = not polled.poll_interval and not rule.previous_value_names
                    self._evaluate(now, name, rule, polled.resource, reading, is_new_sample)
                count += len(clock_rules)
        self._next_clock_tick_at = now + max(CLOCK_INTERVAL_SECONDS, count / MAX_CLOCK_EVALUATIONS_PER_SECOND)


def track_alerts(machine: ResourcesMachine) -> AlertTracker:
    """Return a tracker that follows the resources of a state machine."""
    controllers, stored = machine.installed_controllers, machine.writer.resources
    tracker = AlertTracker(machine.node, machine.settings, machine.next_id, controllers, stored, machine.format_time)
    machine.followers.append(tracker)
    return tracker


def _current_reading(polled: PolledResource) -> Reading:
    attributes = {**polled.resource.key, **polled.resource.attributes, **polled.values}
    if polled.unreadable:
        return Reading(attributes, True, reason=polled.reason)
    return Reading(attributes, None if polled.poll_interval is not None and polled.read_at is None else False)


def _is_undecided(rule: Rule, reading: Reading) -> bool:
    selected = rule.selects(reading)
    return selected is None or (selected and rule.event(reading.attributes, reading.unreadable) is None)


def _to_json_value(value: Any) -> Any:
    """Replace the numbers that JSON lacks with None."""
    if isinstance(value, Mapping):
        return {name: _to_json_value(part) for name, part in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json_value(part) for part in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
