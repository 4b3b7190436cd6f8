"""Keep this node's alerts in the registry, recording each transition before its responses run.

Each alert has at most one unrecorded transition. A restart loses the sample history, but not the alert state or pending
responses, so an interrupted response runs again with the same number. The records of absent resources are pruned.
An alert ends when its rules change, and the record of a removed condition stays until that end is delivered.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping
from itertools import takewhile
from typing import Any

import msgspec
from covey.bus.machine import Effect, Notify, Send
from covey.components.management.alerts.definitions import (
    BUILT_IN_CONDITIONS,
    CONDITIONS_PREFIX,
    RECORDS_PREFIX,
    UNRESOLVED,
    Condition,
    Record,
    Result,
    Status,
    Transition,
)
from covey.components.management.alerts.messages import ConditionsChanged, ResponsesFinished
from covey.components.resources.local.registry_cache import Transaction
from covey.components.resources.local.registry_writer import REGISTRY, PendingRead, PendingWrite
from covey.components.resources.messages import CallFailed, ReadStored, StoredItems, Write, Written
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import is_cluster_id

from .delivery import DeliveryQueue
from .evaluation import Evaluator
from .recipients import Recipients

MAX_WRITES_IN_FLIGHT = 32
"""Maximum transactions in flight, so that a mass failure does not monopolize the registry."""

MAX_ABSENT_RECORDS = 1000
"""Records of absent resources that are kept for each condition. Resolved alerts are deleted first, then the oldest."""

ABSENT_RETENTION_SECONDS = 86_400.0
"""How long the record of a resolved alert outlives its resource."""

PRUNE_INTERVAL_SECONDS = 60.0


class RecordedTransition(msgspec.Struct, frozen=True):
    """A recorded transition: the body of `Notify("log_transition")`."""

    condition: Condition
    record: Record
    transition: Transition


class Alert(msgspec.Struct):
    """The state of one condition for one resource. `transition` and `results` are not yet in the registry.

    `revision` is 0 without a record. `needs_reevaluation` means that a later transition had to wait until `transition`
    was stored. `is_counted` means that the record counts this process's attempts, and `is_expired` that it is to be
    deleted.
    """

    record: Record
    revision: int = 0
    evaluator: Evaluator | None = None
    transition: Transition | None = None
    needs_reevaluation: bool = False
    results: dict[str, Result] = {}
    is_counted: bool = False
    is_expired: bool = False
    write: PendingWrite | None = None
    record_after_write: Record | None = None
    transition_in_write: Transition | None = None

    @property
    def reported_values(self) -> list[Mapping[str, Any]]:
        """The values of the open alert's transitions, newest first, including one that is not stored yet."""
        transitions = filter(None, (self.transition, *reversed(self.record.last)))
        return [each.values for each in takewhile(lambda each: each.status in UNRESOLVED, transitions)]

    def state(self, rules_digest: str) -> Status:
        """Return the alert's state, which resets when the definition digest `rules_digest` changes."""
        status = self.transition.status if self.transition is not None else self.record.status(rules_digest)
        return status if status in UNRESOLVED else "rearmed"


