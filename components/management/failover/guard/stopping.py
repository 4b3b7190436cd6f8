"""One stop of a service, or of its last resources: stop, verify, and kill if that is not enough. Pure: no I/O.

Invariants: 1. A resource counts as stopped only after a probe has said so, or, if it cannot be probed, after its stop
action has succeeded. 2. Resources stop in reverse order, each after the previous one has stopped or been given up,
unless waiting would leave it no time before the lease expires. 3. Unless killing is ruled out, the service's processes
are killed when a stop fails and when the lease is about to expire, and none is left at the end of a complete stop.
4. A kill is repeated until the stop has finished.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal

from covey.components.management.failover.model.messages import Order
from covey.components.management.failover.model.steps import Cancel, Effect, Kill, Outcome, Step
from covey.components.records.failover import Definition, ResourceRef

VERIFY_INTERVAL_SECONDS = 0.2
"""The time between probes of a resource that is still active after its stop action has succeeded."""

KILL_RESERVE_SECONDS = 2.0
"""The part of the stop time that is kept for the kill and what follows it; see `kill_time`."""

KILL_INTERVAL_SECONDS = 0.25
"""The time between the repetitions of a kill."""

RECOVERY_STOP_SECONDS = 120.0
"""How long a service that has failed may take to stop, unless its `stop_timeout` is longer. A unit may allow hours."""

FAILED_RESOURCE_STOP_SECONDS = 30.0
"""How long the failed resource itself may take. A program that ignores its checks is likely to ignore its stop too."""


def kill_time(order: Order) -> float | None:
    """Return when an unfinished stop is ended by a kill. The reserve is between a tenth and half of the stop time."""
    if order.expires is None or order.deadline is None:
        return None
    available = order.expires - order.deadline
    return order.expires - min(max(KILL_RESERVE_SECONDS, available / 10), available / 2)


@dataclass
class _Progress:
    """A resource whose stop has begun."""

    ref: ResourceRef
    began_at: float
    operation: Literal["stop", "verify"] = "stop"
    """The step that is in progress or comes next."""
    due_at: float = 0.0
    """The earliest time for the next step."""
    pending: Step | None = None
    """The step whose result is awaited."""
    stop_succeeded_at: float | None = None
    """When the stop action succeeded. From then on, the resource has the `stop_timeout` to become inactive."""
    needs_kill: bool = False
    """Whether the stop has failed, so that the next step waits for a kill."""
    killed: bool = False
    """Whether a kill has been ordered since this resource's stop began."""
    retried: bool = False
    """Whether the stop action has had its one repetition after the kill."""
    corrected: bool = False
    """Whether the stop action uses the newer settings, because it has failed with those of the start."""


