"""The guard's state machine for the instance of a replicated resource. Pure: no I/O.

The `Runner` promotes the instance and stops a primary, under the lock's deadline. This machine has no deadline: it
keeps the instance running as a replica at all other times, and tells a primary whom to wait for.

Invariants: 1. At most one call changes the instance, and each is decided by a status that was read after the last one.
2. Data is replaced only if there is none, or if it is a former member's and cannot follow the current primary, and
that loses no acknowledged write. 3. A replica never follows an older term. 4. Another database is neither started nor
changed.
"""

from typing import Literal, NamedTuple

import covey
from covey.components.management.failover.model.messages import Assignment, Instance
from covey.components.management.failover.model.steps import Cancel, Operation, Step
from covey.components.management.failover.model.worker_messages import Result
from covey.components.records.failover import ResourceRef
from msgspec.structs import replace

from .streams import Replay, Streams

Duty = Literal["replica", "primary", "observe"]
"""*observe* applies while the runner is changing the instance, and while a replica is not managed."""

PRIMARY_POLL_SECONDS = 0.2
REPLICA_POLL_SECONDS = 1.0

REPEAT_SECONDS = 2.0
"""How long a call that has succeeded is given to show its effect."""

RETRY_DELAY_SECONDS = (0.25, 10.0)
"""The first and the longest delay after a call that has failed."""

REPAIR_SECONDS = 30.0
"""How often a primary that reports the same alerts is configured again, which undoes damage to its settings."""

HUNG_SECONDS = 30.0
"""How long a replica may fail to respond before it is restarted."""

SETTLE_SECONDS = 3.0
"""How long the choice of a primary waits for this instance to start and report its position."""

PROGRESS_SECONDS = 5.0
"""The time between reports of positions and lags while there is a primary. Each is a write to the registry."""

KEPT = "so it is kept; move its data away to get a replica there"

ACTIVITIES: dict[Operation, str] = {"launch": "starting", "halt": "stopping", "rejoin": "copying the primary's data"}


class _PublishedProgress(NamedTuple):
    """The status and the lags whose offsets are published, and when they were read."""

    at: float
    status: covey.InstanceStatus
    lags: dict[str, int]

    @property
    def outline(self) -> tuple[object, ...]:
        """The facts whose change is published at once."""
        status = self.status
        return status.role, status.data_id, status.term, status.streaming, status.position is None, self.lags.keys()


