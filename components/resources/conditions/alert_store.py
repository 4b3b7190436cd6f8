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
from ..messages import CallFailed, ReadStored, Responded, Stored, Write, Written
from ..model.condition_definitions import (
    BUILT_IN,
    CONDITIONS,
    FIRINGS,
    UNRESOLVED,
    Condition,
    Record,
    Status,
    Transition,
)
from ..settings import Settings
from .evaluation import Evaluator

MOST_WRITES = 32
"""Maximum transactions in flight, so that a mass failure does not monopolize the registry."""


class PendingResponses(msgspec.Struct, frozen=True):
    """A recorded transition: the body of `Notify("respond")` and `Notify("log_transition")`."""

    path: str
    condition: Condition
    record: Record
    crossing: Transition


class Alert(msgspec.Struct):
    """The state of one condition for one resource. `crossing` and `outcomes` are not yet in the registry.

    `revision` is 0 without a record, and `written` is the record after `write` succeeds. `begun` holds the transitions
    whose responses this process started, and `counted` those whose attempt is recorded. `behind` means that a later
    transition had to wait for `crossing`.
    """

    record: Record
    revision: int = 0
    judge: Evaluator | None = None
    crossing: Transition | None = None
    behind: bool = False
    outcomes: dict[int, dict[str, str]] = {}
    begun: set[int] = set()
    counted: set[int] = set()
    write: PendingWrite | None = None
    written: Record | None = None

    def state(self, judged: str) -> Status:
        """Return the alert's state, which resets when the definition digest `judged` changes."""
        status = self.crossing.status if self.crossing is not None else self.record.status(judged)
        return status if status in UNRESOLVED else "rearmed"