class StopSequence:
    """Stops `resources` in the given order. `start` is a start in progress, which is cancelled first.

    A stop that has not finished at `give_up_at` counts as failed. `failed` is the resource whose failure is the reason
    for the stop. A `partial` stop leaves other resources running, so it ends with a kill of only what it has left. A
    kill that becomes necessary before that hits the whole service, so the caller must then `widen` the stop.

    When it is `finished`, `errors` has the resources that may still be active, and `kill_reason` says why a kill was
    needed.
    """

    def __init__(
        self,
        now: float,
        resources: Sequence[ResourceRef],
        start: Step | None,
        give_up_at: float | None = None,
        *,
        failed: ResourceRef | None = None,
        partial: bool = False,
    ) -> None:
        self.began_at = now
        self.errors: dict[ResourceRef | None, str] = {}
        self.kill_reason = ""
        self.finished = False
        self.partial = partial
        self._give_up_at = give_up_at
        self._failed = failed
        self._queue = list(resources)
        self._first = resources[-1] if resources else None
        self._count = len(resources)
        self._active: list[_Progress] = []
        self._start = start
        self._start_cancelled = False
        self._kill: Kill | None = None
        self._kill_wanted = False
        self._killed_for_lease = False
        self._repeat_kill_at: float | None = None
        self._did_final_kill = False

    @property
    def pending(self) -> list[Step]:
        """The stops and probes in progress."""
        return [progress.pending for progress in self._active if progress.pending is not None]

    # --- inputs -----------------------------------------------------------------------------------------------

    def widen(self, resources: Sequence[ResourceRef]) -> None:
        """Turn a partial stop into a complete one, which goes on with `resources`."""
        self._queue += resources
        self._count += len(resources)
        self.partial = False
        self._did_final_kill = False
        self.finished = False

    def done(
        self,
        now: float,
        step: Step,
        outcome: Outcome,
        reason: str,
        definition: Definition,
        order: Order,
        correctable: Collection[ResourceRef],
    ) -> None:
        """Take the result of a step. A `correctable` resource has newer settings, which are tried before a kill."""
        if step is self._start:
            self._start = None
        progress = next((progress for progress in self._active if progress.pending is step), None)
        if progress is None:
            return
        progress.pending = None
        if step.operation == "stop":
            has_failed = not self._record_stop(now, progress, outcome)
        else:
            has_failed = not self._record_probe(now, progress, outcome, definition)
        if has_failed and step.ref in correctable and not progress.corrected:
            progress.operation = "stop"
            progress.corrected = True
            progress.stop_succeeded_at = None
        elif has_failed:
            self._escalate(progress, step.describe(outcome, reason), definition, order)

    def repeat(self, step: Step) -> None:
        """Discard the result of a step. A stop or a probe is then due again."""
        if step is self._start:
            self._start = None
        for progress in self._active:
            if progress.pending is step:
                progress.pending = None

    def discount_standstill(self, seconds: float) -> None:
        """Extend the resources' time limits by the `seconds` of a frozen host. The lease's deadlines stay fixed."""
        if self._give_up_at is not None:
            self._give_up_at += seconds
        for progress in self._active:
            progress.began_at += seconds
            if progress.stop_succeeded_at is not None:
                progress.stop_succeeded_at += seconds

    def killed(self, kill: Kill, problem: str) -> None:
        """Take the result of a kill. `problem` is empty if the processes are gone."""
        if kill is not self._kill:
            return
        self._kill = None
        if kill.interrupt:
            self._start = None
        elif problem and not kill.repeated:
            self.errors[None] = problem

    def _record_stop(self, now: float, progress: _Progress, outcome: Outcome) -> bool:
        """Return whether a probe comes next. A partial stop tries one before a kill hits the other resources."""
        if outcome == "stopped":
            progress.stop_succeeded_at = now
        elif not self.partial:
            return False
        progress.operation = "verify"
        return True

    def _record_probe(self, now: float, progress: _Progress, outcome: Outcome, definition: Definition) -> bool:
        """Return whether the resource has stopped, or still may."""
        succeeded_at = progress.stop_succeeded_at
        must_trust_action = outcome == "unknown" and succeeded_at is not None
        if outcome == "stopped" or must_trust_action:
            self._active.remove(progress)
        elif progress.killed and not progress.retried:
            progress.operation = "stop"  # A kill does not remove an address or a mount.
            progress.retried = True
        elif succeeded_at is not None and now < succeeded_at + definition.stop_timeout:
            progress.due_at = now + VERIFY_INTERVAL_SECONDS
        else:
            return False
        return True

    def _escalate(self, progress: _Progress, problem: str, definition: Definition, order: Order) -> None:
        if _may_kill_early(definition, order) and not progress.killed:
            progress.needs_kill = True
            self._want_kill(problem)
        else:
            self._active.remove(progress)
            self.errors[progress.ref] = problem

    # --- decisions --------------------------------------------------------------------------------------------

    def wake_times(self, definition: Definition, order: Order) -> list[float | None]:
        """Return the times at which `advance` may have something to do."""
        times = [self._give_up_at, kill_time(order), self._repeat_kill_at, self._overlap_time(definition, order)]
        for progress in self._active:
            times += [progress.due_at, self._hang_time(progress, definition)]
        return times

    def advance(self, now: float, definition: Definition, order: Order) -> list[Effect]:
        """Return the effects that are due."""
        if not (self._queue or self._active or self._start):
            return self._finish(definition, order)
        effects = self._cancel_start()
        self._check_lease(now, definition, order)
        self._check_recovery_timeout(now, definition, order)
        effects += self._due_kill(now, definition, order)
        while self._queue and self._may_stop_next(now, definition, order):
            self._active.append(_Progress(self._queue.pop(0), now))
        return effects + self._due_steps(now)

    def _cancel_start(self) -> list[Effect]:
        if self._start is None or self._start_cancelled:
            return []
        self._start_cancelled = True
        return [Cancel(self._start)]

    def _check_lease(self, now: float, definition: Definition, order: Order) -> None:
        if _may_kill(definition, order) and _is_due(kill_time(order), now) and not self._killed_for_lease:
            self._killed_for_lease = True
            self._want_kill("the stop could not finish before the lease expires")

    def _check_recovery_timeout(self, now: float, definition: Definition, order: Order) -> None:
        """Limit the stop of a service that has failed, since no other node can serve meanwhile."""
        hangs = any(_is_due(self._hang_time(progress, definition), now) for progress in self._active)
        if _may_kill_early(definition, order) and (hangs or _is_due(self._give_up_at, now)):
            self._give_up_at = None
            self._failed = None
            self._want_kill(f"it has failed, and has not stopped in {now - self.began_at:.0f} s")

    def _hang_time(self, progress: _Progress, definition: Definition) -> float | None:
        """When the stop of a failed resource counts as hung. A resource that is only checked may stand for any."""
        if self._failed != progress.ref and self._failed not in definition.checks:
            return None
        return progress.began_at + max(FAILED_RESOURCE_STOP_SECONDS, definition.stop_timeout)

    def _want_kill(self, reason: str) -> None:
        self._kill_wanted = True
        self.kill_reason = self.kill_reason or reason

    def _due_kill(self, now: float, definition: Definition, order: Order) -> list[Effect]:
        if self._kill is not None:
            return []
        may_repeat = _may_kill(definition, order) and (self._killed_for_lease or not order.paused)
        if self._kill_wanted:
            self._kill_wanted = False
            self._kill = Kill(interrupt=True)
            self._active = [_after_kill(progress) for progress in self._active]
        elif may_repeat and _is_due(self._repeat_kill_at, now):
            self._kill = Kill(interrupt=False, repeated=True)
        else:
            return []
        self._repeat_kill_at = now + KILL_INTERVAL_SECONDS
        return [self._kill]

    @property
    def _interrupting(self) -> bool:
        """Whether a kill is in progress that would end a new step too."""
        return self._kill is not None and not self._kill.repeated

    def _may_stop_next(self, now: float, definition: Definition, order: Order) -> bool:
        is_its_turn = not (self._active or self._start or self._interrupting)
        return is_its_turn or _is_due(self._overlap_time(definition, order), now)

    def _overlap_time(self, definition: Definition, order: Order) -> float | None:
        """When the next stop begins even if earlier ones hang. Each resource gets at least half of an equal share."""
        begins = kill_time(order) if definition.kill else order.deadline
        if not self._queue or begins is None or order.expires is None:
            return None
        if self.began_at > order.expires:
            return None  # The lease has expired already, so the order of the stops matters more than their time.
        share = (order.expires - begins) / self._count
        return order.expires - len(self._queue) * share / 2

    def _due_steps(self, now: float) -> list[Effect]:
        steps: list[Effect] = []
        for progress in self._active:
            waits_for_kill = progress.needs_kill or (progress.killed and self._interrupting)
            if progress.pending is None and now >= progress.due_at and not waits_for_kill:
                corrected = progress.corrected and progress.operation == "stop"
                progress.pending = Step(progress.operation, progress.ref, corrected)
                steps.append(progress.pending)
        return steps

    def _finish(self, definition: Definition, order: Order) -> list[Effect]:
        """End with a kill, since processes such as a database's backends can outlive a stop that probes confirm."""
        if self._kill is not None:
            return []
        if _may_kill_early(definition, order) and not self._did_final_kill:
            self._did_final_kill = True
            self._kill = Kill(interrupt=False, first=self._first if self.partial else None)
            return [self._kill]
        self.finished = True
        return []


def _after_kill(progress: _Progress) -> _Progress:
    """The step in progress is abandoned, and a probe shows what the kill has left."""
    return _Progress(
        progress.ref, progress.began_at, "verify", stop_succeeded_at=progress.stop_succeeded_at, killed=True
    )


def _is_due(at: float | None, now: float) -> bool:
    return at is not None and now >= at


def _may_kill(definition: Definition, order: Order) -> bool:
    return definition.kill and order.mode != "leave"


def _may_kill_early(definition: Definition, order: Order) -> bool:
    """Whether a kill is allowed for another reason than the end of the lease."""
    return _may_kill(definition, order) and not order.paused
