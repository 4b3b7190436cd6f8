"""Keep this node's alerts in the registry, recording each transition before its responses run.

Each alert has at most one unrecorded transition. A restart loses the sample history, but not the alert state or pending
responses. An interrupted response may therefore run again with the same number, up to a limit on attempts.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping

import msgspec

from ....bus.machine import Effect, Notify, Send
from ..local.registry_cache import Transaction
from ..local.registry_writer import REGISTRY, PendingRead, PendingWrite
from ..messages import CallFailed, ReadStored, ResponsesFinished, StoredItems, Write, Written
from ..model.condition_definitions import (
    BUILT_IN_CONDITIONS,
    CONDITIONS_PREFIX,
    RECORDS_PREFIX,
    UNRESOLVED,
    Condition,
    Record,
    Status,
    Transition,
)
from ..settings import Settings
from .evaluation import Evaluator

MAX_WRITES_IN_FLIGHT = 32
"""Maximum transactions in flight, so that a mass failure does not monopolize the registry."""


class PendingResponses(msgspec.Struct, frozen=True):
    """A recorded transition: the body of `Notify("respond")` and `Notify("log_transition")`."""

    path: str
    condition: Condition
    record: Record
    transition: Transition


class Alert(msgspec.Struct):
    """The state of one condition for one resource. `transition` and `outcomes` are not yet in the registry.

    `revision` is 0 without a record. `started_responses` holds the numbers of the transitions whose responses this
    process started, and `counted_attempts` those whose attempt is recorded. `needs_reevaluation` means that a
    later transition had to wait until `transition` was stored.
    """

    record: Record
    revision: int = 0
    evaluator: Evaluator | None = None
    transition: Transition | None = None
    needs_reevaluation: bool = False
    outcomes: dict[int, dict[str, str]] = {}
    started_responses: set[int] = set()
    counted_attempts: set[int] = set()
    write: PendingWrite | None = None
    record_after_write: Record | None = None

    def state(self, rules_digest: str) -> Status:
        """Return the alert's state, which resets when the definition digest `rules_digest` changes."""
        status = self.transition.status if self.transition is not None else self.record.status(rules_digest)
        return status if status in UNRESOLVED else "rearmed"