class AlertStore:
    """This node's alerts, by record path. `conditions` holds the definitions and their revisions."""

    def __init__(self, node: int, settings: Settings, next_id: Callable[[], str]) -> None:
        self.cases: dict[str, Alert] = {}
        self.conditions: dict[str, tuple[Condition, int]] = {}
        self.ready = False
        self._node = node
        self._settings = settings
        self._next_id = next_id
        self._read: PendingRead | None = None
        self._misses = 0
        self._busy: OrderedDict[str, Alert] = OrderedDict()  # alerts that may have something to write or to start
        self._writes: dict[str, str] = {}  # record paths, by transaction id
        self._notices: list[Effect] = []

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        if self._read is not None:
            return self._read.again_at
        return min((write.again_at for write in self._in_flight()), default=None)

    def reload(self, at: float) -> None:
        """Read the records from the registry. Writes wait until then."""
        if self._read is None:
            self._read = PendingRead(self._next_id(), at)

    def cross(self, path: str, case: Alert, crossing: Transition) -> None:
        """Queue a transition, or mark the alert as behind if one is already queued."""
        if case.crossing is not None:
            case.behind = True
        else:
            case.crossing = crossing
            self._busy[path] = case

    def drop_if_unused(self, path: str) -> None:
        """Forget an alert that has no record and nothing to write."""
        case = self.cases[path]
        if not case.revision and case.crossing is None and case.write is None:
            self.drop(path)

    def drop(self, path: str) -> None:
        """Forget an alert."""
        self._busy.pop(path, None)
        del self.cases[path]

    def loaded(self, message: Stored) -> list[str]:
        """Load this node's records, and return the paths of the alerts that must be evaluated again."""
        if self._read is None or message.id != self._read.id:
            return []
        self._read, self.ready = None, True
        found = {path: (value, revision) for path, value, revision in message.items}
        changed = []
        for path, case in self.cases.items():
            if path not in found and case.revision:  # purged
                case.record, case.revision = msgspec.structs.replace(case.record, state="rearmed", last=()), 0
                case.crossing, case.begun = None, set()
                changed.append(path)
        for path, (value, revision) in found.items():
            record = msgspec.convert(value, Record)
            if record.condition not in self.conditions:
                continue
            case = self.cases.setdefault(path, Alert(record))
            if case.revision != revision:
                # Another process recorded the same transition, or an operator cleared the alert.
                status = record.status(self.conditions[record.condition][0].judged)
                if case.crossing is not None and status in ("cleared", case.crossing.status):
                    case.crossing = None
                changed.append(path)
            case.record, case.revision = record, revision
            self._busy[path] = case
        return changed

    def wrote(self, now: float, message: Written) -> str | None:
        """Handle a transaction result, and return the path of the alert if it is behind."""
        path = self._writes.pop(message.id, "")
        case = self.cases.get(path)
        if case is None or case.write is None or case.write.id != message.id:
            return None
        self._busy[path] = case
        record, case.write, case.written = case.written, None, None
        if not message.succeeded:
            self._misses += 1
            self.reload(now + self._settings.backoff(self._misses) / 10)
            return None
        assert record is not None
        self._misses = 0
        if record.number > case.record.number:
            case.crossing = None
            self._notice(path, record)
        due = {each.number: each.due for each in record.due}
        case.counted = set(due)
        left = {number: _only(outcomes, due.get(number, ())) for number, outcomes in case.outcomes.items()}
        case.outcomes = {number: outcomes for number, outcomes in left.items() if outcomes}
        case.record, case.revision = record, message.revision
        behind, case.behind = case.behind, False
        return path if behind else None

    def failed(self, now: float, message: CallFailed) -> None:
        """Schedule a retry of a failed registry request."""
        case = self.cases.get(self._writes.get(message.id, ""))
        pending: PendingRead | PendingWrite | None = case.write if case is not None else None
        if pending is None:
            self._writes.pop(message.id, None)  # its condition was removed
        if self._read is not None and message.id == self._read.id:
            pending = self._read
        if pending is not None:
            pending.failures += 1
            pending.again_at = now + self._settings.backoff(pending.failures) * self._settings.write_jitter

    def responded(self, message: Responded) -> None:
        """Record response outcomes."""
        case = self.cases.get(message.path)
        if case is not None:
            known = case.outcomes.get(message.number, {})
            case.outcomes = {**case.outcomes, message.number: {**known, **message.outcomes}}
            self._busy[message.path] = case

    def tick(self, now: float) -> list[Effect]:
        """Write transitions and start pending responses."""
        effects, self._notices = self._notices, []
        if self._read is not None:
            if self._read.again_at <= now:
                self._read.again_at = now + self._settings.write_deadline
                effects.append(Send(REGISTRY, ReadStored(self._read.id, f"{FIRINGS}{self._node}/")))
            return effects
        for write in self._in_flight():
            effects += self._send(now, write)
        while self._busy and len(self._writes) < MOST_WRITES:
            path, case = self._busy.popitem(last=False)
            effects += self._respond(path, case)
            effects += self._write(now, path, case)
        return effects

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for path, case in self.cases.items():
            assert path.startswith(f"{FIRINGS}{self._node}/{case.record.condition}/"), f"{path} is misplaced"
            assert case.record.condition in self.conditions, f"{path}: undefined condition"
            waits = case.crossing is not None or case.outcomes
            assert not waits or path in self._busy or case.write, f"{path} has an unscheduled write"

    def _notice(self, path: str, record: Record) -> None:
        condition, _ = self.conditions[record.condition]
        if record.last[-1].why or condition == BUILT_IN.get(record.condition):
            self._notices.append(Notify("log_transition", PendingResponses(path, condition, record, record.last[-1])))

    def _in_flight(self) -> list[PendingWrite]:
        cases = [self.cases.get(path) for path in self._writes.values()]
        return [case.write for case in cases if case is not None and case.write is not None]

    def _respond(self, path: str, case: Alert) -> list[Effect]:
        """Start the responses whose attempt is recorded, so that one that kills this process is counted."""
        condition, _ = self.conditions[case.record.condition]
        new = [each for each in case.record.due if each.number in case.counted - case.begun]
        case.begun = case.begun | {each.number for each in new}
        return [Notify("respond", PendingResponses(path, condition, case.record, each)) for each in new]

    def _write(self, now: float, path: str, case: Alert) -> list[Effect]:
        """Write what the registry lacks, unless a write for this alert is in flight."""
        if case.write is not None:
            return []
        name = case.record.condition
        condition, defined = self.conditions[name]
        record = case.record
        for number, outcomes in case.outcomes.items():
            record = record.responded(number, outcomes)
        record = record.tried(case.counted)
        if case.crossing is not None:
            due = condition.responses
            crossing = msgspec.structs.replace(case.crossing, number=record.number + 1, due=due, tries=1 if due else 0)
            record = record.crossed(condition.judged, crossing)
        if record == case.record:
            case.outcomes = {}
            return []
        # The definition is compared too, so a changed or removed one cannot fire.
        compare = ((path, case.revision), (f"{CONDITIONS}{name}", defined))
        case.written = record
        transaction = Transaction(compare, ((path, msgspec.to_builtins(record)),))
        case.write = PendingWrite(self._next_id(), transaction, now)
        self._writes[case.write.id] = path
        return self._send(now, case.write)

    def _send(self, now: float, write: PendingWrite) -> list[Effect]:
        if write.again_at > now:
            return []
        write.again_at = now + self._settings.write_deadline
        return [Send(REGISTRY, Write(write.id, write.transaction.compare, write.transaction.puts))]


def _only(outcomes: Mapping[str, str], names: Collection[str]) -> dict[str, str]:
    return {name: how for name, how in outcomes.items() if name in names}
