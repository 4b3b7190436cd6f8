"""One stop of a service: stop, verify, and kill if that is not enough. Pure: no I/O.

Invariants: 1. A resource counts as stopped only after a probe has said so, or, if it cannot be probed, after its stop
action has succeeded. 2. Resources stop in reverse order, each after the previous one has ended, unless waiting would
leave it no time before the lease expires. 3. Unless killing is ruled out, the service's processes are killed when a
stop fails and when the lease is about to expire, and none is left at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from ..model.messages import Definition, Order, ResourceRef
from ..model.steps import Cancel, Effect, Kill, Outcome, Step

VERIFY_INTERVAL_SECONDS = 0.2
"""The time between probes of a resource that is still active after its stop action has succeeded."""

KILL_RESERVE_SECONDS = 2.0
"""The part of the stop time that is kept for the kill and what follows it; see `kill_time`."""


RECOVERY_STOP_SECONDS = 120.0
"""How long a service that has failed may take to stop, unless its `stop_timeout` is longer. A unit may allow hours."""


def kill_time(order: Order) -> float | None:
    """Return when an unfinished stop is ended by a kill. The reserve is between a tenth and half of the stop time."""
    if order.expires is None or order.deadline is None:
        return None
    available = order.expires - order.deadline
    return order.expires - min(max(KILL_RESERVE_SECONDS, available / 10), available / 2)


@dataclass
class _Progress:
    """A resource whose stop has begun. Its next step is `operation`, at `due_at`."""

    ref: ResourceRef
    operation: Literal["stop", "verify"] = "stop"
    due_at: float = 0.0
    pending: Step | None = None
    stop_succeeded_at: float | None = None
    killed: bool = False
    retried: bool = False


class StopSequence:
    """Stops `resources` in the given order. `start` is a start in progress, which is cancelled first.

    A stop that has not finished at `give_up_at` counts as failed.

    When it is `finished`, `errors` has the resources that may still be active, and `kill_reason` says why a kill was
    needed.
    """

    def __init__(
        self, now: float, resources: Sequence[ResourceRef], start: Step | None, give_up_at: float | None = None
    ) -> None:
        self.began_at = now
        self.errors: dict[ResourceRef | None, str] = {}
        self.kill_reason = ""
        self.finished = False
        self._give_up_at = give_up_at
        self._queue = list(resources)
        self._count = len(resources)
        self._active: list[_Progress] = []
        self._start, self._start_cancelled = start, False
        self._kill: Kill | None = None
        self._kill_wanted = self._killed_for_lease = self._swept = False

    def done(self, now: float, step: Step, outcome: Outcome, reason: str, definition: Definition, order: Order) -> None:
        """Take the result of a step."""
        if step is self._start:
            self._start = None
        progress = next((progress for progress in self._active if progress.pending is step), None)
        if progress is None:
            return
        progress.pending, succeeded_at = None, progress.stop_succeeded_at
        if step.operation == "stop" and outcome == "stopped":
            progress.operation, progress.stop_succeeded_at = "verify", now
        elif step.operation == "verify" and (
            outcome == "stopped" or (outcome == "unknown" and succeeded_at is not None)
        ):
            self._active.remove(progress)
        elif step.operation == "verify" and progress.killed and not progress.retried:
            progress.operation, progress.retried = "stop", True  # A kill does not remove an address or a mount.
        elif succeeded_at is not None and now < succeeded_at + definition.stop_timeout and step.operation == "verify":
            progress.due_at = now + VERIFY_INTERVAL_SECONDS
        elif _may_kill(definition, order) and not order.paused and not progress.killed:
            self._kill_wanted, self.kill_reason = True, self.kill_reason or step.describe(outcome, reason)
        else:
            self._active.remove(progress)
            self.errors[step.ref] = step.describe(outcome, reason)

    def killed(self, kill: Kill, problem: str) -> None:
        """Take the result of a kill. `problem` is empty if the processes are gone."""
        if kill is self._kill:
            self._kill = None
            if kill.interrupt:
                self._start = None
            elif problem:
                self.errors[None] = problem

    def wake_times(self, definition: Definition, order: Order) -> list[float | None]:
        """Return the times at which `advance` may have something to do."""
        return [
            self._give_up_at,
            kill_time(order),
            self._hurry_time(definition, order),
            *(each.due_at for each in self._active),
        ]

    def advance(self, now: float, definition: Definition, order: Order) -> list[Effect]:
        """Return the effects that are due."""
        effects: list[Effect] = []
        if self._start is not None and not self._start_cancelled:
            self._start_cancelled = True
            effects.append(Cancel(self._start))
        may_kill, kill_at = _may_kill(definition, order), kill_time(order)
        remaining = bool(self._queue or self._active or self._start)
        if may_kill and remaining and kill_at is not None and now >= kill_at and not self._killed_for_lease:
            self._killed_for_lease = self._kill_wanted = True
            self.kill_reason = self.kill_reason or "the stop could not finish before the lease expires"
        if may_kill and remaining and not order.paused and self._give_up_at is not None and now >= self._give_up_at:
            self._give_up_at, self._kill_wanted = None, True
            self.kill_reason = self.kill_reason or f"it has failed, and has not stopped in {now - self.began_at:.0f} s"
        if self._kill_wanted and self._kill is None:
            effects.append(self._begin_kill())
        while self._queue and (
            not (self._active or self._start or self._kill) or self._is_late(now, definition, order)
        ):
            self._active.append(_Progress(self._queue.pop(0)))
        for progress in self._active:
            waits_for_kill = progress.killed and self._kill is not None
            if progress.pending is None and now >= progress.due_at and not waits_for_kill:
                progress.pending = Step(progress.operation, progress.ref)
                effects.append(progress.pending)
        if not remaining and self._kill is None:
            if may_kill and not order.paused and not self._swept:
                # Processes can outlive a stop that the probes confirm, such as the backends of a database.
                self._swept, self._kill = True, Kill(interrupt=False)
                effects.append(self._kill)
            else:
                self.finished = True
        return effects

    def _begin_kill(self) -> Kill:
        self._kill_wanted, self._kill = False, Kill(interrupt=True)
        for progress in self._active:
            progress.operation, progress.due_at, progress.pending = "verify", 0.0, None
            progress.killed, progress.retried = True, False
        return self._kill

    def _is_late(self, now: float, definition: Definition, order: Order) -> bool:
        hurry_at = self._hurry_time(definition, order)
        return hurry_at is not None and now >= hurry_at

    def _hurry_time(self, definition: Definition, order: Order) -> float | None:
        """When the next stop no longer waits. Each remaining resource is sure of half of an equal share of the time."""
        begins = kill_time(order) if definition.kill else order.deadline
        if not self._queue or begins is None or order.expires is None:
            return None
        if self.began_at > order.expires:
            return None  # It is too late already, so the order matters more.
        return order.expires - len(self._queue) * (order.expires - begins) / (2 * self._count)


def _may_kill(definition: Definition, order: Order) -> bool:
    return definition.kill and order.mode != "leave"
