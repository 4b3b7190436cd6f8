"""How a job's attempt ends: with the worker's outcome, by being given back, or by being revoked. Pure: no I/O.

A worker that falls silent may be dead, or only late. Its jobs are *revoked*, and each remembers the *lost claim*.
That lets a late worker carry on, and it identifies a job that keeps stopping workers, which then *runs alone*.
"""

from random import Random

import covey
from covey.components.interfaces.queue import (
    MAX_TRACEBACK_CHARACTERS,
    Claim,
    JobDefaults,
    JobError,
    JobKey,
    Outcome,
)
from msgspec.structs import replace

from .job_data import pack_result
from .job_keys import FOLLOW_UP_ALLOWANCE, PLAIN_EVENT_SUFFIX
from .jobs import MAX_LOST_CLAIMS, NO_DATA, Done, Failed, History, Holder, LostClaim, Offered, Runnable, Running
from .limits import Limits
from .table import JobTable

MAX_ERROR_CHARACTERS = 2000
SHORT_ERROR_CHARACTERS = 64

RETRY_SECONDS = (1.0, 600.0)
"""The first and the longest delay after a failure."""
RETRY_JITTER = (1.0, 1.25)
"""The range of a random factor for that delay, so that jobs which have failed together do not return together."""


class Attempts:
    """Ends the attempts of the running jobs in a table."""

    def __init__(self, table: JobTable, limits: Limits) -> None:
        self._table = table
        self._limits = limits
        self._random = Random(table.last_number)

    # --- what a worker reports ---

    def recognise(self, key: JobKey, worker: str, claim: Claim, defaults: JobDefaults | None) -> bool:
        """Return whether a claim that a worker reports is the job's latest. A lost claim may become that again."""
        job = self._table.jobs.get(key)
        if job is None:
            return False
        if job.has_claim(worker, claim):
            if isinstance(job, Offered):  # The worker confirms that it has the job.
                self._table.move(key, job.to_running(Holder(worker, claim.claim), job.history.attempt, defaults))
            return True
        return isinstance(job, Runnable) and self._restore_lost_claim(key, job, worker, claim)

    def _restore_lost_claim(self, key: JobKey, job: Runnable, worker: str, claim: Claim) -> bool:
        """Give a revoked job back to the late worker that reports `claim`, and return whether that was possible."""
        history = job.history
        lost = next((each for each in history.lost_claims if each.matches(worker, claim)), None)
        if lost is None:
            return False
        if isinstance(job, Running):  # Another attempt has begun.
            return False
        if isinstance(job, Failed) and history.reporter:  # Another attempt has ended the job.
            return False
        has_succeeded = isinstance(claim, Outcome) and claim.error is None
        if isinstance(job, Failed) and job.spec.key and not has_succeeded:  # The next job of its key may have begun.
            return False
        was_lease_lost = history.error is not None and history.error.code == covey.WorkerLost.code
        if not was_lease_lost and not isinstance(claim, Outcome):  # After its timeout, an attempt must not go on.
            return False
        others = tuple(each for each in history.lost_claims if each is not lost)
        job = replace(job, history=replace(history, lost_claims=others))
        self._table.move(key, job.to_running(Holder(worker, claim.claim), max(history.attempt, lost.attempt)))
        return True

    def record_outcome(self, key: JobKey, outcome: Outcome) -> None:
        """End a running job's attempt with the result or the error that its worker reports."""
        job = self._table.get_running(key)
        if outcome.error is None:
            self._complete(key, job, outcome)
            return
        history = replace(job.history, reporter=job.holder)
        if not outcome.uses_attempt:
            history = history.refund_attempt()
        history = self._add_error(key, job, history, outcome.error)
        if outcome.final or history.attempt >= job.spec.attempts:
            self._fail(key, job.to_failed(history, outcome.expires))
        else:
            self._schedule_retry(key, job, history, outcome.retry_after)

    def _complete(self, key: JobKey, job: Running, outcome: Outcome) -> None:
        """Make a job done, even if the queues have no room for its result. An invalid result fails it for good."""
        try:
            result = pack_result(outcome.result, outcome.headers)
        except (covey.TooLarge, covey.BadArguments) as error:
            self.reject(key, job.holder, f"the job ran, but its result cannot be stored: {error.message}")
            return
        queue, job_id = key
        self._table.queues[queue].completed_total += 1
        is_plain_event = job.spec.topic and job_id.endswith(PLAIN_EVENT_SUFFIX)
        if is_plain_event:  # Nobody waits for its result, or repeats its id.
            self._table.delete(key)
            return
        history = History(job.history.attempt, reporter=job.holder)
        done = Done(replace(job.spec, omitted=()), history, job.since, result)
        share = self._table.usage.results
        if done.result != NO_DATA and not self._limits.has_room(share, queue, done.count_bytes(key)):
            done = _drop_result(done, "the queues had no room for the result")
        share.add(queue, done.count_bytes(key))
        self._table.move(key, done)

    def reject(self, key: JobKey, holder: Holder, reason: str) -> None:
        """Fail a job for good because of its body or its result, unless `holder` no longer runs it."""
        job = self._table.jobs.get(key)
        if isinstance(job, Running) and job.holder == holder:
            error = JobError(covey.Failed.code, reason)
            self.record_outcome(key, Outcome(key[1], holder.claim, error=error, final=True))

    def release(self, key: JobKey) -> None:
        """Make a running job ready again without using an attempt. Its worker has given it back, or never got it."""
        job = self._table.get_running(key)
        self._table.move(key, job.to_ready(job.history.refund_attempt()))

    # --- silent workers ---

    def revoke(self, key: JobKey, error: JobError, delay: float | None) -> None:
        """Take a running job from a silent worker. It fails, or is retried after `delay`, or the usual one if None."""
        job = self._table.get_running(key)
        queue, job_id = key
        lease = self._table.queues[queue].workers[job.holder.worker]
        lost = _describe_loss(job, is_prefetched=job_id in lease.prefetched)
        history = replace(job.history, lost_claims=(*job.history.lost_claims, lost)[-MAX_LOST_CLAIMS:])
        if not _loss_uses_attempt(job, lost, has_other_suspects=lease.is_shared):
            history = history.refund_attempt()
        history = self._add_error(key, job, history, error)
        if history.attempt >= job.spec.attempts:
            self._fail(key, job.to_failed(history, expires=False))
        else:
            self._schedule_retry(key, job, history, delay)

    def revoke_restored(self, key: JobKey) -> None:
        """Make a job ready that was running when a backup was made. That uses no attempt, and makes it no suspect."""
        job = self._table.get_running(key)
        history = job.history.refund_attempt()
        if not history.lost_claims:  # A lost claim tells the next worker that the job may have run.
            history = replace(history, lost_claims=(_describe_loss(job, is_prefetched=True),))
        self._table.move(key, job.to_ready(history))

    # --- after an error ---

    def _add_error(self, key: JobKey, job: Running, history: History, error: JobError) -> History:
        """Return the job's next `history` with an error. If the queues have no room for that, it is cut short."""
        history = replace(history, error=_limit_error(error))
        growth = replace(job, history=history).count_bytes(key) - job.count_bytes(key)
        if growth <= 0 or self._limits.take_room(key, growth, FOLLOW_UP_ALLOWANCE):
            return history
        brief = JobError(error.code[:SHORT_ERROR_CHARACTERS], error.message[:SHORT_ERROR_CHARACTERS])
        return replace(history, error=brief)

    def _fail(self, key: JobKey, job: Failed) -> None:
        """Replace a job with its failed state, and count that for the queue's statistics."""
        queue, _ = key
        self._table.move(key, job)
        self._table.queues[queue].failed_total += 1

    def _schedule_retry(self, key: JobKey, job: Running, history: History, delay: float | None) -> None:
        """Let a job wait `delay` seconds for its next attempt. None stands for a delay that doubles with each one."""
        if delay is None:
            earlier_attempts = max(history.attempt - 1, 0)
            delay = covey.backoff(*RETRY_SECONDS, earlier_attempts) * self._random.uniform(*RETRY_JITTER)
        if delay:
            self._table.move(key, job.to_delayed(history, due=self._table.now + delay))
        else:
            self._table.move(key, job.to_ready(history))


