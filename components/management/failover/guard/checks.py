"""Counts failed checks, and decides how long to wait after a failure or the loss of a requirement. Pure: no I/O."""

from collections.abc import Collection

import covey
from covey.components.management.failover.model.steps import Operation, Outcome, Step
from covey.components.records.failover import Definition, ResourceRef

TOLERANCE_SECONDS = 10.0
"""How long a check may be overdue before the service is shown as failing, and by default how long checks may fail."""

REPORTED_LAPSE_SECONDS = 5.0
"""How long a requirement or a `check_only` resource must have failed for its return to count as a recovery."""

RECHECK_SECONDS = 2.0
"""The longest time between checks during that tolerance, and between evaluations of a requirement."""

STALLED_START_SECONDS = 30.0
"""How long a start, or the restart of a required unit, may take before the service counts as down."""

TRANSITION_SECONDS = 60.0
"""How long a running service waits for a required unit that is in transition, unless it has a `start_timeout`."""

HOLD_DOWN_SECONDS = (10.0, 300.0)
"""The first and the longest hold-down."""

RESTART_DELAY_SECONDS = (2.0, 30.0)
"""The first and the longest delay. The first restart is immediate."""

RETRY_DELAY_SECONDS = (30.0, 300.0)
"""The first and the longest delay for an addition, and on a node that has used up its restarts."""


class Lapse:
    """The total time for which something has not worked.

    A *gap* is one period in which it does not work. Gaps add up until it has worked for `TOLERANCE_SECONDS`.
    """

    def __init__(self) -> None:
        self._earlier_seconds = 0.0
        self._began_at: float | None = None
        self._ended_at = 0.0

    def begin_gap(self, at: float) -> None:
        if self._began_at is not None:
            return
        self._began_at = at
        if at >= self._ended_at + TOLERANCE_SECONDS:
            self._earlier_seconds = 0.0

    def end_gap(self, at: float) -> None:
        if self._began_at is not None:
            self._earlier_seconds = self.seconds(at)
            self._began_at = None
            self._ended_at = at

    def skip(self, seconds: float) -> None:
        """Do not count the last `seconds` towards the current gap, if there is one."""
        if self._began_at is not None:
            self._began_at += seconds

    def gap_seconds(self, now: float) -> float:
        """Return the length of the gap in progress, or 0."""
        return 0.0 if self._began_at is None else now - self._began_at

    def seconds(self, now: float) -> float:
        """Return the length of all gaps."""
        return self._earlier_seconds + self.gap_seconds(now)


