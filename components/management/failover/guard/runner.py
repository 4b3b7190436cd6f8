"""The guard's state machine for one service: probes, starts, monitors and stops its resources. Pure: no I/O.

Callers report what happened, then call `advance` for the effects. The usual path through the phases is

    probing -> stopped -> starting -> running -> stopping -> stopped

Resources that a probe shows to be active make the service *found*, from where it is adopted or stopped. A stop that
fails makes it *blocked*. A *partial* stop leaves the first resources running, and leads back to *starting*.

The runner only decides on the phase. It draws on parts that keep their own state, and do not know the phase:

- `Inventory`: which resources are running, and which may be active.
- `Agenda`: the probe or start in progress, and the next probes.
- `Monitoring`: the recurring checks of resources and requirements.
- `StopSequence`: the stop in progress, with its kills.
- `Failures`, `AdditionFailure`, `HoldDown` and `Excuses`: which failures count, and how long to wait after one.
- `Outage` and `StopRecord`: for how long the service has been starting or stopping, and why.

Invariants:

1. A start begins only before the deadline of a *run* order.
2. Unless the order is *leave*, whatever may be active begins to stop by the deadline, and a start in progress is
   cancelled.
3. The phase is *stopped* only if a probe or a `StopSequence` has shown that for every resource.
4. A failure or a change of the definition stops only the resource that it concerns and those after it, unless that
   needs a kill or the restarts are used up.
5. A probe that cannot be read never leads to a stop of a resource that was last seen stopped.
"""

from collections.abc import Collection, Sequence

import msgspec
from covey.components.management.failover.model.messages import FOUND_ACTIVE, NO_RENEWAL, Order, Status, common_prefix
from covey.components.management.failover.model.steps import Effect, Kill, Outcome, Step
from covey.components.records.failover import Definition, Phase, ResourceRef

from .agenda import Agenda
from .checks import AdditionFailure, Failures, HoldDown
from .downtime import PROMOTION_SECONDS, Outage, StopRecord
from .excuses import Excuses
from .inventory import Inventory
from .monitoring import Monitoring
from .replica import Duty
from .stopping import RECOVERY_STOP_SECONDS, StopSequence

FOUND_FAILED = "a probe found it failed"
UNAVAILABLE = "a resource is not available"