def _describe_loss(job: Running, is_prefetched: bool) -> LostClaim:
    """Return the claim of a job's running attempt as a lost one."""
    return LostClaim(
        job.holder.worker,
        job.holder.claim,
        is_offer=isinstance(job, Offered),
        attempt=job.history.attempt,
        is_prefetched=is_prefetched,
    )


def _loss_uses_attempt(job: Running, lost: LostClaim, has_other_suspects: bool) -> bool:
    """Return whether a job pays for the loss of its worker. The other suspects are jobs in the worker's process."""
    if lost.is_offer:  # The worker may never have heard of the job. No job's only attempt starts under an offer.
        return False
    if job.spec.attempts == 1:  # The job may have run, and must not run twice.
        return True
    if len(job.history.lost_claims) >= MAX_LOST_CLAIMS:  # It may never be the only suspect, but must fail in the end.
        return True
    return not has_other_suspects and not lost.is_prefetched


def _drop_result(job: Done, reason: str) -> Done:
    """Return a done job with an error in place of its result."""
    history = replace(job.history, error=JobError(covey.ResultDropped.code, reason))
    return replace(job, history=history, result=NO_DATA)


def _limit_error(error: JobError) -> JobError:
    """Return a worker's error with each field within its limit. Of a traceback, the end is kept."""
    limited = JobError(error.code[:SHORT_ERROR_CHARACTERS], error.message[:MAX_ERROR_CHARACTERS])
    if error.classes and len(" ".join(error.classes)) <= MAX_ERROR_CHARACTERS:
        limited = replace(limited, classes=error.classes)
    if error.traceback:
        limited = replace(limited, traceback=error.traceback[-MAX_TRACEBACK_CHARACTERS:])
    return limited