class AlertStore:
    """This node's alerts, by record path. `conditions` holds the definitions and their revisions."""

    def __init__(
        self, node: int, settings: Settings, next_id: Callable[[], str], format_time: Callable[[float], str]
    ) -> None:
        self.alerts_by_path: dict[str, Alert] = {}
        self.conditions: dict[str, tuple[Condition, int]] = {}
        self.recipients = Recipients(format_time)
        self.ready = False
        self.guards: Mapping[str, tuple[str, int]] = {}
        """What a write must also compare, for each cluster-scoped class that this node acts for."""
        self._own_classes: Collection[str] | None = None
        self._skipped_classes: set[str] = set()  # Those with records that are here, but were left to an actor.
        self._format_time = format_time
        self._definitions = ConditionsChanged({})
        self._node = node
        self._settings = settings
        self._next_id = next_id
        self._pending_read: PendingRead | None = None
        self._write_conflicts = 0
        self._dirty: OrderedDict[str, Alert] = OrderedDict()  # These may have writes or responses to start.
        self._paths_by_write_id: dict[str, str] = {}
        self._log_effects: list[Effect] = []
        self._deliveries = DeliveryQueue(next_id, format_time)
        self._absent_since: dict[str, float] = {}  # By the path of each alert whose resource does not exist.
        self._prune_at: float | None = None

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        pending = self._writes_in_flight() if self._pending_read is None else [self._pending_read]
        times = [self._deliveries.deadline, self.recipients.deadline, self._prune_at]
        times += [request.retry_at for request in pending]
        return min((time for time in times if time is not None), default=None)

    def set_definitions(self, now: float, message: ConditionsChanged) -> None:
        """Replace the definitions."""
        before, self._definitions = self._definitions, message
        self.conditions = dict(message.conditions)
        self.recipients.set_definitions(now, message, self._responses_in_use())
        self._deliveries.responses = self.recipients.responses
        for path, alert in list(self.alerts_by_path.items()):
            if alert.record.condition in message.undecodable:
                self.drop(path)
        self._dirty.update(self.alerts_by_path)
        is_outdated = (
            message.cleared_revision != before.cleared_revision
            or message.recovered_at > before.recovered_at
            or message.undecodable != before.undecodable
        )
        if is_outdated:
            self._pending_read = None  # Its response may be older than that change.
        if self.conditions and (not self.ready or is_outdated):
            self.reload(now)

    def set_own_classes(self, now: float, classes: Collection[str]) -> None:
        """Name the classes that this node evaluates. Its records about the cluster's other resources are left alone."""
        self._own_classes = classes
        for path, alert in list(self.alerts_by_path.items()):
            if self.is_left_to_actor(alert.record.cls, alert.record.id):
                self._skipped_classes.add(alert.record.cls)
                self.drop(path)
        if not self._skipped_classes.isdisjoint(classes):
            self.reload(now)

    def is_left_to_actor(self, cls: str, resource_id: str) -> bool:
        """Return whether a resource belongs to the cluster, and this node does not act for it."""
        return self._own_classes is not None and is_cluster_id(resource_id) and cls not in self._own_classes

    def definition(self, record: Record) -> tuple[Condition, int]:
        """Return a record's condition and its revision. One that is not evaluated here has rules that never apply."""
        if record.condition in self.conditions:
            return self.conditions[record.condition]
        revision = self._definitions.other_revisions.get(record.condition, 0)
        return Condition(record.cls, "", severity=record.severity), revision

    def reload(self, at: float) -> None:
        """Read the records from the registry. Writes wait until then."""
        if self._pending_read is None:
            self._pending_read = PendingRead(self._next_id(), at)

    def queue_transition(self, path: str, alert: Alert, transition: Transition) -> None:
        """Queue a transition, or mark the alert for another evaluation if one is already queued."""
        if alert.transition is not None:
            alert.needs_reevaluation = True
        else:
            alert.transition = transition
            self._dirty[path] = alert

    def mark_absent(self, now: float, path: str) -> None:
        """Note that an alert's resource does not exist, which lets its record expire."""
        self._absent_since.setdefault(path, now)
        if self._prune_at is None:
            self._prune_at = now + PRUNE_INTERVAL_SECONDS

    def mark_present(self, path: str) -> None:
        """Note that a resource exists."""
        if self._absent_since.pop(path, None) is not None:
            self.alerts_by_path[path].is_expired = False

    def drop_if_unused(self, path: str) -> None:
        """Forget an alert that has no record and nothing to write."""
        alert = self.alerts_by_path[path]
        if not alert.revision and alert.transition is None and alert.write is None:
            self.drop(path)

    def drop(self, path: str) -> None:
        """Forget an alert."""
        self._dirty.pop(path, None)
        self._absent_since.pop(path, None)
        self._deliveries.remove(path)
        del self.alerts_by_path[path]

    def handle_stored_items(self, message: StoredItems) -> list[str]:
        """Load this node's records, and return the paths of the alerts that must be evaluated again."""
        if self._pending_read is None or message.id != self._pending_read.id:
            return []
        self._pending_read, self.ready = None, True
        stored = {path: (value, revision) for path, value, revision in message.items}
        self._skipped_classes = set()
        changed = []
        for path, alert in self.alerts_by_path.items():
            if path not in stored and alert.revision:  # The record was purged.
                self._forget_record(path, alert)
                alert.transition = None
                changed.append(path)
        for path, (value, revision) in stored.items():
            record = msgspec.convert(value, Record)
            if record.condition in self._definitions.undecodable:
                continue
            if self.is_left_to_actor(record.cls, record.id):
                self._skipped_classes.add(record.cls)
                continue
            alert = self.alerts_by_path.setdefault(path, Alert(record))
            if alert.revision != revision:
                # Another process recorded the same transition, or an operator cleared the alert.
                status = record.status(self.definition(record)[0].rules_digest)
                if alert.transition is not None and status in ("cleared", alert.transition.status):
                    alert.transition = None
                changed.append(path)
            alert.record, alert.revision = record, revision
            self._dirty[path] = alert
        return changed

    def handle_write_result(self, now: float, message: Written) -> str | None:
        """Handle a transaction result, and return the path of the alert if it must be evaluated again."""
        path = self._paths_by_write_id.pop(message.id, "")
        alert = self.alerts_by_path.get(path)
        if alert is None or alert.write is None or alert.write.id != message.id:
            return None
        self._dirty[path] = alert
        record, alert.write, alert.record_after_write = alert.record_after_write, None, None
        if not message.succeeded:
            self._write_conflicts += 1
            self.reload(now + self._settings.backoff(self._write_conflicts) / 10)
            return None
        self._write_conflicts = 0
        if record is None:
            self._forget_record(path, alert)
            if path not in self._absent_since and alert.record.condition in self.conditions:
                return path
            self.drop(path)
            return None
        if alert.transition is alert.transition_in_write:
            alert.transition = None
        if record.number > alert.record.number:
            self._log_if_notable(record)
        alert.is_counted = True
        alert.record, alert.revision = record, message.revision
        needs_reevaluation, alert.needs_reevaluation = alert.needs_reevaluation, False
        return path if needs_reevaluation else None

    def handle_call_failure(self, now: float, message: CallFailed) -> None:
        """Schedule a retry of a failed registry request."""
        alert = self.alerts_by_path.get(self._paths_by_write_id.get(message.id, ""))
        pending: PendingRead | PendingWrite | None = alert.write if alert is not None else None
        if pending is None:
            self._paths_by_write_id.pop(message.id, None)  # Its condition was removed.
        if self._pending_read is not None and message.id == self._pending_read.id:
            pending = self._pending_read
        if pending is not None:
            pending.failures += 1
            pending.retry_at = now + self._settings.backoff(pending.failures) * self._settings.write_jitter

    def handle_response_outcomes(self, now: float, message: ResponsesFinished) -> None:
        """Queue the result of an attempt for the registry."""
        if (finished := self._deliveries.handle_outcome(now, message)) is not None:
            path, result = finished
            alert = self._dirty[path] = self.alerts_by_path[path]
            alert.results = {**alert.results, result.response: result}

    def tick(self, now: float) -> list[Effect]:
        """Write transitions and start the responses that are due. Recorded ones start even without the registry."""
        effects, self._log_effects = self._log_effects, []
        if self._prune_at is not None and self._prune_at <= now:
            self._expire_absent(now)
        clock_due_at = self.recipients.deadline
        if clock_due_at is not None and clock_due_at <= now and self.recipients.follow_clock(now):
            self._dirty.update(self.alerts_by_path)
        if self._pending_read is None:
            for write in self._writes_in_flight():
                effects += self._send_if_due(now, write)
            while self._dirty and len(self._paths_by_write_id) < MAX_WRITES_IN_FLIGHT:
                path, alert = self._dirty.popitem(last=False)
                effects += self._start_write(now, path, alert)
                if alert.is_counted:  # Otherwise a command that kills this process would run at every start.
                    condition = self.recipients.for_reminders(alert.record, self.definition(alert.record)[0])
                    self._deliveries.update(now, path, condition, alert.record)
        elif self._pending_read.retry_at <= now:
            self._pending_read.retry_at = now + self._settings.write_deadline
            effects.append(Send(REGISTRY, ReadStored(self._pending_read.id, f"{RECORDS_PREFIX}{self._node}/")))
        return effects + [Notify("respond", attempt) for attempt in self._deliveries.tick(now)]

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        self._deliveries.check_invariants()
        assert self._absent_since.keys() <= self.alerts_by_path.keys(), "an absent resource has no alert"
        for path, alert in self.alerts_by_path.items():
            assert path.startswith(f"{RECORDS_PREFIX}{self._node}/{alert.record.condition}/"), f"{path} is misplaced"
            has_unrecorded_change = alert.transition is not None or alert.results
            assert not has_unrecorded_change or path in self._dirty or alert.write, f"{path} has an unscheduled write"

    def _log_if_notable(self, record: Record) -> None:
        condition, _ = self.definition(record)
        built_in = BUILT_IN_CONDITIONS.get(record.condition)
        if record.last[-1].extended_status or (built_in and built_in.rules_digest == condition.rules_digest):
            self._log_effects.append(Notify("log_transition", RecordedTransition(condition, record, record.last[-1])))

    def _responses_in_use(self) -> set[str]:
        """Return the names of the responses that were told an alert's start but not its end, or await a delivery.

        Both an alert's stored record and the record that is being written (`record_after_write`) are considered.
        """
        names: set[str] = set()
        for alert in self.alerts_by_path.values():
            for record in filter(None, (alert.record, alert.record_after_write)):
                due_by_response = record.oldest_due()
                names.update(record.open_responses, due_by_response.keys())
        return names

    def _writes_in_flight(self) -> list[PendingWrite]:
        pending_alerts = [self.alerts_by_path.get(path) for path in self._paths_by_write_id.values()]
        return [alert.write for alert in pending_alerts if alert is not None and alert.write is not None]

    def _forget_record(self, path: str, alert: Alert) -> None:
        alert.record = msgspec.structs.replace(
            alert.record, state="rearmed", last=(), failures={}, notified=(), sent=()
        )
        alert.revision, alert.results, alert.is_expired = 0, {}, False
        self._deliveries.remove(path)

    def _expire_absent(self, now: float) -> None:
        """Choose the records of absent resources to delete. One with pending responses stays until they end."""
        self._prune_at = now + PRUNE_INTERVAL_SECONDS if self._absent_since else None
        candidates: dict[str, list[tuple[bool, str, str]]] = {}
        for path in self._absent_since:
            record = self.alerts_by_path[path].record
            if record.last and not record.due:
                is_unresolved = record.is_unresolved
                candidates.setdefault(record.condition, []).append((is_unresolved, record.last[-1].at, path))
        for entries in candidates.values():
            for rank, (is_unresolved, _, path) in enumerate(sorted(entries, reverse=True)):
                is_old = not is_unresolved and now - self._absent_since[path] >= ABSENT_RETENTION_SECONDS
                if is_old or rank >= MAX_ABSENT_RECORDS:
                    alert = self._dirty[path] = self.alerts_by_path[path]
                    alert.is_expired = True

    def _start_write(self, now: float, path: str, alert: Alert) -> list[Effect]:
        """Write what the registry lacks, unless a write for this alert is in flight."""
        if alert.write is not None:
            return []
        name = alert.record.condition
        condition, definition_revision = self.definition(alert.record)
        # The definition is compared too, so a changed or removed one cannot fire.
        compare: tuple[tuple[str, int], ...] = (
            (path, alert.revision),
            (f"{CONDITIONS_PREFIX}{name}", definition_revision),
        )
        if guard := self.guards.get(alert.record.cls):
            compare += (guard,)
        record = self._next_record(now, alert, condition)
        alert.transition_in_write = alert.transition
        is_unwanted = alert.is_expired or name not in self.conditions
        if is_unwanted and alert.transition is None and record.is_settled:
            alert.record_after_write, transaction = None, Transaction(compare, (), (path,))
        elif record != alert.record:
            alert.record_after_write = record
            transaction = Transaction(compare, ((path, msgspec.to_builtins(record)),))
        else:
            alert.results, alert.is_counted = {}, True
            return []
        alert.write = PendingWrite(self._next_id(), transaction, now)
        self._paths_by_write_id[alert.write.id] = path
        return self._send_if_due(now, alert.write)

    def _next_record(self, now: float, alert: Alert, condition: Condition) -> Record:
        """Return an alert's record with everything that is not stored yet."""
        record = alert.record
        for result in alert.results.values():
            record = record.with_result(result)
        if not alert.is_counted:
            record = record.with_attempt_counted(self._deliveries.interrupted_commands(now, record))
        if record.is_unresolved and (reason := self._reason_to_end(alert, condition)):
            record = record.with_end(condition.rules_digest, self._format_time(now), reason)
        if alert.transition is not None:
            record = self.recipients.with_transition(now, record, condition, alert.transition)
        return self.recipients.reconcile(now, record, condition)

    def _reason_to_end(self, alert: Alert, condition: Condition) -> str:
        """Return why an unresolved alert cannot continue, or "" if it can."""
        name = alert.record.condition
        if name not in self.conditions and name not in self._definitions.other_revisions:
            return "the condition was undefined"
        if alert.record.rules_digest != condition.rules_digest:
            return "the condition was changed"
        if alert.is_expired and alert.record.open_responses:
            return f"more than {MAX_ABSENT_RECORDS} resources of the condition are gone"
        return ""

    def _send_if_due(self, now: float, write: PendingWrite) -> list[Effect]:
        if write.retry_at > now:
            return []
        write.retry_at = now + self._settings.write_deadline
        transaction = write.transaction
        return [Send(REGISTRY, Write(write.id, transaction.compare, transaction.puts, transaction.deletes))]