class AlertStore:
    """This node's alerts, by record path. `conditions` holds the definitions and their revisions."""

    def __init__(self, node: int, settings: Settings, next_id: Callable[[], str]) -> None:
        self.alerts_by_path: dict[str, Alert] = {}
        self.conditions: dict[str, tuple[Condition, int]] = {}
        self.ready = False
        self._node = node
        self._settings = settings
        self._next_id = next_id
        self._pending_read: PendingRead | None = None
        self._write_conflicts = 0
        self._dirty: OrderedDict[str, Alert] = OrderedDict()  # These may have writes or responses to start.
        self._paths_by_write_id: dict[str, str] = {}
        self._log_effects: list[Effect] = []

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        if self._pending_read is not None:
            return self._pending_read.retry_at
        return min((write.retry_at for write in self._writes_in_flight()), default=None)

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

    def drop_if_unused(self, path: str) -> None:
        """Forget an alert that has no record and nothing to write."""
        alert = self.alerts_by_path[path]
        if not alert.revision and alert.transition is None and alert.write is None:
            self.drop(path)

    def drop(self, path: str) -> None:
        """Forget an alert."""
        self._dirty.pop(path, None)
        del self.alerts_by_path[path]

    def handle_stored_items(self, message: StoredItems) -> list[str]:
        """Load this node's records, and return the paths of the alerts that must be evaluated again."""
        if self._pending_read is None or message.id != self._pending_read.id:
            return []
        self._pending_read, self.ready = None, True
        stored = {path: (value, revision) for path, value, revision in message.items}
        changed = []
        for path, alert in self.alerts_by_path.items():
            if path not in stored and alert.revision:  # The record was purged.
                alert.record, alert.revision = msgspec.structs.replace(alert.record, state="rearmed", last=()), 0
                alert.transition, alert.started_responses = None, set()
                changed.append(path)
        for path, (value, revision) in stored.items():
            record = msgspec.convert(value, Record)
            if record.condition not in self.conditions:
                continue
            alert = self.alerts_by_path.setdefault(path, Alert(record))
            if alert.revision != revision:
                # Another process recorded the same transition, or an operator cleared the alert.
                status = record.status(self.conditions[record.condition][0].rules_digest)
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
        assert record is not None
        self._write_conflicts = 0
        if record.number > alert.record.number:
            alert.transition = None
            self._log_if_notable(path, record)
        due = {transition.number: transition.due for transition in record.due}
        alert.counted_attempts = set(due)
        unrecorded = {
            number: _select_outcomes(outcomes, due.get(number, ())) for number, outcomes in alert.outcomes.items()
        }
        alert.outcomes = {number: outcomes for number, outcomes in unrecorded.items() if outcomes}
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

    def handle_response_outcomes(self, message: ResponsesFinished) -> None:
        """Record response outcomes."""
        alert = self.alerts_by_path.get(message.path)
        if alert is not None:
            known = alert.outcomes.get(message.number, {})
            alert.outcomes = {**alert.outcomes, message.number: {**known, **message.outcomes}}
            self._dirty[message.path] = alert

    def tick(self, now: float) -> list[Effect]:
        """Write transitions and start pending responses."""
        effects, self._log_effects = self._log_effects, []
        if self._pending_read is not None:
            if self._pending_read.retry_at <= now:
                self._pending_read.retry_at = now + self._settings.write_deadline
                effects.append(Send(REGISTRY, ReadStored(self._pending_read.id, f"{RECORDS_PREFIX}{self._node}/")))
            return effects
        for write in self._writes_in_flight():
            effects += self._send_if_due(now, write)
        while self._dirty and len(self._paths_by_write_id) < MAX_WRITES_IN_FLIGHT:
            path, alert = self._dirty.popitem(last=False)
            effects += self._start_responses(path, alert)
            effects += self._start_write(now, path, alert)
        return effects

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for path, alert in self.alerts_by_path.items():
            assert path.startswith(f"{RECORDS_PREFIX}{self._node}/{alert.record.condition}/"), f"{path} is misplaced"
            assert alert.record.condition in self.conditions, f"{path}: undefined condition"
            has_unrecorded_change = alert.transition is not None or alert.outcomes
            assert not has_unrecorded_change or path in self._dirty or alert.write, f"{path} has an unscheduled write"

    def _log_if_notable(self, path: str, record: Record) -> None:
        condition, _ = self.conditions[record.condition]
        if record.last[-1].extended_status or condition == BUILT_IN_CONDITIONS.get(record.condition):
            self._log_effects.append(
                Notify("log_transition", PendingResponses(path, condition, record, record.last[-1]))
            )

    def _writes_in_flight(self) -> list[PendingWrite]:
        pending_alerts = [self.alerts_by_path.get(path) for path in self._paths_by_write_id.values()]
        return [alert.write for alert in pending_alerts if alert is not None and alert.write is not None]

    def _start_responses(self, path: str, alert: Alert) -> list[Effect]:
        """Start the responses whose attempt is recorded, so that one that kills this process is counted."""
        condition, _ = self.conditions[alert.record.condition]
        new = [
            transition
            for transition in alert.record.due
            if transition.number in alert.counted_attempts - alert.started_responses
        ]
        alert.started_responses = alert.started_responses | {transition.number for transition in new}
        return [Notify("respond", PendingResponses(path, condition, alert.record, transition)) for transition in new]

    def _start_write(self, now: float, path: str, alert: Alert) -> list[Effect]:
        """Write what the registry lacks, unless a write for this alert is in flight."""
        if alert.write is not None:
            return []
        name = alert.record.condition
        condition, definition_revision = self.conditions[name]
        record = alert.record
        for number, outcomes in alert.outcomes.items():
            record = record.with_outcomes(number, outcomes)
        record = record.with_attempt_counted(alert.counted_attempts)
        if alert.transition is not None:
            due = condition.responses
            transition = msgspec.structs.replace(
                alert.transition, number=record.number + 1, due=due, tries=1 if due else 0
            )
            record = record.with_transition(condition.rules_digest, transition)
        if record == alert.record:
            alert.outcomes = {}
            return []
        # The definition is compared too, so a changed or removed one cannot fire.
        compare = ((path, alert.revision), (f"{CONDITIONS_PREFIX}{name}", definition_revision))
        alert.record_after_write = record
        transaction = Transaction(compare, ((path, msgspec.to_builtins(record)),))
        alert.write = PendingWrite(self._next_id(), transaction, now)
        self._paths_by_write_id[alert.write.id] = path
        return self._send_if_due(now, alert.write)

    def _send_if_due(self, now: float, write: PendingWrite) -> list[Effect]:
        if write.retry_at > now:
            return []
        write.retry_at = now + self._settings.write_deadline
        return [Send(REGISTRY, Write(write.id, write.transaction.compare, write.transaction.puts))]


def _select_outcomes(outcomes: Mapping[str, str], names: Collection[str]) -> dict[str, str]:
    return {name: outcome for name, outcome in outcomes.items() if name in names}
