"""The jobs that a worker holds: starts their handlers, times them out, and keeps their outcomes.

A *claim* is the worker's right to run one job. Each handler occupies a *slot* until it ends, even after its claim.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

import msgspec
from covey.bus.rpc.header_context import FrozenHeaders
from covey.bus.rpc.services.exit_signal import find_task_exit
from covey.bus.rpc.timing.deadlines import STALL_SECONDS
from covey.bus.rpc.timing.wakeups import Signal
from covey.components.interfaces.queue import Assignment, Claim, HeldClaim, Outcome
from covey.errors import Timeout

from .handler import Attempt, JobHandler
from .job_function import RunningJob
from .outcomes import failure_outcome, log_late_failure, read_outcome
from .stages import Stage, stage_listener

log = logging.getLogger(f"{__package__}.worker")  # Programs configure their logging by this name.

LONG_JOB_SECONDS = 30.0
"""After this time, the source line of a job without a timeout is logged once, since nothing else shows a hang."""

AFTER_STALL_SECONDS = 1.0
"""How long a timeout that fires late waits for an outcome. An isolated attempt's processes must end within it."""

STAGE_SECONDS = 0.01
"""How long a new stage waits for an exchange before it prompts one. A quick job has its outcome by then."""

STOP_SECONDS = 1.5
"""How long a cancelled handler may clean up before its job is reported or given back.

An isolated one has been killed by then. The rest of `TIMEOUT_GRACE_SECONDS` is left for the report.
"""


class Parked:
    """The job's cancelled handler still runs, and a job takes at most one slot.

    The claim is given back when that handler ends. Its timeout runs, so a job that hangs for ever still fails.
    """


class Abandoned:
    """The job may have ended the program, and would end each worker. As in a crash, it waits for the lease to end."""


ClaimState = Attempt | Parked | Abandoned | Outcome
"""A claim has an `Attempt` while its handler runs, and then an `Outcome` until the dispatcher has received that."""


