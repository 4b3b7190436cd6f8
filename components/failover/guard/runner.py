"""The guard's state machine for one service: probes, starts, monitors and stops its resources. Pure: no I/O.

Callers report what happened, then call `advance` for the effects.

Invariants: 1. A start begins only before the deadline of a *run* order. 2. Unless the order is *leave*, whatever may be
active begins to stop by the deadline, and a start in progress is cancelled. 3. The phase is *stopped* only if a probe
or a `StopSequence` has shown that for every resource.
"""

from __future__ import annotations

import msgspec

from ..model.messages import Definition, Order, Phase, ResourceRef, Status
from ..model.steps import Effect, Kill, Operation, Outcome, Step
from .checks import Check, Failures
from .stopping import RECOVERY_STOP_SECONDS, StopSequence

STANDBY_PROBE_SECONDS = 30.0
"""The time between probes of a stopped service."""

MISSING_PROBE_SECONDS = 5.0
"""The same while a resource is missing."""

NO_RENEWAL = "its lease was not renewed in time"


class Runner:
    """One service on one node.

    `definition` may be replaced by one with the same resources. While `on_hold` is set, a stopped service does not
    start.
    """

    def __init__(
        self, definition: Definition, order: Order, *, inherited: bool = False, failures: Failures | None = None
    ) -> None:
        """`inherited` means that a previous guard may have left it active, so a missing resource is not stopped."""
        self.definition = definition
        self.order = order
        self.phase: Phase = "probing"
        self.failures = failures or Failures(order.epoch)
        self.on_hold = False
        self._inherited = inherited
        self._known: dict[ResourceRef, Outcome] = {}
        self._missing: dict[ResourceRef, str] = {}
        self._queue = list(definition.resources)  # The resources that have yet to be probed or started.
        self._pending: Step | None = None
        self._next_probe_at = 0.0
        self._monitors: dict[ResourceRef, Check] = {}
        self._requirements: dict[tuple[Operation, ResourceRef], Check] = {}
        self._stop: StopSequence | None = None
        self._stop_seconds = 0.0
        self._stop_cause = ""
        self._kill_reason = ""

    # --- inputs -----------------------------------------------------------------------------------------------

    def obey(self, order: Order) -> None:
        """Take a new order. One without a lock does not extend the time that the last lock allowed."""
        if order.expires is None and self.expires is not None and order.mode != "leave":
            order = msgspec.structs.replace(order, deadline=self.order.deadline, expires=self.order.expires)
        self.order = order

    def extend(self, definition: Definition) -> None:
        """Start the resources that `definition` appends to a running service."""
        appended = list(definition.resources[len(self.definition.resources) :])
        self.definition = definition
        self._begin("starting", appended)

    def done(self, now: float, step: Step, outcome: Outcome, reason: str = "") -> None:
        """Take the result of a step."""
        if self._stop is not None:
            self._stop.done(now, step, outcome, reason, self.definition, self.order)
            return
        problem = step.describe(outcome, reason)
        for check in self._checks:
            if check.pending is step:
                check.record(now, outcome, problem, self.definition)
        if step is not self._pending:
            return
        self._pending = None
        if step.operation == "probe":
            self._record_probe(step.ref, outcome, problem)
        elif outcome == "running":
            self._known[step.ref] = outcome
        elif self.order.mode != "leave":
            self._fail(now, problem)

    def killed(self, kill: Kill, problem: str = "") -> None:
        """Take the result of a kill."""
        if self._stop is not None:
            self._stop.killed(kill, problem)

    # --- queries ----------------------------------------------------------------------------------------------

    def status(self, now: float) -> Status:
        """Return the state to publish."""
        failures, definition = self.failures, self.definition
        may_retry = failures.exhausted(definition) and now >= failures.next_start_at(definition)
        recovered = may_retry and self.phase in ("starting", "running")
        suspicions = (check.suspicion(now) for check in self._checks) if self.phase == "running" else ()
        return Status(
            self.phase,
            definition.fingerprint,
            failures.epoch,
            missing=next(iter(self._missing.values()), ""),
            failed=failures.problem if failures.exhausted(definition) and not recovered else "",
            problem=failures.problem,
            failures=len(failures.times),
            stop_seconds=self._stop_seconds,
            stop_cause=self._stop_cause,
            unmet=self._unmet,
            retry=may_retry,
            failing=next(filter(None, suspicions), ""),
            killed=self._stop.kill_reason if self._stop else self._kill_reason,
        )

    @property
    def busy(self) -> bool:
        """Whether the guard must stay, even without a daemon."""
        if self.phase in ("stopped", "blocked"):
            return False
        return self.order.mode != "leave" or self.phase in ("starting", "stopping")

    @property
    def expires(self) -> float | None:
        """When another node may start the service while it may still be active here."""
        return None if self.phase == "stopped" else self.order.expires

    def wake_at(self, now: float) -> float | None:
        """Return when to call `advance` again."""
        times = [self.order.deadline, self._next_probe_at, self.failures.next_start_at(self.definition)]
        times += [at + self.definition.failure_window for at in self.failures.times[:1]]
        times += [check.wake_at for check in self._checks]
        times += self._stop.wake_times(self.definition, self.order) if self._stop else []
        return min((at for at in times if at is not None and at > now), default=None)

    @property
    def _checks(self) -> list[Check]:
        return [*self._monitors.values(), *self._requirements.values()]

    @property
    def _unmet(self) -> str:
        """Why a requirement rules this node out, or "". A running service is given the tolerance of any other check."""
        tolerant = self.phase in ("starting", "running")
        unmet = (check.problem for check in self._requirements.values() if check.tripped or not tolerant)
        return next(filter(None, unmet), "")

    @property
    def _requirements_known(self) -> bool:
        return self.order.mode == "leave" or all(check.has_result for check in self._requirements.values())

    @property
    def _pass_complete(self) -> bool:
        return not self._queue and self._pending is None

    # --- decisions --------------------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Effect]:
        """Return the effects that are due."""
        self.failures.expire(now, self.definition)
        effects: list[Effect] = []
        while True:
            phase = self.phase
            self._follow_epoch()
            self._update_checks(now)
            if self._stop is not None:
                effects += self._stop.advance(now, self.definition, self.order)
            self._transition(now)
            if self.phase == phase:
                return effects if self._stop else [*effects, *self._next_step(now), *self._due_checks(now)]

    def _follow_epoch(self) -> None:
        if self.failures.epoch != self.order.epoch and self.phase != "stopping":
            self.failures = Failures(self.order.epoch)
            if self.phase not in ("starting", "running"):
                self._begin("probing", list(self.definition.resources))

    def _update_checks(self, now: float) -> None:
        """Follow changes of the definition. The resources that are only checked must exist on a standby node too."""
        definition = self.definition
        monitored = definition.resources + definition.checks if self.phase == "running" else ()
        self._monitors = {
            ref: self._monitors.get(ref) or Check("monitor", ref, now + definition.monitor) for ref in monitored
        }
        required: list[tuple[Operation, ResourceRef]] = [("require", ref) for ref in definition.requires]
        required += [("locate", ref) for ref in definition.checks]
        self._requirements = {key: self._requirements.get(key) or Check(*key, now) for key in required}

    def _transition(self, now: float) -> None:
        mode, deadline = self.order.mode, self.order.deadline
        in_time = deadline is not None and now < deadline
        fit = not self._missing and not self._unmet and self._requirements_known
        run = mode == "run" and in_time and fit and now >= self.failures.next_start_at(self.definition)
        active = any(outcome in ("running", "failed", "unknown") for outcome in self._known.values())
        tripped = next((check for check in self._monitors.values() if check.tripped), None)
        match self.phase:
            case "probing" if self._pass_complete and self._requirements_known:
                self._rest(now, "found" if active else "stopped")
            case "probing" if mode != "leave" and not in_time and self.order.expires is not None:
                self._begin_stop(now, NO_RENEWAL)  # A previous guard may have left it running.
            case "stopped" if active:
                self.order = self.order if in_time else Order(mode, self.order.epoch)  # That lease is long over.
                self._rest(now, "found")
            case "found" if mode != "leave" and "failed" in self._known.values():
                self._begin_stop(now, "a probe found it failed")
            case "stopped" | "found" if run and not (self.on_hold and self.phase == "stopped"):
                self._kill_reason = ""
                self._begin("starting", [ref for ref in self.definition.resources if self._known.get(ref) != "running"])
            case "found" if mode != "leave" and not (mode == "keep" and in_time):
                self._begin_stop(now, "it was found active, but may not run here")
            case "starting" | "running" if mode == "leave":
                if self._pending is None:
                    self._rest(now, "found")
            case "starting" | "running" if mode == "stop" or not in_time:
                self._begin_stop(now, "it was ordered to" if in_time else NO_RENEWAL)
            case "starting" if self._pass_complete:
                self._rest(now, "running")
            case "running" if tripped is not None:
                self._fail(now, tripped.problem)
            case "stopping" if self._stop is not None and self._stop.finished:
                self._end_stop(now, self._stop)

    def _record_probe(self, ref: ResourceRef, outcome: Outcome, problem: str) -> None:
        if outcome == "failed" and self._known.get(ref) == self.phase == "stopped":
            return  # One unreadable moment on a standby node is no reason to risk a failed stop.
        if outcome == "missing" and self._inherited:
            outcome = "failed"
        if outcome == "unknown" and not self._inherited:
            outcome = "stopped"
        self._known[ref] = outcome
        self._missing.pop(ref, None)
        if outcome == "missing":
            self._missing[ref] = problem
        elif outcome == "failed":
            self.failures.problem = problem

    def _begin(self, phase: Phase, queue: list[ResourceRef]) -> None:
        """Enter a phase. The result of a probe in progress no longer matters."""
        self.phase, self._queue, self._pending = phase, queue, None

    def _rest(self, now: float, phase: Phase) -> None:
        self._inherited = False
        self._begin(phase, [])
        self._schedule_probe(now)

    def _schedule_probe(self, now: float) -> None:
        self._next_probe_at = now + (MISSING_PROBE_SECONDS if self._missing else STANDBY_PROBE_SECONDS)

    def _fail(self, now: float, problem: str) -> None:
        self.failures.record(now, problem)
        self._begin_stop(now, "it failed", give_up_at=now + max(RECOVERY_STOP_SECONDS, self.definition.stop_timeout))

    def _begin_stop(self, now: float, cause: str, give_up_at: float | None = None) -> None:
        self._stop_cause = cause
        active = [ref for ref in self.definition.resources if self._known.get(ref) not in ("stopped", "missing")]
        if self.phase == "starting":  # Appended resources have not been probed, but have not been started either.
            active = [ref for ref in active if ref in self._known]
        start = self._pending if self._pending is not None and self._pending.operation == "start" else None
        self._stop = StopSequence(now, active[::-1], start, give_up_at)
        self._known |= dict.fromkeys(active, "failed")
        for check in self._requirements.values():
            check.pending = None  # A kill may hit the command that evaluates it.
        self._begin("stopping", [])

    def _end_stop(self, now: float, stop: StopSequence) -> None:
        self._stop, self._stop_seconds, self._kill_reason = None, round(now - stop.began_at, 1), stop.kill_reason
        for ref, outcome in self._known.items():
            if outcome == "failed" and ref not in stop.errors:
                self._known[ref] = "stopped"
        if stop.errors:
            self.failures.problem = "; ".join(dict.fromkeys(filter(None, [stop.kill_reason, *stop.errors.values()])))
        self._rest(now, "blocked" if stop.errors else "stopped")

    def _next_step(self, now: float) -> list[Step]:
        if self.phase == "stopped" and self._pass_complete and now >= self._next_probe_at:
            self._queue = list(self.definition.resources)
            self._schedule_probe(now)
        if self._pending is not None or not self._queue or (self.phase == "starting" and self.order.mode != "run"):
            return []
        ref = self._queue.pop(0)
        if self.phase == "starting":
            self._known[ref] = "failed"  # Until it has started, it needs a stop all the same.
        self._pending = Step("start" if self.phase == "starting" else "probe", ref)
        return [self._pending]

    def _due_checks(self, now: float) -> list[Step]:
        if self.order.mode == "leave" or self.phase == "blocked":
            return []
        return [step for check in self._checks for step in check.begin_if_due(now)]