class Check:
    """A recurring read of one resource. `problem` is that of the last result, and `tripped` calls for a reaction.

    A required unit is *in transition* from when systemd begins to start or stop it until it passes a check.
    `transition` describes that. It keeps a service from starting, but is at first no problem for one that runs.

    `recovery` describes an interruption that the last result has shown to be over, or is "".
    """

    def __init__(self, operation: Operation, ref: ResourceRef, due_at: float) -> None:
        self.due_at = due_at
        self.pending: Step | None = None
        self.has_result = False
        self.problem = ""
        self.tripped = False
        self.transition = ""
        self.recovery = ""
        self._operation = operation
        self._ref = ref
        self._began_at = self._failed_at = 0.0
        self._failures = 0
        self._spans_standstill = False  # Whether the host has stood still during the pending read.
        self._failing = Lapse()
        self._in_transition = Lapse()

    def begin_if_due(self, now: float) -> list[Step]:
        """Return the next read, if it is time for one."""
        if self.pending is not None or now < self.due_at:
            return []
        self.pending = Step(self._operation, self._ref)
        self._began_at = now
        self._spans_standstill = False
        return [self.pending]

    def discount_standstill(self, seconds: float) -> None:
        """Note that the host has not run for the last `seconds`, which therefore do not count against the resource."""
        self._spans_standstill = True  # For `discard_if_spoiled`.
        # Moving each starting point forward takes the standstill out of the time that has elapsed since then.
        self._began_at += seconds
        self._failed_at += seconds
        self._failing.skip(seconds)
        self._in_transition.skip(seconds)

    def discard_if_spoiled(self, now: float, outcome: Outcome) -> bool:
        """Discard an unsuccessful read if the host was frozen during it, and schedule another.

        The freeze alone may have made the read time out. Return whether the read was discarded.
        """
        has_succeeded = outcome == "running"
        if has_succeeded or not self._spans_standstill:
            return False
        self.pending = None
        self.due_at = now + RECHECK_SECONDS
        return True

    def record(self, now: float, outcome: Outcome, problem: str, definition: Definition) -> None:
        self.pending = None
        self.has_result = True
        self.recovery = ""
        interval = definition.monitor if self._operation == "monitor" else min(definition.monitor, RECHECK_SECONDS)
        if outcome == "unknown" and self._operation == "require":
            self._record_transition(now, problem, definition.start_timeout or TRANSITION_SECONDS)
        elif outcome in ("running", "unknown"):
            self._record_success(now, definition)
        else:
            self._failing.begin_gap(self._began_at)
            self._failed_at = now
            self._failures = self._failures + 1
            self.problem = problem
            if definition.failures is not None:
                self.tripped = self._failures >= definition.failures
            else:
                # An error may be a moment of overload, but a resource that has stopped will not recover by itself.
                definite = outcome != "failed" and self._ref not in definition.checks
                # A requirement's gaps add up, since it only moves the service. Other checks would restart it.
                seconds = self._failing.seconds(now) if self._operation == "require" else self._failing.gap_seconds(now)
                self.tripped = definite or seconds >= TOLERANCE_SECONDS
                interval = min(interval, RECHECK_SECONDS)
        self.due_at = now + interval

    def record_crash(self, now: float, definition: Definition) -> None:
        """Note, after `record`, that systemd has restarted a required unit. That counts as a gap between two tests."""
        self.recovery = f"{self._ref} has crashed, and systemd has restarted it"
        if self._failures:
            return  # The gap is being counted already.
        self._failing.begin_gap(now - RECHECK_SECONDS)
        self._failing.end_gap(now)
        if definition.failures is None and self._failing.seconds(now) >= TOLERANCE_SECONDS:
            self.problem = f"{self._ref}: it keeps crashing"
            self.tripped = True

    def _record_success(self, now: float, definition: Definition) -> None:
        # A transition may have followed the last failure, and is no part of that gap.
        self._failing.end_gap(min(self._began_at, self._failed_at + RECHECK_SECONDS))
        self._in_transition.end_gap(now)
        seconds = self._failing.seconds(now)
        # An error in the read of one of the service's own resources does not show that this was interrupted.
        is_check_only = self._operation == "monitor" and self._ref in definition.checks
        tests_health = self._operation == "require" or is_check_only
        if self._failures and tests_health and seconds >= REPORTED_LAPSE_SECONDS:
            self.recovery = f"a test has failed for {seconds:.0f} s ({self.problem})"
        self._failures = 0
        self.problem = ""
        self.tripped = False
        self.transition = ""

    def _record_transition(self, now: float, transition: str, limit_seconds: float) -> None:
        """A restart must not hide a crash loop, so the earlier failures still count."""
        self._in_transition.begin_gap(now)
        self.transition = transition
        seconds = self._in_transition.seconds(now)
        if seconds >= limit_seconds:
            self.problem = f"{transition}, and has not worked for {limit_seconds:g} s"
            self.tripped = True
        elif seconds >= STALLED_START_SECONDS:
            self.problem = f"{transition}, and has not worked for more than {STALLED_START_SECONDS:g} s"

    def health_problem(self, now: float) -> str:
        """Return why the resource is not known to be healthy, or ""."""
        if not self.problem and self.pending is not None and now >= self._began_at + TOLERANCE_SECONDS:
            return f"the check of {self._ref} has been running for more than {TOLERANCE_SECONDS:g} s"
        return self.problem

    @property
    def wake_at(self) -> float:
        """When the next read is due, or the pending one is overdue."""
        return self.due_at if self.pending is None else self._began_at + TOLERANCE_SECONDS