class Claims:
    """The claims of one worker. `is_interrupted` tells that the worker, and not the job, has cancelled a task."""

    def __init__(self, handler: JobHandler, changed: Signal, is_interrupted: Callable[[], bool]) -> None:
        self._handler = handler
        self._changed = changed
        self._is_interrupted = is_interrupted
        self._loop = asyncio.get_running_loop()
        self.states: dict[Claim, ClaimState] = {}
        self.busy_slots: dict[str, list[Claim]] = {}
        """The id of each job whose handler has not ended, with the claims that were parked behind it."""
        self.may_get_more = True
        """False from an exchange that left slots free until the queue has a job again."""
        self.has_new_stage = False

    def list_running(self) -> list[Claim]:
        """Return the claims whose handlers run and are not cancelled."""
        return [claim for claim, state in self.states.items() if isinstance(state, Attempt)]

    def list_outcomes(self) -> dict[Claim, Outcome]:
        """Return the unreported outcomes, oldest first."""
        return {claim: state for claim, state in self.states.items() if isinstance(state, Outcome)}

    def describe(self, claim: Claim) -> HeldClaim:
        """Return an unfinished claim for an exchange."""
        attempt = self.states[claim]
        if not isinstance(attempt, Attempt):
            return HeldClaim(claim.id, claim.claim)
        attempt.reported_stage = attempt.stage
        return HeldClaim(claim.id, claim.claim, attempt.stage == "prefetched", attempt.stage == "unrepeatable")

    def _set_stage(self, attempt: Attempt, stage: Stage) -> None:
        """Any thread may call this."""
        if attempt.stage != "unrepeatable":
            attempt.stage = stage
            self._loop.call_soon_threadsafe(self._loop.call_later, STAGE_SECONDS, self._announce_stage, attempt)

    def _announce_stage(self, attempt: Attempt) -> None:
        if attempt.stage != attempt.reported_stage and not attempt.task.done():
            self.has_new_stage = True
            self._changed.notify()

    def start(self, assignment: Assignment) -> None:
        """Run a job, or park it."""
        claim = Claim(assignment.id, assignment.claim)
        headers = FrozenHeaders(assignment.headers)
        topic = assignment.topic or None
        redelivered = assignment.attempt > 1 or bool(assignment.has_lost_worker)
        job = RunningJob(
            self._handler.queue,
            assignment.id,
            assignment.attempt,
            assignment.attempts,
            headers,
            topic,
            redelivered,
            bool(assignment.is_unrepeatable),
        )
        if job.id in self.busy_slots:
            log.warning("the job %s of '%s' waits for its cancelled handler, which still runs", job.id, job.queue)
            self.states[claim] = Parked()
            self.busy_slots[job.id].append(claim)
            if assignment.timeout is not None:
                self._loop.call_later(assignment.timeout, self._time_out_parked, claim, job, assignment.timeout)
            return
        attempt = self.states[claim] = Attempt(self._handler, job, assignment)
        attempt.context.run(
            stage_listener.set, None if self._handler.is_isolated else partial(self._set_stage, attempt)
        )
        self.busy_slots[job.id] = []
        attempt.task.add_done_callback(partial(self._on_handler_ended, claim, attempt))
        if assignment.timeout is not None:
            due_at = self._loop.time() + assignment.timeout
            timer = self._loop.call_at(due_at, self._time_out, claim, attempt, assignment.timeout, due_at)
        else:
            timer = self._loop.call_later(LONG_JOB_SECONDS, _log_long_job, attempt)
        attempt.task.add_done_callback(lambda _: timer.cancel())

    def may_report_late(self, claim: Claim) -> bool:
        """Return whether a lost claim has or may soon have an outcome, which counts while nobody else has the job."""
        state = self.states.get(claim)
        return isinstance(state, Outcome) or (isinstance(state, Attempt) and state.is_overdue)

    def give_back(self, claim: Claim) -> None:
        """End a claim that runs or is parked, so that the next exchange omits it. Any other stays."""
        state = self.states.get(claim)
        if isinstance(state, Attempt):
            state.cancel()
        if isinstance(state, Attempt | Parked):
            del self.states[claim]

    def _keep_outcome(self, claim: Claim, outcome: Outcome) -> None:
        del self.states[claim]  # This moves it behind the older outcomes.
        self.states[claim] = outcome
        self._changed.notify()

    def _on_handler_ended(self, claim: Claim, attempt: Attempt, task: asyncio.Task[msgspec.Raw | None]) -> None:
        for later_claim in self.busy_slots.pop(claim.id):
            if isinstance(self.states.get(later_claim), Parked):
                self.give_back(later_claim)  # The job then starts again with its whole timeout.
                self.may_get_more = True
        self._changed.notify()
        state = self.states.get(claim)
        if task.cancelled() and self._handler.is_async and (error := find_task_exit()):
            message = "a task has ended the event loop, so the job %s of '%s' loses its worker"
            log.error(message, claim.id, attempt.job.queue, exc_info=error)
            self.states[claim] = state if isinstance(state, Outcome) else Abandoned()
        elif state is not attempt:
            attempt.context.copy().run(log_late_failure, attempt.job, task)
        elif attempt.timeout_error:
            self._report_timeout(claim, attempt)
        elif task.cancelled() and self._is_interrupted():
            self.give_back(claim)  # This reaches a thread. The job is not at fault, so it has no outcome.
        else:
            self._keep_outcome(claim, attempt.context.copy().run(read_outcome, claim, attempt.job, task))

    def _time_out(self, claim: Claim, attempt: Attempt, seconds: float, due_at: float) -> None:
        """Time a job out. After a stall, first let this process read an outcome that may have been ready in time."""
        if not attempt.is_overdue and self._loop.time() > due_at + STALL_SECONDS:
            attempt.is_overdue = True
            self._loop.call_later(AFTER_STALL_SECONDS, self._time_out, claim, attempt, seconds, due_at)
        elif self.states.get(claim) is attempt and not attempt.task.done():
            attempt.cancel()
            attempt.timeout_error = Timeout(f"the job exceeded its timeout of {seconds:g} s{attempt.locate()}")
            if self._handler.is_isolated:  # Its process soon ends, and tells where it hung.
                self._loop.call_later(STOP_SECONDS, self._report_timeout, claim, attempt)
            else:
                self._report_timeout(claim, attempt)

    def _report_timeout(self, claim: Claim, attempt: Attempt) -> None:
        if self.states.get(claim) is attempt and (error := attempt.timeout_error):
            error.__cause__ = attempt.interruption
            self._keep_outcome(claim, attempt.context.copy().run(failure_outcome, claim, attempt.job, error))

    def _time_out_parked(self, claim: Claim, job: RunningJob, seconds: float) -> None:
        if isinstance(self.states.get(claim), Parked):
            error = Timeout(f"the job exceeded its timeout of {seconds:g} s, because an earlier attempt still runs")
            self._keep_outcome(claim, self._handler.context.copy().run(failure_outcome, claim, job, error))


def _log_long_job(attempt: Attempt) -> None:
    message = "the job %s of '%s' has no timeout, and has run for %g s%s"
    log.info(message, attempt.job.id, attempt.job.queue, LONG_JOB_SECONDS, attempt.locate())