class Replica:
    """One node's instance. `status` is the last one that was read, or None if that has failed."""

    def __init__(self, ref: ResourceRef) -> None:
        self.status: covey.InstanceStatus | None = None
        self._ref = ref
        self._assignment: Assignment | None = None
        self._duty: Duty = "observe"
        self._changed_at = 0.0
        self._read: Step | None = None
        self._read_at = 0.0
        self._last_read: Result | None = None
        self._is_fresh = False  # Whether the last read began after the last call and the last change of the order.
        self._failing_since: float | None = None
        self._call: Step | None = None
        self._is_cancelled = False
        self._not_before: dict[Operation, float] = {}
        self._failures = 0
        self._problem = ""
        self._followed: Assignment | None = None
        self._diverged_from: tuple[str, int] | None = None  # A data id, and the term that it cannot follow.
        self._fork: int | None = None  # The offset from which that copy has writes of its own.
        self._configured: Assignment | None = None
        self._repaired: tuple[float, tuple[str, ...]] = 0.0, ()  # When the primary was configured, and its alerts then.
        self._catch_up_offset: int | None = None  # The primary's offset when it first obeyed the assignment.
        self._lapsed = False
        self._streams = Streams()
        self._replay = Replay()
        self._progress = _PublishedProgress(0.0, covey.InstanceStatus(role="stopped"), {})

    # --- inputs -----------------------------------------------------------------------------------------------

    def obey(self, now: float, assignment: Assignment | None, duty: Duty) -> None:
        """Take the current order, and what the runner leaves to this machine."""
        if assignment is not None and assignment.leads:  # These concern only the runner's start.
            assignment = replace(assignment, confirmed=0, shutdown=None)
        if (assignment, duty) == (self._assignment, self._duty):
            return
        if duty != self._duty:
            self._streams = Streams()
            self._configured = self._followed = None
        self._assignment = assignment
        self._duty = duty
        self._changed_at = now
        self._catch_up_offset = None
        self._not_before.clear()
        self._read_again()

    def done(self, now: float, step: Step, result: Result) -> None:
        if step is self._read:
            self._record_read(now, result)
        elif step is self._call:
            self._record_call(now, step, result)

    def _read_again(self) -> None:
        self._read = None
        self._read_at = 0.0
        self._is_fresh = False

    def _record_read(self, now: float, result: Result) -> None:
        self._read = None
        self._last_read = result
        self.status = result.instance
        self._is_fresh = self._call is None
        self._read_at = now + (PRIMARY_POLL_SECONDS if self._leads else REPLICA_POLL_SECONDS)
        if result.outcome != "failed":
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = now
        status = self.status
        assignment = self._assignment
        if status is None:
            return
        assignment = assignment or Assignment()
        if self._leads and status.role == "primary" and status.position is not None:
            self._observe_primary(now, status, status.position[1], assignment)
        self._replay.observe(now, status)
        progress = _PublishedProgress(now, status, self._streams.lags)
        is_due = now >= self._progress.at + PROGRESS_SECONDS
        if assignment.vacant or is_due or progress.outline != self._progress.outline:
            self._progress = progress

    def _observe_primary(self, now: float, status: covey.InstanceStatus, offset: int, assignment: Assignment) -> None:
        self._streams.observe(now, offset, status.streams, assignment.max_lag)
        # If somebody has edited the setting, the members may lack writes, and must catch up like newcomers.
        ignores_member = not set(assignment.synced) <= set(status.wait_for)
        self._lapsed = bool(assignment.synced) and (self._lapsed or ignores_member)
        if not (self._is_fresh and self._is_configured(status, assignment)):
            self._catch_up_offset = None
        elif self._catch_up_offset is None:
            self._catch_up_offset = offset

    def _record_call(self, now: float, step: Step, result: Result) -> None:
        self._call = None
        self._failing_since = None
        self._read_again()
        if result.diverged and self.status is not None and step.assignment is not None:
            self._diverged_from = self.status.data_id, step.assignment.term
            self._fork = result.fork
            self._problem = result.reason
        elif result.outcome in ("failed", "missing"):
            self._not_before[step.operation] = now + covey.backoff(*RETRY_DELAY_SECONDS, self._failures)
            self._failures += 1
            self._problem = result.reason
        else:
            is_current = step.assignment == self._assignment
            self._not_before = {step.operation: now + REPEAT_SECONDS} if is_current else {}
            self._failures = 0
            self._problem = ""
            self._followed = step.assignment if step.operation == "follow" else None
            self._configured = step.assignment if step.operation == "configure" else None
            self._diverged_from = self._diverged_from if step.operation != "rejoin" else None

    # --- queries ----------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether a call is changing the instance, so that it must not be promoted yet."""
        return self._call is not None

    def wake_at(self, now: float) -> float | None:
        """Return when to call `advance` again."""
        times = [self._read_at, self._changed_at + SETTLE_SECONDS, *self._not_before.values()]
        return min((at for at in times if at > now), default=None)

    def report(self, now: float) -> Instance | None:
        """Return what to publish, or None before the first read."""
        read = self._last_read
        status = self.status
        assignment = self._assignment or Assignment()
        if read is None:
            return None
        activity = ACTIVITIES.get(self._call.operation, "") if self._call else ""
        is_ready = self._is_fresh and (bool(self._problem) or self._next_call(now) != "launch")
        settled = assignment.vacant and (is_ready or now >= self._changed_at + SETTLE_SECONDS)
        if status is None:
            role: Literal["absent", "unknown"] = "absent" if read.outcome == "missing" else "unknown"
            return Instance(role, activity=activity, problem=read.reason, settled=settled)
        _, shown, lags = self._progress
        refusal = self._refusal(status, assignment)
        instance = Instance(
            status.role,
            status.data_id,
            status.origin,
            status.term,
            position=shown.position,
            synchronous=read.synchronous,
            streaming=status.streaming,
            activity=activity,
            problem=refusal or self._problem or status.recovering,
            diverged=self._has_diverged(status, assignment),
            settled=settled,
            replayed=shown.replayed,
            replay_lags=self._replay.lags,
            shutdown=status.shutdown,
            promoted_by_hand=status.promoted_by_hand,
            kept=bool(refusal),
            refusing=status.refusing,
            unfit=status.unfit,
            alerts=status.alerts,
        )
        if not self._leads:
            return instance
        return replace(
            instance,
            applied=None if self._catch_up_offset is None else (assignment.term, assignment.serial),
            caught_up=() if self._catch_up_offset is None else self._streams.reached(self._catch_up_offset),
            current=self._streams.current,
            lagging=self._streams.lagging(assignment.replicas),
            lapsed=self._lapsed,
            lags=lags,
            awaited=status.wait_for,
        )

    @property
    def _leads(self) -> bool:
        return self._duty == "primary" and self._assignment is not None and self._assignment.leads

    def _is_configured(self, status: covey.InstanceStatus, assignment: Assignment) -> bool:
        return self._configured == assignment and set(status.wait_for) == set(assignment.wait_for)

    def _has_diverged(self, status: covey.InstanceStatus, assignment: Assignment) -> bool:
        return bool(assignment.primary) and self._diverged_from == (status.data_id, assignment.term)

    def _refusal(self, status: covey.InstanceStatus, assignment: Assignment) -> str:
        """Return why this copy is left to an operator, or ""."""
        if not (status.data_id and assignment.origin):
            return ""
        if status.origin != assignment.origin:
            return "its data is not a copy of this database, so it is kept; move it away to get a replica there"
        if assignment.primary and status.term > assignment.term:
            return f"it has followed a later primary, {KEPT}"
        if not self._has_diverged(status, assignment):
            return ""
        if status.promoted_by_hand:
            return f"it was promoted by hand and may have writes that no other copy has, {KEPT}"
        # A replica gets only what its primary has stored, so it can diverge from that one only if that has lost data.
        has_followed_it = 0 < assignment.led_since <= status.term
        if self._fork is not None and (self._fork < assignment.confirmed or has_followed_it):
            return f"it has acknowledged writes that the primary lacks, {KEPT}"
        was_member = status.term >= max(1, assignment.kept_before) or status.data_id == assignment.data_id
        return "" if was_member else f"it may have writes that no other copy has, {KEPT}"

    # --- decisions --------------------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Step | Cancel]:
        """Return the effects that are due."""
        effects: list[Step | Cancel] = []
        if self._call is not None and not self._is_cancelled and self._is_obsolete(self._call):
            self._is_cancelled = True
            effects.append(Cancel(self._call))
        if self._call is None and self._is_fresh:
            operation = self._next_call(now)
            if operation is None and self._diverged_from is None:
                self._failures = 0
                self._problem = ""
            elif operation is not None and now >= self._not_before.get(operation, 0.0):
                self._call = Step(operation, self._ref, assignment=self._assignment)
                self._is_cancelled = self._is_fresh = False
                if operation == "configure" and self.status is not None:
                    self._repaired = now, self.status.alerts
                effects.append(self._call)
        if self._read is None and now >= self._read_at:
            self._read = Step("inspect", self._ref)
            effects.append(self._read)
        return effects

    def _is_obsolete(self, call: Step) -> bool:
        """Whether a call should be cancelled. A *rejoin* takes long, so it goes on while the primary is only silent."""
        assignment = self._assignment
        if call.assignment is None or call.operation in ("halt", "configure"):
            return False
        if assignment is None:
            return True
        if call.operation == "rejoin":
            return assignment.vacant or assignment.primary not in ("", call.assignment.primary)
        return call.operation == "follow" and assignment.primary != call.assignment.primary

    def _next_call(self, now: float) -> Operation | None:
        status = self.status
        assignment = self._assignment
        if status is None:
            is_hung = self._failing_since is not None and now >= self._failing_since + HUNG_SECONDS
            return "halt" if is_hung and self._duty == "replica" else None
        if status.role == "primary":
            return "configure" if self._must_configure(now, status) else None
        if self._duty != "replica":
            return None
        if assignment is None:
            return "halt" if status.role == "replica" else None
        if not assignment.origin or self._refusal(status, assignment):
            return None
        return self._next_replica_call(status, assignment)

    def _must_configure(self, now: float, status: covey.InstanceStatus) -> bool:
        if not self._leads or self._assignment is None:
            return False
        repaired_at, alerts = self._repaired
        is_repair_due = status.alerts != alerts or now >= repaired_at + REPAIR_SECONDS
        return not self._is_configured(status, self._assignment) or (bool(status.alerts) and is_repair_due)

    def _next_replica_call(self, status: covey.InstanceStatus, assignment: Assignment) -> Operation | None:
        if not status.data_id or self._has_diverged(status, assignment):
            is_member = bool(status.data_id) and status.data_id == assignment.data_id
            if is_member or not assignment.primary:
                return None
            return "rejoin" if status.role == "stopped" else "halt"
        if status.role == "stopped":
            return "launch"
        followed = self._followed or Assignment()
        is_following = (followed.address, followed.term) == (assignment.address, assignment.term) and status.streaming
        return "follow" if assignment.primary and not is_following else None