class Runner:
    """One service on one node."""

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
        """`inherited` means that a previous guard may have left any resource active that is not among `stopped`."""
        self.order = order
        self.phase: Phase = "probing"
        self._has_run = False
        """Whether the service has been running since it was last stopped as a whole."""

        # The caller keeps these up to date.
        self.definition = definition
        """It may be replaced only by one with the same resources."""
        self.upcoming: Definition | None = None
        """A definition with other resources, to which a running service changes over."""
        self.start_deferred = False
        """While this is set, a stopped service does not start."""
        self.has_daemon = True
        """Whether the node's daemon is connected to the guard."""
        self.correctable: Collection[ResourceRef] = ()
        """The resources that have newer settings than those that their stops use."""

        self.inventory = Inventory(stopped, inherited=inherited)
        self.failures = failures or Failures(order.epoch)
        self._agenda = Agenda(definition.resources)
        self._monitoring = Monitoring()
        self._addition_failure = AdditionFailure()
        self._hold_down = hold_down or HoldDown()
        self._excuses = Excuses()
        self._outage = Outage()
        self._stop_record = StopRecord()
        self._stop: StopSequence | None = None
        """Set exactly while the phase is *stopping*."""

    def replacement(self, definition: Definition) -> Runner:
        """Return a runner that probes a changed service again, and remembers its failures and what was stopped."""
        stopped = self.inventory.absent(definition.resources)
        return Runner(definition, self.order, failures=self.failures, hold_down=self._hold_down, stopped=stopped)

    # --- inputs -----------------------------------------------------------------------------------------------

    def obey(self, order: Order) -> None:
        """Take a new order. One without a lock does not extend the time that the last lock allowed."""
        has_lost_lock = order.expires is None and self.expires is not None
        if has_lost_lock and order.mode != "leave":
            order = msgspec.structs.replace(order, deadline=self.order.deadline, expires=self.order.expires)
        self.order = order

    def reconfigure(self, resources: Collection[ResourceRef]) -> None:
        """Note that inactive resources have new settings. Their failures no longer count, and they need a probe."""
        self.failures.retain({*self.definition.resources, *self.definition.checks}.difference(resources))
        self.inventory.require_probe(resources)
        if self._addition_failure.ref in resources:
            self._addition_failure.retry_at = 0.0

    def retry_stop(self, now: float) -> None:
        """Stop a service again if `may_retry_stop`."""
        self._begin_stop(now, "its settings have changed since a stop failed")

    def done(self, now: float, step: Step, outcome: Outcome, reason: str = "") -> None:
        """Take the result of a step."""
        problem = step.describe(outcome, reason)
        self._monitoring.done(now, step, outcome, problem, self.definition)
        if self._excuses.grant(step, outcome):
            self._repeat(now, step, problem)
        elif self._stop is not None:
            self._stop.done(now, step, outcome, reason, self.definition, self.order, self.correctable)
        elif self._agenda.finish(step):
            if step.operation == "probe":
                self._record_probe(now, step.ref, outcome, problem)
            elif outcome == "running":
                self.inventory.record_start(step.ref)
            elif self.order.mode != "leave":
                self._fail(now, step.ref, problem)

    def _repeat(self, now: float, step: Step, problem: str) -> None:
        """Try a step again without counting its failure.

        A start may be half done, so its resource is stopped first. Under a *leave* order, which suspends the management
        of the service, a start is not repeated.
        """
        if self._stop is not None:
            self._stop.repeat(step)
        elif self._agenda.finish(step):  # False if the step's result is no longer awaited.
            if step.operation == "probe":
                self._agenda.repeat_probe(step.ref)
            elif self.order.mode != "leave":
                # The step is a start. Although `keep` lists all resources, it spares only those before the first
                # one that is not running. So the half-started resource is stopped.
                self._begin_recovery(now, step.ref, problem, keep=self.definition.resources)

    def _record_probe(self, now: float, ref: ResourceRef, outcome: Outcome, problem: str) -> None:
        """Take the result of a probe. It counts as a failure only if it was to precede the resource's start."""
        precedes_start = self.phase == "starting"
        is_addition = ref in self.additions
        presumed_inactive = self.order.witness or precedes_start or is_addition
        outcome = self.inventory.record_probe(ref, outcome, problem, presumed_inactive=presumed_inactive)
        if not precedes_start:
            if outcome == "failed":
                self.failures.problem = problem
        elif outcome == "failed" and self.order.mode != "leave":
            self._fail(now, ref, problem)
        elif outcome == "missing" and is_addition:
            self._addition_failure.record(now, ref, problem)

    def discount_standstill(self, seconds: float) -> None:
        """Extend the time limits of steps and checks, because the host was frozen for the last `seconds`.

        A step in progress may time out all the same, so it is noted as interrupted, which excuses one failure.
        The deadlines in `self.order` are not extended: they come from the lease, which expires regardless.
        """
        if self._stop is not None:
            self._stop.discount_standstill(seconds)
            self._excuses.note_interrupted(self._stop.pending)
        elif self._agenda.pending is not None:
            self._excuses.note_interrupted([self._agenda.pending])
        self._monitoring.discount_standstill(seconds)
        self._outage.discount_standstill(seconds)
        self._agenda.discount_standstill(seconds)

    def crashed(self, now: float, ref: ResourceRef, count: int) -> None:
        """Count crashes after which systemd has restarted a unit. The unit is left alone while restarts remain."""
        is_monitored = self._is_supervised and self.inventory.is_running(ref)
        if not is_monitored or ref in self.additions:
            return
        problem = f"{ref} has crashed, and systemd has restarted it"
        for _ in range(count):
            has_restarts_left = len(self.failures.times) < self.definition.restarts
            if not has_restarts_left and self._stop is None:
                self._fail(now, ref, problem)
                return
            self.failures.record(now, ref, problem)

    def requirement_crashed(self, now: float, ref: ResourceRef) -> None:
        """Note that the last test of a required unit has shown a restart by systemd."""
        self._monitoring.requirement_crashed(now, ref, self.definition)

    def take_recoveries(self) -> list[str]:
        """Return the interruptions that the checks have seen end since the last call, while the service was running."""
        recoveries = self._monitoring.take_recoveries()
        return recoveries if self.phase == "running" and self.order.mode == "run" else []

    def recheck(self, ref: ResourceRef) -> None:
        """Read a resource at once, because something else has shown that it has changed."""
        self._monitoring.recheck(ref)
        self._agenda.next_round_at = 0.0

    def killed(self, kill: Kill, problem: str = "") -> None:
        """Take the result of a kill. `problem` is empty if the processes are gone."""
        if self._stop is not None:
            self._stop.killed(kill, problem)

    # --- queries ----------------------------------------------------------------------------------------------

    def status(self, now: float) -> Status:
        """Return what the node reports about the service."""
        failures = self.failures
        definition = self.definition
        is_exhausted = failures.exhausted(definition)
        may_retry = is_exhausted and now >= failures.next_start_at(definition)
        is_retrying = may_retry and self.phase in ("starting", "running")
        phase = self._reported_phase
        if phase == "stopping":
            stalled = self._stop_record.describe_stall(now, definition)
        else:
            stalled = self._outage.describe_stall(now, definition, serves=self._serves)
        return Status(
            phase,
            definition.fingerprint,
            failures.epoch,
            missing=self._unavailable,
            failed=failures.problem if is_exhausted and not is_retrying else "",
            problem=failures.problem,
            failures=len(failures.times),
            stop_seconds=self._stop_record.seconds,
            stop_cause=self._stop_record.cause,
            unmet=self._monitoring.unmet(is_active=self._is_active),
            retry=may_retry,
            failing=self._monitoring.health_problem(now) if phase == "running" else "",
            killed=self._stop.kill_reason if self._stop else self._stop_record.kill_reason,
            proven=_proven(definition, self.additions) if phase == "running" else (),
            unstarted=self._addition_failure.problem,
            stalled=stalled,
            hold_down=self._hold_down.seconds(now),
        )

    @property
    def active(self) -> list[ResourceRef]:
        """The resources that may be active. One that joins a running service is probed before it is started."""
        unprobed: Outcome = "unknown" if self.phase == "probing" else "stopped"
        return self.inventory.active(self.definition.resources, unprobed=unprobed)

    @property
    def additions(self) -> list[ResourceRef]:
        """The resources that have never worked, here or elsewhere. The rest of the service runs without them."""
        return [ref for ref in self.definition.additions(self.order.proven) if ref not in self._monitoring.passed]

    @property
    def duty(self) -> Duty:
        """The role in which the `Replica` of a replicated service must keep its instance."""
        if self.inventory.is_running(self.definition.resources[0]):
            return "primary"
        stands_by = self.phase == "stopped" and self.order.mode in ("keep", "stop")
        return "replica" if stands_by else "observe"

    @property
    def may_retry_stop(self) -> bool:
        """Whether other settings might fix a failed stop."""
        if self.order.paused or self._stop_record.has_survivors:
            return False
        # Outside a pause, the order is *leave* because a stop has failed. A new guard then finds what that stop left.
        has_inherited_block = self.phase == "found" and self.order.mode == "leave"
        return self.phase == "blocked" or has_inherited_block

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
        definition = self.definition
        times = [
            self.order.deadline,
            self._agenda.next_round_at,
            self._agenda.start_deadline(definition),
            self.failures.next_start_at(definition),
            self.failures.next_expiry_at(definition),
            self._addition_failure.retry_at,
            self._hold_down.ends_at,
            *self._monitoring.wake_times(),
            *self._outage.wake_times(definition, serves=self._serves),
        ]
        if self._stop is not None:
            times += self._stop.wake_times(definition, self.order)
            times.append(self._stop_record.stalls_at(definition))
        return min((at for at in times if at is not None and at > now), default=None)

    @property
    def _is_partly_stopping(self) -> bool:
        return self._stop is not None and self._stop.partial

    @property
    def _is_active(self) -> bool:
        """Whether the service runs here, or is being started or partly restarted."""
        return self.phase in ("starting", "running") or self._is_partly_stopping

    @property
    def _is_supervised(self) -> bool:
        """Whether resources are running that are meant to go on, even if others are being stopped or started."""
        return self._has_run and self._is_active

    @property
    def _serves(self) -> bool:
        """Whether all resources are running, except for additions."""
        if not self._is_supervised:
            return False
        essential = set(self.definition.resources).difference(self.additions)
        return all(map(self.inventory.is_running, essential))

    @property
    def _reported_phase(self) -> Phase:
        """The phase that other nodes see. It stays *running* during further attempts to start an addition."""
        return "running" if self._addition_failure.problem and self._serves else self.phase

    @property
    def _unavailable(self) -> str:
        """Why a resource rules this node out, or ""."""
        return next((problem for ref, problem in self.inventory.missing.items() if ref not in self.additions), "")

    @property
    def _awaits_requirements(self) -> bool:
        """Whether the first result of some requirement is still to come.

        Under a *leave* order, which suspends the management of the service, requirements are not evaluated at all.
        """
        return self.order.mode != "leave" and not self._monitoring.has_evaluated_requirements

    def _may_start(self, now: float) -> bool:
        """Return whether a service that is stopped or found may be started."""
        if not self.order.allows_start(now):
            return False
        if self._unavailable:
            return False
        if self._awaits_requirements or self._monitoring.unmet(is_active=False):
            return False
        return now >= self.failures.next_start_at(self.definition)

    # --- decisions in any phase -------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Effect]:
        """Change the phase until it settles, and return the effects that are due."""
        self.failures.expire(now, self.definition)
        effects: list[Effect] = []
        while True:
            before = self.phase, self._is_partly_stopping
            self._follow_epoch()
            self._follow_definition(now)
            self._forget_obsolete_failures()
            self._update_checks(now)
            self._limit_outage(now)
            if self._stop is not None:
                effects += self._stop.advance(now, self.definition, self.order)
            self._transition(now)
            if (self.phase, self._is_partly_stopping) == before:
                return [*effects, *self._next_step(now), *self._due_checks(now)]

    def _follow_epoch(self) -> None:
        """In a new epoch, forget the failures, and probe a service that is not running. A stop finishes first."""
        if self.failures.epoch == self.order.epoch or self.phase == "stopping":
            return
        self.failures = Failures(self.order.epoch)
        self._hold_down = HoldDown()
        self._addition_failure.retry_at = 0.0
        if self.phase not in ("starting", "running"):
            self._begin("probing", self.definition.resources)

    def _follow_definition(self, now: float) -> None:
        """Stop the resources from the first difference on, and then continue with the upcoming definition."""
        upcoming = self.upcoming
        may_change = self.phase in ("starting", "running") and self.order.allows_start(now)
        if upcoming is None or not may_change:
            return
        unchanged = common_prefix(self.definition.resources, upcoming.resources)
        if any(ref not in unchanged for ref in self.active):
            self._begin_stop(now, "its resources have changed", keep=unchanged)
        elif self._agenda.pending is None:
            self.definition = upcoming
            self.upcoming = None
            self.inventory.retain(unchanged)
            self._monitoring.passed.intersection_update(unchanged + upcoming.checks)

    def _forget_obsolete_failures(self) -> None:
        """Forget the failures of resources that the service no longer has.

        Also forget the failure of an *addition*, a newly appended resource, once it is no longer in `self.additions`:
        it has worked by then, or has been removed.
        """
        self.failures.retain(self.definition.resources + self.definition.checks)
        failed_addition = self._addition_failure.ref
        if failed_addition is not None and failed_addition not in self.additions:
            self._addition_failure = AdditionFailure()

    def _update_checks(self, now: float) -> None:
        """Choose the resources to monitor, and tell the hold-down whether the requirements are met."""
        definition = self.definition
        monitored = self.inventory.running(definition.resources) if self._is_supervised else []
        if definition.checks and self._serves:
            monitored += definition.checks
        self._monitoring.update(now, definition, monitored)
        if not self._awaits_requirements:
            unmet = self._monitoring.unmet(is_active=self._is_active)
            self._hold_down.observe(now, definition, is_met=not unmet, is_active=self._is_active)

    def _limit_outage(self, now: float) -> None:
        """Note since when the service is not running. Give up a slow promotion, if another copy could serve."""
        is_up = self._serves and self._reported_phase != "starting"
        self._outage.observe(now, is_down=self.order.mode == "run" and not is_up)
        ref = self.definition.replicated
        if ref is None or not self.order.has_spare:
            return
        is_promoting = self.phase in ("stopped", "starting") and self.duty != "primary"
        if is_promoting and self._outage.has_lasted(now, PROMOTION_SECONDS):
            self._outage.count_from(now)
            problem = f"{ref} has not become the primary in {PROMOTION_SECONDS:g} s"
            self.failures.record(now, ref, problem, final=True)
            if self.phase == "starting":
                self._begin_recovery(now, ref, problem)

    # --- decisions by phase -----------------------------------------------------------------------------------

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
        had_lock = self.order.expires is not None
        if self._agenda.is_idle and not self._awaits_requirements:
            self._advance_to(now, "found" if self.active else "stopped")
        elif had_lock and self.order.reason_to_stop(now) == NO_RENEWAL:
            self._begin_stop(now, NO_RENEWAL)  # A previous guard may have left the service running.

    def _when_stopped(self, now: float) -> None:
        # Replicas learn of a primary through its daemon. Without a daemon, a promotion would only fork the log.
        leaves_promotion_to_spare = self.order.has_spare and not self.has_daemon
        must_wait = self.start_deferred or leaves_promotion_to_spare
        if self.active:
            if not self.order.is_before_deadline(now):  # The lease of the last order is long over.
                self.order = msgspec.structs.replace(self.order, deadline=None, expires=None)
            self._advance_to(now, "found")
        elif self._may_start(now) and not must_wait:
            self._begin_start()

    def _when_found(self, now: float) -> None:
        if self.order.mode == "leave":
            return
        is_tolerated = self.order.mode == "keep" and self.order.is_before_deadline(now)
        if self.inventory.has_failed_resource:
            self._begin_stop(now, FOUND_FAILED)
        elif self._may_start(now):
            self._begin_start()
        elif not is_tolerated:
            self._begin_stop(now, FOUND_ACTIVE)

    def _when_active(self, now: float) -> None:
        # An added `check_only` resource that has never passed may itself be wrong, so it restarts nothing.
        unproven_checks = set(self.definition.checks).intersection(self.additions)
        if self.order.mode == "leave":
            if self._agenda.pending is None:
                self._advance_to(now, "found")
        elif cause := self.order.reason_to_stop(now):
            self._begin_stop(now, cause)
        elif self._unavailable:
            self._begin_stop(now, UNAVAILABLE)
        elif tripped := self._monitoring.tripped(ignoring=unproven_checks):
            ref, problem = tripped
            self._fail(now, ref, problem)
        elif overdue := self._agenda.overdue_step(now, self.definition):
            reason = f"it has exceeded the start_timeout of {self.definition.start_timeout:g} s"
            self._fail(now, overdue.ref, overdue.describe("failed", reason), final=True)
        elif self._agenda.pending is not None or self._next_to_start(now) is not None:
            self.phase = "starting"
        elif self.phase == "starting":
            self._has_run = True
            self._advance_to(now, "running")

    def _when_stopping(self, now: float, stop: StopSequence) -> None:
        has_escalated = bool(stop.kill_reason or stop.errors) and self.order.mode != "leave"
        cause = self.order.reason_to_stop(now)
        must_stop_all = bool(cause) or has_escalated
        if stop.partial and must_stop_all:
            self._stop_record.cause = cause or self._stop_record.cause
            kept = self.inventory.running(self.active)
            stop.widen(kept[::-1])
            self.inventory.require_stop(kept)
            self._monitoring.abandon_requirements()
        elif stop.finished:
            self._end_stop(now, stop)

    # --- changes of the phase ---------------------------------------------------------------------------------

    def _begin(self, phase: Phase, probes: Sequence[ResourceRef] = ()) -> None:
        """Enter a phase. The result of a probe in progress no longer matters."""
        self.phase = phase
        self._agenda.reset(probes)

    def _advance_to(self, now: float, phase: Phase) -> None:
        """Enter a phase after finished probes, starts or stops, which leave no doubt about a previous guard's work."""
        self.inventory.inherited = False
        self._begin(phase)
        self._agenda.schedule_round(now, has_missing=bool(self.inventory.missing))

    def _begin_start(self) -> None:
        self._stop_record.kill_reason = ""
        self._has_run = False
        self._addition_failure = AdditionFailure()
        self._begin("starting")

    def _fail(self, now: float, ref: ResourceRef, problem: str, *, final: bool = False) -> None:
        """Count a resource's failure, and stop it and those after it. A `final` failure uses up the restarts.

        The failure of a `check_only` resource may be caused by any of the others, so all are stopped.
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
        """Begin the stop that follows a failure. It has a time limit, since no other node can serve meanwhile."""
        give_up_at = now + max(RECOVERY_STOP_SECONDS, self.definition.stop_timeout)
        self._begin_stop(now, "it failed", keep=keep, failed=ref, give_up_at=give_up_at)
        self._stop_record.failure = problem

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
        kept = common_prefix(keep, self.inventory.running(keep))
        stopping = [ref for ref in self.active if ref not in kept]
        start = self._agenda.pending_start
        self._stop = StopSequence(now, stopping[::-1], start, give_up_at, failed=failed, partial=bool(kept))
        self._stop_record.begin(now, cause)
        self.inventory.require_stop(stopping)
        if not kept:
            self._monitoring.abandon_requirements()
        self._begin("stopping")

    def _end_stop(self, now: float, stop: StopSequence) -> None:
        self._stop = None
        self._stop_record.finish(now, stop)
        self.inventory.record_stop(except_for=stop.errors)
        if stop.errors:
            problems = filter(None, [stop.kill_reason, *stop.errors.values()])
            self.failures.problem = "; ".join(dict.fromkeys(problems))
            self._advance_to(now, "blocked")
        else:
            self._advance_to(now, "starting" if stop.partial else "stopped")

    # --- steps ------------------------------------------------------------------------------------------------

    def _next_step(self, now: float) -> list[Step]:
        """Begin the next probe or start if one is due, and return it."""
        if self._agenda.pending is not None:
            return []
        if self.phase == "stopped":
            self._agenda.begin_round_if_due(now, self.definition.resources, has_missing=bool(self.inventory.missing))
        step = self._agenda.take_probe() or self._next_start_step(now)
        if step is None:
            return []
        self._agenda.begin(now, step)
        return [step]

    def _next_start_step(self, now: float) -> Step | None:
        if self.phase != "starting" or not self.order.allows_start(now):
            return None
        if now < self.failures.next_start_at(self.definition):
            return None
        ref = self._next_to_start(now)
        if ref is None:
            return None
        if self.inventory.needs_probe(ref):
            return Step("probe", ref)  # A resource that cannot be read could not be verified as stopped either.
        self.inventory.require_stop([ref])  # A start that fails or is cancelled may be half done.
        return Step("start", ref, assignment=self.order.assignment)

    def _next_to_start(self, now: float) -> ResourceRef | None:
        """Return the first resource that is not running, unless it is an addition that waits for its next attempt."""
        ref = next((ref for ref in self.definition.resources if not self.inventory.is_running(ref)), None)
        if ref in self.additions and now < self._addition_failure.retry_at:
            return None
        return ref

    def _due_checks(self, now: float) -> list[Step]:
        is_left_alone = self.order.mode == "leave" or self.phase == "blocked"
        is_stopping_all = self._stop is not None and not self._stop.partial
        if is_left_alone or is_stopping_all:
            return []
        return self._monitoring.begin_due(now)


def _proven(definition: Definition, additions: Collection[ResourceRef]) -> tuple[str, ...]:
    """Return the names of a running service's resources that have worked."""
    return tuple(str(ref) for ref in definition.resources + definition.checks if ref not in additions)