class Failures:
    """The recent failures of a service on this node. `problem` describes the last one."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.problem = ""
        self._recent: list[tuple[float, ResourceRef, str]] = []
        self._final_at: float | None = None

    @property
    def times(self) -> list[float]:
        """When they happened, oldest first."""
        return [at for at, _, _ in self._recent]

    def record(self, now: float, ref: ResourceRef, problem: str, *, final: bool = False) -> None:
        """Count a failed start or check of a resource. A `final` one uses up the restarts."""
        if final:
            self._final_at = now
        self._recent.append((now, ref, problem))
        self.problem = problem

    def expire(self, now: float, definition: Definition) -> None:
        """Forget the failures that have left the window."""
        self._recent = [(at, ref, problem) for at, ref, problem in self._recent if now < at + definition.failure_window]

    def next_expiry_at(self, definition: Definition) -> float | None:
        """Return when the oldest failure stops counting under `failure_window`, or None if there is no failure."""
        return self.times[0] + definition.failure_window if self._recent else None

    def retain(self, resources: Collection[ResourceRef]) -> None:
        """Forget the failures of all other resources."""
        retained = [(at, ref, problem) for at, ref, problem in self._recent if ref in resources]
        if retained != self._recent:
            self._recent = retained
            self.problem = retained[-1][2] if retained else ""

    def exhausted(self, definition: Definition) -> bool:
        """Return whether the restarts are used up."""
        return len(self.times) > definition.restarts or self._final_at in self.times

    def next_start_at(self, definition: Definition) -> float:
        """Return the earliest time for another start."""
        count = len(self.times)
        if self.exhausted(definition):
            return self.times[-1] + covey.backoff(*RETRY_DELAY_SECONDS, max(0, count - definition.restarts - 1))
        return self.times[-1] + covey.backoff(*RESTART_DELAY_SECONDS, count - 2) if count > 1 else 0.0


class HoldDown:
    """Keeps a service from returning to a node whose requirements flap, until the node has met them for some time.

    That time doubles whenever a lost requirement drives the service away. It begins again after any other loss.
    """

    def __init__(self) -> None:
        self._losses = 0
        self._met_since: float | None = None

    def observe(self, now: float, definition: Definition, *, is_met: bool, is_active: bool) -> None:
        """Take note of whether the requirements are met, and whether the service is active on this node."""
        if self.ends_at is not None and now >= self.ends_at + definition.failure_window:
            self._losses = 0
        if is_met and self._met_since is None:
            self._met_since = now
        elif not is_met and self._met_since is not None:
            self._met_since = None
            if is_active:
                self._losses += 1

    def seconds(self, now: float) -> float:
        """Return the whole length of the hold-down in progress, or 0."""
        is_in_progress = self.ends_at is not None and now < self.ends_at
        return self._length if is_in_progress else 0.0

    @property
    def ends_at(self) -> float | None:
        """When the last hold-down ends, or None if none has begun."""
        if not self._losses or self._met_since is None:
            return None
        return self._met_since + self._length

    @property
    def _length(self) -> float:
        return covey.backoff(*HOLD_DOWN_SECONDS, self._losses - 1)


class AdditionFailure:
    """The last failure of an addition, which does not count against the service. `problem` is empty without one."""

    def __init__(self) -> None:
        self.ref: ResourceRef | None = None
        self.problem = ""
        self.retry_at = 0.0
        self._count = 0

    def record(self, now: float, ref: ResourceRef, problem: str) -> None:
        """Take a failure, and postpone the next attempt."""
        self.ref = ref
        self.problem = problem
        self.retry_at = now + covey.backoff(*RETRY_DELAY_SECONDS, self._count)
        self._count += 1
