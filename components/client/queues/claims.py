"""The jobs that a worker holds: starts their handlers, times them out, and keeps their outcomes.

A *claim* is the worker's right to run one job. Each handler occupies a *slot* until it ends, even after its claim.
"""

import asyncio
import logging
from collections.abc import Callable, Container
from functools import partial

import msgspec
from covey.bus.rpc.header_context import FrozenHeaders
from covey.bus.rpc.services.exit_signal import find_task_exit
from covey.bus.rpc.timing.deadlines import STALL_SECONDS
from covey.bus.rpc.timing.wakeups import Signal
from covey.components.interfaces.queue import Assignment, Claim, HeldClaim, JobProgress, Outcome
from covey.errors import Timeout, WorkerLost

from .handler import Attempt, JobHandler
from .job_function import RunningJob
from .outcomes import failure_outcome, log_late_failure, read_outcome
from .progress_reports import ProgressReports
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
        self.has_news = False
        """Whether a handler has reported a stage or its progress, and no exchange has told the dispatcher yet."""
        self._progress = ProgressReports(lambda claim: isinstance(self.states.get(claim), Attempt), self._announce)

    def list_running(self) -> list[Claim]:
        """Return the claims whose handlers run and are not cancelled."""
        return [claim for claim, state in self.states.items() if isinstance(state, Attempt)]

    def list_outcomes(self) -> dict[Claim, Outcome]:
        """Return the unreported outcomes, oldest first."""
        return {claim: state for claim, state in self.states.items() if isinstance(state, Outcome)}

    def describe_all(self, outcomes: Container[Claim]) -> dict[Claim, HeldClaim]:
        """Return what an exchange with these `outcomes` lists under `running`, and note that the news are reported.

        A finished job whose outcome must wait for a later exchange is listed too, so that it stays claimed. So is a
        cancelled one with new progress.
        """
        self.has_news = False
        progress = self._progress.take()
        claims = (claim for claim in (*self.states, *progress) if claim not in outcomes)
        return {claim: self._describe(claim, progress.get(claim)) for claim in claims}

    def _describe(self, claim: Claim, progress: JobProgress | None) -> HeldClaim:
        state = self.states.get(claim)
        if not isinstance(state, Attempt):
            return HeldClaim(claim.id, claim.claim, progress=progress)
        stage = state.reported_stage = state.stage
        return HeldClaim(
            claim.id,
            claim.claim,
            is_prefetched=stage == "prefetched",
            is_unrepeatable=stage == "unrepeatable",
            progress=progress,
        )

    def _set_stage(self, attempt: Attempt, stage: Stage) -> None:
        """Record a handler's call of `report_stage`, on any thread. The stage "unrepeatable" cannot be left."""
        if attempt.stage != "unrepeatable":
            attempt.stage = stage
            self._loop.call_soon_threadsafe(self._loop.call_later, STAGE_SECONDS, self._announce_stage, attempt)

    def _announce_stage(self, attempt: Attempt) -> None:
        """Prompt an exchange for a new stage, unless one has reported it meanwhile or the handler has ended."""
        if attempt.stage != attempt.reported_stage and not attempt.task.done():
            self._announce()

    def _announce(self) -> None:
        self.has_news = True
        self._changed.notify()

    def start(self, assignment: Assignment) -> None:
        """Start a job's handler, or park the job if the handler of an earlier attempt has not ended yet."""
        claim = Claim(assignment.id, assignment.claim)
        job = _describe_for_handler(self._handler.queue, assignment)
        if job.id in self.busy_slots:
            self._park(claim, job, assignment.timeout)
            return
        attempt = Attempt(self._handler, job, assignment)
        self.states[claim] = attempt
        self.busy_slots[job.id] = []
        on_stage = None if self._handler.is_isolated else partial(self._set_stage, attempt)
        attempt.context.run(stage_listener.set, on_stage)
        attempt.control.report = partial(self._progress.note, claim, attempt)
        attempt.task.add_done_callback(partial(self._on_handler_ended, claim, attempt))
        if assignment.timeout is not None:
            due_at = self._loop.time() + assignment.timeout
            timer = self._loop.call_at(due_at, self._time_out, claim, attempt, assignment.timeout, due_at)
        else:
            timer = self._loop.call_later(LONG_JOB_SECONDS, _log_long_job, attempt)
        attempt.task.add_done_callback(lambda _: timer.cancel())

    def _park(self, claim: Claim, job: RunningJob, timeout: float | None) -> None:
        """Hold a claim without running it, until the job's earlier handler ends or the timeout passes."""
        log.warning("the job %s of '%s' waits for its cancelled handler, which still runs", job.id, job.queue)
        self.states[claim] = Parked()
        self.busy_slots[job.id].append(claim)
        if timeout is not None:
            self._loop.call_later(timeout, self._time_out_parked, claim, job, timeout)

    def may_report_late(self, claim: Claim) -> bool:
        """Return whether a lost claim has or may soon have an outcome, which counts while nobody else has the job."""
        state = self.states.get(claim)
        return isinstance(state, Outcome) or (isinstance(state, Attempt) and state.is_overdue)

    def cancel(self, claim: Claim) -> None:
        """Forget the claim of a job that somebody has cancelled. Its handler has time for its last words."""
        state = self.states.get(claim)
        if isinstance(state, Attempt):
            state.is_job_cancelled = True
            log.info("the job %s of '%s' was cancelled", claim.id, self._handler.queue)
        self.give_back(claim)

    def give_back(self, claim: Claim) -> None:
        """Cancel and forget a claim that runs or is parked, so that the next exchange omits it. Any other stays."""
        state = self.states.get(claim)
        if isinstance(state, Attempt):
            state.cancel()
        if isinstance(state, Attempt | Parked):
            del self.states[claim]

    def interrupt(self, claim: Claim) -> None:
        """Give a claim back because the worker cannot go on. A job that has begun its only attempt fails instead."""
        state = self.states.get(claim)
        if not isinstance(state, Attempt):
            self.give_back(claim)
        elif state.task.done() and not state.task.cancelled():
            return  # The handler has just ended, and `_on_handler_ended` is about to keep its outcome.
        elif state.has_begun and state.job.attempts == 1:
            state.cancel()
            self._keep_failure(claim, state, WorkerLost("the worker stopped during the job's only attempt"))
        else:
            self.give_back(claim)

    def interrupt_all(self) -> None:
        """Interrupt every claim."""
        for claim in list(self.states):
            self.interrupt(claim)

    def _keep_outcome(self, claim: Claim, outcome: Outcome) -> None:
        """Replace a claim's state with its outcome, and wake the worker to report it."""
        del self.states[claim]  # This moves it behind the older outcomes.
        self.states[claim] = outcome
        self._changed.notify()

    def _keep_failure(self, claim: Claim, attempt: Attempt, error: Exception) -> None:
        """Make an error an attempt's outcome. It is logged with the handler's context variables, such as its trace."""
        self._keep_outcome(claim, attempt.context.copy().run(failure_outcome, claim, attempt.job, error))

    def _on_handler_ended(self, claim: Claim, attempt: Attempt, task: asyncio.Task[msgspec.Raw | None]) -> None:
        """Free a handler's slot, and decide what the worker reports about its job."""
        self._free_slot(claim.id)
        attempt.control.report = None  # This ends a cycle of references, which would keep the job's body in memory.
        state = self.states.get(claim)
        exit_error = find_task_exit() if task.cancelled() and self._handler.is_async else None
        if exit_error:  # Some task has raised SystemExit or KeyboardInterrupt, and this job may have started it.
            message = "a task has ended the event loop, so the job %s of '%s' loses its worker"
            log.error(message, claim.id, attempt.job.queue, exc_info=exit_error)
            self.states[claim] = state if isinstance(state, Outcome) else Abandoned()
        elif state is not attempt:  # The job was given back, or has an outcome already.
            attempt.context.copy().run(log_late_failure, attempt.job, task)
        elif attempt.timeout_error:
            self._report_timeout(claim, attempt)
        elif task.cancelled() and self._is_interrupted():  # The job is not at fault, but its thread may still run.
            self.interrupt(claim)
        else:
            self._keep_outcome(claim, attempt.context.copy().run(read_outcome, claim, attempt.job, task))

    def _free_slot(self, job_id: str) -> None:
        """Free an ended handler's slot. A claim parked behind it is given back, to start again with a whole timeout."""
        for claim in self.busy_slots.pop(job_id):
            if isinstance(self.states.get(claim), Parked):
                self.give_back(claim)
                self.may_get_more = True
        self._changed.notify()

    def _time_out(self, claim: Claim, attempt: Attempt, seconds: float, due_at: float) -> None:
        """Cancel a handler whose timeout of `seconds` was due at the loop's time `due_at`, and report that.

        If this call comes late, the process has stalled, and the handler may have finished in time. It then gets one
        more moment in which its outcome can be read.
        """
        has_stalled = self._loop.time() > due_at + STALL_SECONDS
        if has_stalled and not attempt.is_overdue:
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
        """Make an attempt's timeout its outcome, unless it has one already or was given back."""
        if self.states.get(claim) is attempt and (error := attempt.timeout_error):
            error.__cause__ = attempt.interruption  # This shows where an isolated handler hung.
            self._keep_failure(claim, attempt, error)

    def _time_out_parked(self, claim: Claim, job: RunningJob, seconds: float) -> None:
        """Fail the attempt of a claim that is still parked when its timeout of `seconds` has passed."""
        if isinstance(self.states.get(claim), Parked):
            error = Timeout(f"the job exceeded its timeout of {seconds:g} s, because an earlier attempt still runs")
            self._keep_outcome(claim, self._handler.context.copy().run(failure_outcome, claim, job, error))


def _describe_for_handler(queue: str, assignment: Assignment) -> RunningJob:
    """Return the value of a handler's parameter `job`."""
    return RunningJob(
        queue=queue,
        id=assignment.id,
        attempt=assignment.attempt,
        attempts=assignment.attempts,
        headers=FrozenHeaders(assignment.headers),
        topic=assignment.topic or None,
        redelivered=assignment.attempt > 1 or bool(assignment.has_lost_worker),
        is_unrepeatable=bool(assignment.is_unrepeatable),
    )


def _log_long_job(attempt: Attempt) -> None:
    message = "the job %s of '%s' has no timeout, and has run for %g s%s"
    log.info(message, attempt.job.id, attempt.job.queue, LONG_JOB_SECONDS, attempt.locate())
