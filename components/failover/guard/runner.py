"""The guard's state machine for one service: probes, starts, monitors and stops its resources. Pure: no I/O.

Callers report what happened, then call `advance` for the effects.

Invariants: 1. A start begins only before the deadline of a *run* order. 2. Unless the order is *leave*, whatever may be
active begins to stop by the deadline, and a start in progress is cancelled. 3. The phase is *stopped* only if a probe
or a `StopSequence` has shown that for every resource. 4. A failure or a change of the definition stops only the
resource that it concerns and those after it, unless that needs a kill or the restarts are used up. 5. A probe that
cannot be read never leads to a stop of a resource that was last seen stopped.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from ...interfaces.failover import Definition, Phase, ResourceRef
from ..model.messages import FOUND_ACTIVE, ORDERED, Order, Status, common_prefix
from ..model.steps import Effect, Kill, Operation, Outcome, Step
from .checks import STALLED_START_SECONDS, AdditionFailure, Check, Failures, HoldDown
from .excuses import Excuses
from .replica import Duty
from .stopping import RECOVERY_STOP_SECONDS, StopSequence

STANDBY_PROBE_SECONDS = 30.0
"""The time between probes of a stopped service."""

MISSING_PROBE_SECONDS = 5.0
"""The time between probes while a resource is missing."""

STALLED_STOP_SECONDS = 20.0
"""How long a planned stop may take before the service counts as down, unless its `stop_timeout` is longer."""

STALLED_PRIMARY_SECONDS = 10.0
"""How long a replicated service may fail to serve on its node before it counts as down."""

PROMOTION_SECONDS = 30.0
"""How long the owner may take to promote its instance, while another copy could serve."""

ABSENT = ("stopped", "missing")
"""What is known about a resource that needs no stop."""

NO_RENEWAL = "its lease was not renewed in time"
FOUND_FAILED = "a probe found it failed"
UNAVAILABLE = "a resource is not available"


class Runner:
    """One service on one node.

    `definition` may be replaced by one with the same resources. A running service changes over to `upcoming`, which
    has others. While `start_deferred` is set, a stopped service does not start. `has_daemon` says whether the node's
    daemon is connected to the guard. `unreadable` resources have never been seen active here, nor stopped, because
    their probes fail. `correctable` ones have newer settings than those that their stops use.
    """

    def __init__(
        self,
        definition: Definition,
        order: Order,
        *,
        inherited: bool = False,
        failures: Failures | None = None,
        hold_down: HoldDown | None = None,
        stopped: Collection[ResourceRef] = (),
    ) -> None:
        """`inherited` means that a previous guard may have left it active, so a missing resource is not stopped."""
        self.definition = definition
        self.order = order
        self.phase: Phase = "probing"
        self.failures = failures or Failures(order.epoch)
        self.start_deferred = False
        self.has_daemon = True
        self.upcoming: Definition | None = None
        self.unreadable: set[ResourceRef] = set()
        self.correctable: Collection[ResourceRef] = ()
        self._inherited = inherited
        self._known: dict[ResourceRef, Outcome] = dict.fromkeys(stopped, "stopped")
        self._missing: dict[ResourceRef, str] = {}
        self._queue = list(definition.resources)  # The resources that have yet to be probed.
        self._pending: Step | None = None
        self._next_probe_at = 0.0
        self._monitors: dict[ResourceRef, Check] = {}
        self._requirements: dict[tuple[Operation, ResourceRef], Check] = {}
        self._stop: StopSequence | None = None
        self._stop_seconds = 0.0
        self._stop_cause = ""
        self._kill_reason = ""
        self._stopped_for = ""  # The failure that has led to the stop in progress.
        self._has_survivors = False  # Whether the last stop has left processes that cannot be killed.
        self._has_run = False  # Whether the service has been running since it was last stopped as a whole.
        self._checked: set[ResourceRef] = set()  # The resources that have passed a check.
        self._addition_failure = AdditionFailure()
        self._outage_since: float | None = None  # Since when the service should be running here, and is not.
        self._start_began_at: float | None = None  # When the first action of the start in progress began.
        self._hold_down = hold_down or HoldDown()
        self._excuses = Excuses()

    def replacement(self, definition: Definition) -> Runner:
        """Return a runner that probes a changed service again, and remembers its failures and what was stopped."""
        absent = {ref.identity for ref, outcome in self._known.items() if outcome in ABSENT}
        stopped = [ref for ref in definition.resources if ref.identity in absent]
        return Runner(definition, self.order, failures=self.failures, hold_down=self._hold_down, stopped=stopped)

    # --- inputs -----------------------------------------------------------------------------------------------

    def obey(self, order: Order) -> None:
        """Take a new order. One without a lock does not extend the time that the last lock allowed."""
        if order.expires is None and self.expires is not None and order.mode != "leave":
            order = msgspec.structs.replace(order, deadline=self.order.deadline, expires=self.order.expires)
        self.order = order

    def reconfigure(self, resources: Collection[ResourceRef]) -> None:
        """Note that inactive resources have new settings. Their failures no longer count, and they need a probe."""
        self.failures.retain({*self.definition.resources, *self.definition.checks}.difference(resources))
        self._known |= {ref: "missing" for ref in resources if self._known.get(ref) in ABSENT}
        if self._addition_failure.ref in resources:
            self._addition_failure.retry_at = 0.0

    def retry_stop(self, now: float) -> None:
        """Stop a service again if `may_retry_stop`."""
        self._begin_stop(now, "its settings have changed since a stop failed")

    def done(self, now: float, step: Step, outcome: Outcome, reason: str = "") -> None:
        problem = step.describe(outcome, reason)
        for check in self._checks:
            if check.pending is step and not check.discard_if_spoiled(now, outcome):
                check.record(now, outcome, problem, self.definition)
                if step.operation == "monitor" and not check.problem:
                    self._checked.add(step.ref)
        if self._excuses.grant(step, outcome):
            self._repeat(now, step, problem)
        elif self._stop is not None:
            self._stop.done(now, step, outcome, reason, self.definition, self.order, self.correctable)
        elif step is self._pending:
            self._pending = None
            if step.operation == "probe":
                self._record_probe(now, step.ref, outcome, problem)
            elif outcome == "running":
                self._known[step.ref] = outcome
            elif self.order.mode != "leave":
                self._fail(now, step.ref, problem)

    def _repeat(self, now: float, step: Step, problem: str) -> None:
        """Try a step again without counting its failure. A start may be half done, so it is undone first."""
        if self._stop is not None:
            self._stop.repeat(step)
        elif step is self._pending:
            self._pending = None
            if step.operation == "probe":
                self._queue.insert(0, step.ref)
            elif self.order.mode != "leave":
                self._begin_recovery(now, step.ref, problem, keep=self.definition.resources)

    def stood_still(self, seconds: float) -> None:
        """Note that the host has not run for the last `seconds`. The times of the order never move."""
        if self._stop is not None:
            self._stop.stood_still(seconds)
            self._excuses.stood_still(self._stop.pending)
        elif self._pending is not None:
            self._excuses.stood_still([self._pending])
        for check in self._checks:
            check.stood_still(seconds)
        if self._outage_since is not None:
            self._outage_since += seconds
        if self._start_began_at is not None:
            self._start_began_at += seconds

    def crashed(self, now: float, ref: ResourceRef, count: int) -> None:
        """Count crashes after which systemd has restarted a unit. The unit is left alone while restarts remain."""
        if not self._is_supervised or self._known.get(ref) != "running" or ref in self.additions:
            return
        problem = f"{ref} has crashed, and systemd has restarted it"
        for _ in range(count):
            if len(self.failures.times) >= self.definition.restarts and self._stop is None:
                self._fail(now, ref, problem)
                return
            self.failures.record(now, ref, problem)

    def requirement_crashed(self, now: float, ref: ResourceRef) -> None:
        """Note that the last test of a required unit has shown a restart by systemd."""
        if check := self._requirements.get(("require", ref)):
            check.record_crash(now, self.definition)

    def take_recoveries(self) -> list[str]:
        """Return the interruptions that the checks have seen end since the last call, while the service was running."""
        recoveries = [check.recovery for check in self._checks if check.recovery]
        for check in self._checks:
            check.recovery = ""
        return recoveries if self.phase == "running" and self.order.mode == "run" else []

    def recheck(self, ref: ResourceRef) -> None:
        """Read a resource at once, because something else has shown that it has changed."""
        if ref in self._monitors:
            self._monitors[ref].due_at = 0.0
        self._next_probe_at = 0.0

    def killed(self, kill: Kill, problem: str = "") -> None:
        if self._stop is not None:
            self._stop.killed(kill, problem)

    # --- queries ----------------------------------------------------------------------------------------------

    def status(self, now: float) -> Status:
        failures = self.failures
        definition = self.definition
        may_retry = failures.exhausted(definition) and now >= failures.next_start_at(definition)
        recovered = may_retry and self.phase in ("starting", "running")
        phase = self._reported_phase
        problems = (check.health_problem(now) for check in self._checks) if phase == "running" else ()
        return Status(
            phase,
            definition.fingerprint,
            failures.epoch,
            missing=self._unavailable,
            failed=failures.problem if failures.exhausted(definition) and not recovered else "",
            problem=failures.problem,
            failures=len(failures.times),
            stop_seconds=self._stop_seconds,
            stop_cause=self._stop_cause,
            unmet=self._unmet,
            retry=may_retry,
            failing=next(filter(None, problems), ""),
            killed=self._stop.kill_reason if self._stop else self._kill_reason,
            proven=self._proven if phase == "running" else (),
            unstarted=self._addition_failure.problem,
            stalled=self._slow_stop(now) if phase == "stopping" else self._slow_start(now),
            hold_down=self._hold_down.seconds(now),
        )

    @property
    def active(self) -> list[ResourceRef]:
        """The resources that may be active. One that joins a running service is probed before it is started."""
        unprobed: Outcome = "unknown" if self.phase == "probing" else "stopped"
        return [ref for ref in self.definition.resources if self._known.get(ref, unprobed) not in ABSENT]

    @property
    def duty(self) -> Duty:
        """The role in which the `Replica` of a replicated service must keep its instance."""
        if self._known.get(self.definition.resources[0]) == "running":
            return "primary"
        return "replica" if self.phase == "stopped" and self.order.mode in ("keep", "stop") else "observe"

    @property
    def may_retry_stop(self) -> bool:
        """Whether other settings might fix a failed stop. A new guard sees one as *found* under a *leave* order."""
        if self.order.paused or self._has_survivors:
            return False
        return self.phase == "blocked" or (self.phase == "found" and self.order.mode == "leave")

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
        times += [self._addition_failure.retry_at, self._stalls_at, self._start_deadline, self._hold_down.ends_at]
        if self._outage_since is not None:
            times += [self._outage_since + self._stalled_start_seconds, self._outage_since + PROMOTION_SECONDS]
        times += self._stop.wake_times(self.definition, self.order) if self._stop else []
        return min((at for at in times if at is not None and at > now), default=None)

    @property
    def _checks(self) -> list[Check]:
        return [*self._monitors.values(), *self._requirements.values()]

    @property
    def additions(self) -> list[ResourceRef]:
        """What has never worked, here or elsewhere. The rest of the service runs without it."""
        return [ref for ref in self.definition.additions(self.order.proven) if ref not in self._checked]

    @property
    def _proven(self) -> tuple[str, ...]:
        additions = self.additions
        return tuple(str(ref) for ref in self.definition.resources + self.definition.checks if ref not in additions)

    @property
    def _is_partly_stopping(self) -> bool:
        return self._stop is not None and self._stop.partial

    @property
    def _is_supervised(self) -> bool:
        """Whether resources are running that are meant to go on, even if others are being stopped or started."""
        return self._has_run and (self.phase in ("starting", "running") or self._is_partly_stopping)

    @property
    def _serves(self) -> bool:
        """Whether all resources are running, except for additions."""
        essential = set(self.definition.resources).difference(self.additions)
        return self._is_supervised and all(self._known.get(ref) == "running" for ref in essential)

    @property
    def _reported_phase(self) -> Phase:
        """Further attempts to start an addition are no change of the service's phase."""
        return "running" if self._addition_failure.problem and self._serves else self.phase

    @property
    def _is_active(self) -> bool:
        """Whether the service runs here, or is being started or partly restarted."""
        return self.phase in ("starting", "running") or self._is_partly_stopping

    @property
    def _unavailable(self) -> str:
        """Why a resource rules this node out, or ""."""
        return next((problem for ref, problem in self._missing.items() if ref not in self.additions), "")

    @property
    def _stalls_at(self) -> float | None:
        if self._stop is None:
            return None
        return self._stop.began_at + max(STALLED_STOP_SECONDS, self.definition.stop_timeout)

    def _slow_stop(self, now: float) -> str:
        if self._stopped_for:
            return f"it is being stopped after {self._stopped_for}"
        if self._stop is not None and self._stalls_at is not None and now >= self._stalls_at:
            return f"its stop has been running for more than {self._stalls_at - self._stop.began_at:.0f} s"
        return ""

    def _slow_start(self, now: float) -> str:
        seconds = self._stalled_start_seconds
        if self._outage_since is None or now < self._outage_since + seconds:
            return ""
        if self._serves:
            return f"an addition has been starting for more than {seconds:g} s"
        return f"it has not served for more than {seconds:g} s"

    @property
    def _stalled_start_seconds(self) -> float:
        if self.definition.replicated and not self._serves:
            return STALLED_PRIMARY_SECONDS
        return STALLED_START_SECONDS

    @property
    def _start_deadline(self) -> float | None:
        """When the start in progress has used up the service's `start_timeout`."""
        if self._start_began_at is None or self.definition.start_timeout is None:
            return None
        return self._start_began_at + self.definition.start_timeout

    @property
    def _unmet(self) -> str:
        """Why a requirement rules this node out, or "". Only an active service tolerates errors and restarts."""
        checks = self._requirements.values()
        if self._is_active:
            return next((check.problem for check in checks if check.tripped), "")
        return next(filter(None, (check.problem or check.transition for check in checks)), "")

    @property
    def _requirements_known(self) -> bool:
        return self.order.mode == "leave" or all(check.has_result for check in self._requirements.values())

    # --- decisions --------------------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Effect]:
        """Return the effects that are due."""
        self.failures.expire(now, self.definition)
        effects: list[Effect] = []
        while True:
            before = self.phase, self._is_partly_stopping
            self._follow_epoch()
            self._follow_definition(now)
            self._update_checks(now)
            self._track_requirements(now)
            self._limit_outage(now)
            if self._stop is not None:
                effects += self._stop.advance(now, self.definition, self.order)
            self._transition(now)
            if (self.phase, self._is_partly_stopping) == before:
                return [*effects, *self._next_step(now), *self._due_checks(now)]

    def _follow_epoch(self) -> None:
        if self.failures.epoch != self.order.epoch and self.phase != "stopping":
            self.failures = Failures(self.order.epoch)
            self._hold_down = HoldDown()
            self._addition_failure.retry_at = 0.0
            if self.phase not in ("starting", "running"):
                self._begin("probing", self.definition.resources)

    def _follow_definition(self, now: float) -> None:
        """Stop the resources from the first difference on, and then continue with the upcoming definition."""
        upcoming = self.upcoming
        if upcoming is not None and self.phase in ("starting", "running") and self._may_run(now):
            unchanged = common_prefix(self.definition.resources, upcoming.resources)
            if any(ref not in unchanged for ref in self.active):
                self._begin_stop(now, "its resources have changed", keep=unchanged)
            elif self._pending is None:
                self.definition = upcoming
                self.upcoming = None
                self._known = {ref: outcome for ref, outcome in self._known.items() if ref in unchanged}
                self._missing = {ref: problem for ref, problem in self._missing.items() if ref in unchanged}
                self._checked.intersection_update(unchanged + upcoming.checks)
        self.failures.retain(self.definition.resources + self.definition.checks)
        if self._addition_failure.ref is not None and self._addition_failure.ref not in self.additions:
            self._addition_failure = AdditionFailure()

    def _update_checks(self, now: float) -> None:
        """Follow changes of the definition. The resources that are only checked must exist on a standby node too."""
        definition = self.definition
        monitored = [ref for ref in definition.resources if self._is_supervised and self._known.get(ref) == "running"]
        monitored += definition.checks if definition.checks and self._serves else ()
        self._monitors = {
            ref: self._monitors.get(ref) or Check("monitor", ref, now + definition.monitor) for ref in monitored
        }
        required: list[tuple[Operation, ResourceRef]] = [("require", ref) for ref in definition.requires]
        required += [("locate", ref) for ref in definition.checks]
        self._requirements = {key: self._requirements.get(key) or Check(*key, now) for key in required}

    def _track_requirements(self, now: float) -> None:
        if self._requirements_known:
            self._hold_down.observe(now, self.definition, is_met=not self._unmet, is_active=self._is_active)

    def _limit_outage(self, now: float) -> None:
        """Note since when the service is not running. Give up a slow promotion, if another copy could serve."""
        ref = self.definition.replicated
        is_up = self._serves and self._reported_phase != "starting"
        if self.order.mode != "run" or is_up:
            self._outage_since = None
        elif self._outage_since is None:
            self._outage_since = now
        elif ref is not None and now >= self._outage_since + PROMOTION_SECONDS and self._may_give_up:
            self._outage_since = now
            problem = f"{ref} has not become the primary in {PROMOTION_SECONDS:g} s"
            self.failures.record(now, ref, problem, final=True)
            if self.phase == "starting":
                self._begin_recovery(now, ref, problem)

    @property
    def _may_give_up(self) -> bool:
        is_promoting = self.phase in ("stopped", "starting") and self.duty != "primary"
        return is_promoting and self.order.has_spare

    def _is_before_deadline(self, now: float) -> bool:
        return self.order.deadline is not None and now < self.order.deadline

    def _may_run(self, now: float) -> bool:
        return self.order.mode == "run" and self._is_before_deadline(now)

    def _may_start(self, now: float) -> bool:
        is_fit = not self._unavailable and not self._unmet and self._requirements_known
        return self._may_run(now) and is_fit and now >= self.failures.next_start_at(self.definition)

    def _reason_to_stop(self, now: float) -> str:
        """Return why the order does not let a supervised service go on, or ""."""
        if self.order.mode == "leave":
            return ""
        if not self._is_before_deadline(now):
            return NO_RENEWAL
        return ORDERED if self.order.mode == "stop" else ""

    def _transition(self, now: float) -> None:
        match self.phase:
            case "probing":
                self._when_probing(now)
            case "stopped":
                self._when_stopped(now)
            case "found":
                self._when_found(now)
            case "starting" | "running":
                self._when_active(now)
            case "stopping" if self._stop is not None:
                self._when_stopping(now, self._stop)

    def _when_probing(self, now: float) -> None:
        has_probed_all = not self._queue and self._pending is None
        if has_probed_all and self._requirements_known:
            self._advance_to(now, "found" if self.active else "stopped")
        elif self.order.expires is not None and self._reason_to_stop(now) == NO_RENEWAL:
            self._begin_stop(now, NO_RENEWAL)  # A previous guard may have left the service running.

    def _when_stopped(self, now: float) -> None:
        # Replicas learn of a primary through its daemon. Without a daemon, a promotion would only fork the log.
        leaves_promotion_to_spare = self.order.has_spare and not self.has_daemon
        if self.active:
            if not self._is_before_deadline(now):  # The lease of the last order is long over.
                self.order = msgspec.structs.replace(self.order, deadline=None, expires=None)
            self._advance_to(now, "found")
        elif self._may_start(now) and not self.start_deferred and not leaves_promotion_to_spare:
            self._begin_start()

    def _when_found(self, now: float) -> None:
        if self.order.mode == "leave":
            return
        if "failed" in self._known.values():
            self._begin_stop(now, FOUND_FAILED)
        elif self._may_start(now):
            self._begin_start()
        elif not (self.order.mode == "keep" and self._is_before_deadline(now)):
            self._begin_stop(now, FOUND_ACTIVE)

    def _when_active(self, now: float) -> None:
        if self.order.mode == "leave":
            if self._pending is None:
                self._advance_to(now, "found")
        elif cause := self._reason_to_stop(now):
            self._begin_stop(now, cause)
        elif self._unavailable:
            self._begin_stop(now, UNAVAILABLE)
        elif (failed := self._tripped) is not None:
            self._fail(now, failed, self._monitors[failed].problem)
        elif (overdue := self._overdue_start(now)) is not None:
            reason = f"it has exceeded the start_timeout of {self.definition.start_timeout:g} s"
            self._fail(now, overdue.ref, overdue.describe("failed", reason), final=True)
        elif self._pending is not None or self._next_to_start(now) is not None:
            self.phase = "starting"
        elif self.phase == "starting":
            self._has_run = True
            self._advance_to(now, "running")

    def _overdue_start(self, now: float) -> Step | None:
        """Return the step that is in progress after the `start_timeout`."""
        deadline = self._start_deadline
        return self._pending if deadline is not None and now >= deadline else None

    def _when_stopping(self, now: float, stop: StopSequence) -> None:
        has_escalated = bool(stop.kill_reason or stop.errors) and self.order.mode != "leave"
        cause = self._reason_to_stop(now)
        if stop.partial and (cause or has_escalated):
            self._stop_cause = cause or self._stop_cause
            kept = [ref for ref in self.active if self._known[ref] == "running"]
            stop.widen(kept[::-1])
            self._known |= dict.fromkeys(kept, "failed")
            self._abandon_requirements()
        elif stop.finished:
            self._end_stop(now, stop)

    @property
    def _tripped(self) -> ResourceRef | None:
        """The first resource whose checks call for a restart. An added check that has never passed is only shown."""
        shown_only = set(self.definition.checks).intersection(self.additions)
        return next((ref for ref, check in self._monitors.items() if check.tripped and ref not in shown_only), None)

    def _record_probe(self, now: float, ref: ResourceRef, outcome: Outcome, problem: str) -> None:
        if outcome == "unreadable":
            outcome = self._interpret_unreadable(ref)
        elif outcome == "missing" and self._inherited and self._known.get(ref) not in ABSENT:
            outcome = "failed"
        elif outcome == "unknown" and not self._inherited:
            outcome = "stopped"
        if outcome != "failed":
            self.unreadable.discard(ref)
        self._known[ref] = outcome
        self._missing.pop(ref, None)
        if outcome == "missing":
            self._missing[ref] = problem
        if self.phase != "starting":
            if outcome == "failed":
                self.failures.problem = problem
        elif outcome == "failed" and self.order.mode != "leave":
            self._fail(now, ref, problem)
        elif outcome == "missing" and ref in self.additions:
            self._addition_failure.record(now, ref, problem)

    def _interpret_unreadable(self, ref: ResourceRef) -> Outcome:
        """Without a reason to suspect that the resource is active, the node is merely unable to run it."""
        if ref in self._known:
            return "missing" if self._known[ref] in ABSENT else "failed"
        if self._inherited:
            return "failed"
        if self.order.witness or self.phase == "starting" or ref in self.additions:
            return "missing"
        self.unreadable.add(ref)
        return "failed"

    def _begin(self, phase: Phase, queue: Sequence[ResourceRef] = ()) -> None:
        """Enter a phase. The result of a probe in progress no longer matters."""
        self.phase = phase
        self._queue = list(queue)
        self._pending = None
        self._start_began_at = None

    def _begin_start(self) -> None:
        self._kill_reason = ""
        self._has_run = False
        self._addition_failure = AdditionFailure()
        self._begin("starting")

    def _advance_to(self, now: float, phase: Phase) -> None:
        self._inherited = False
        self._begin(phase)
        self._schedule_probe(now)

    def _schedule_probe(self, now: float) -> None:
        self._next_probe_at = now + (MISSING_PROBE_SECONDS if self._missing else STANDBY_PROBE_SECONDS)

    def _fail(self, now: float, ref: ResourceRef, problem: str, *, final: bool = False) -> None:
        """Stop a resource and those after it. One that is only checked may stand for any, so all are stopped.

        A `final` failure uses up the restarts.
        """
        resources = self.definition.resources
        earlier = resources[: resources.index(ref)] if ref in resources else ()
        if ref in self.additions:
            self._addition_failure.record(now, ref, problem)
        else:
            self.failures.record(now, ref, problem, final=final)
            if self.failures.exhausted(self.definition):
                # A primary runs on until the service is handed over, since there may be no node to take it.
                earlier = tuple(each for each in earlier if each.replicated)
        self._begin_recovery(now, ref, problem, keep=earlier)

    def _begin_recovery(self, now: float, ref: ResourceRef, problem: str, keep: Sequence[ResourceRef] = ()) -> None:
        give_up_at = now + max(RECOVERY_STOP_SECONDS, self.definition.stop_timeout)
        self._begin_stop(now, "it failed", keep=keep, failed=ref, give_up_at=give_up_at)
        self._stopped_for = problem

    def _begin_stop(
        self,
        now: float,
        cause: str,
        *,
        keep: Sequence[ResourceRef] = (),
        failed: ResourceRef | None = None,
        give_up_at: float | None = None,
    ) -> None:
        """Stop all resources, except for as many of `keep` as are running without a gap."""
        kept = common_prefix(keep, [ref for ref in keep if self._known.get(ref) == "running"])
        stopping = [ref for ref in self.active if ref not in kept]
        start = self._pending if self._pending is not None and self._pending.operation == "start" else None
        self._stop = StopSequence(now, stopping[::-1], start, give_up_at, failed=failed, partial=bool(kept))
        self._stop_cause = cause
        self._stopped_for = ""
        self._known |= dict.fromkeys(stopping, "failed")
        if not kept:
            self._abandon_requirements()
        self._begin("stopping")

    def _abandon_requirements(self) -> None:
        for check in self._requirements.values():
            check.pending = None  # A kill may hit the command that evaluates the requirement.

    def _end_stop(self, now: float, stop: StopSequence) -> None:
        self._stop = None
        self._kill_reason = stop.kill_reason
        self._has_survivors = None in stop.errors
        for ref, outcome in self._known.items():
            if outcome == "failed" and ref not in stop.errors:
                self._known[ref] = "stopped"
                self.unreadable.discard(ref)
        if not stop.partial:
            self._stop_seconds = round(now - stop.began_at, 1)
        if stop.errors:
            self.failures.problem = "; ".join(dict.fromkeys(filter(None, [stop.kill_reason, *stop.errors.values()])))
            self._advance_to(now, "blocked")
        else:
            self._advance_to(now, "starting" if stop.partial else "stopped")

    def _next_to_start(self, now: float) -> ResourceRef | None:
        """Return the first resource that is not running, unless it is an addition that waits for its next attempt."""
        ref = next((ref for ref in self.definition.resources if self._known.get(ref) != "running"), None)
        if ref in self.additions and now < self._addition_failure.retry_at:
            return None
        return ref

    def _next_step(self, now: float) -> list[Step]:
        if self._pending is not None:
            return []
        if self.phase == "stopped" and not self._queue and now >= self._next_probe_at:
            self._queue = list(self.definition.resources)
            self._schedule_probe(now)
        if self._queue:
            self._pending = Step("probe", self._queue.pop(0))
        elif self.phase == "starting" and self._may_run(now) and now >= self.failures.next_start_at(self.definition):
            self._pending = self._next_start_step(now)
        return [self._pending] if self._pending else []

    def _next_start_step(self, now: float) -> Step | None:
        ref = self._next_to_start(now)
        if ref is None:
            return None
        if self._known.get(ref, "missing") == "missing":
            return Step("probe", ref)  # A resource that cannot be read could not be verified as stopped either.
        if self._start_began_at is None:
            self._start_began_at = now
        self._known[ref] = "failed"  # Until it has started, it needs a stop all the same.
        return Step("start", ref, assignment=self.order.assignment)

    def _due_checks(self, now: float) -> list[Step]:
        is_stopping = self._stop is not None and not self._stop.partial
        if self.order.mode == "leave" or self.phase == "blocked" or is_stopping:
            return []
        return [step for check in self._checks for step in check.begin_if_due(now)]
