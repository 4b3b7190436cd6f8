"""A job in memory, with one type for each of its states. Pure: no I/O.

    Delayed --> Ready <--> Running --> Done --> (expired)
       ^          ^         |   |
       |          +- Failed +   |
       +------------------------+

A ready job that starts early is `Offered` before it is `Running`. A delayed, ready or running job can become
`Cancelled`, and then expires like a done one.

Jobs are immutable: a change replaces the job in the table. `records.py` converts them to and from what is stored.
"""

import math
from typing import ClassVar, Literal

import covey
import msgspec
from covey.components.interfaces.queue import (
    DEFAULT_ATTEMPTS,
    Assignment,
    Claim,
    Cutoff,
    JobDefaults,
    JobError,
    JobKey,
    JobProgress,
    JobSummary,
    State,
)
from msgspec import UNSET, Struct
from msgspec.structs import replace

Option = Literal["attempts", "timeout"]
OPTIONS: tuple[Option, ...] = ("attempts", "timeout")

LOSSES_BEFORE_RUNNING_ALONE = 2
MAX_LOST_CLAIMS = 4
ATTEMPTS_BEFORE_FAILING = 3

OVERHEAD_BYTES = 450
"""What a stored job takes of its share besides its key, its data, its error and its lost claims."""

NO_DATA = msgspec.msgpack.encode({})
"""The packed data of a job that has no body, headers or result."""


class Spec(Struct, frozen=True, gc=False):
    """What a job was given when it was added.

    `number` orders the jobs by their arrival, whatever the clocks do. `omitted` names the options that the producer has
    left to the workers. Only the job of an event has a `topic`. `turns.py` explains `key` and `replaces`.
    """

    number: int
    created: float
    attempts: int = DEFAULT_ATTEMPTS
    timeout: float | None = None
    omitted: tuple[Option, ...] = OPTIONS
    priority: int = 0
    topic: str = ""
    key: str = ""
    replaces: bool = False

    @property
    def arrival(self) -> tuple[float, ...]:
        """The job's place in the order of the puts."""
        return self.number, self.created  # A restore to etcd gives neighbouring puts without a key the same number.

    def with_defaults(self, defaults: JobDefaults | None, attempt: int) -> Spec:
        """Return this with a worker's values for the omitted options. The job keeps at least `attempt` attempts."""
        spec = self
        if defaults and defaults.attempts and "attempts" in self.omitted:
            spec = replace(spec, attempts=max(defaults.attempts, attempt))
        if defaults and defaults.timeout and "timeout" in self.omitted:
            spec = replace(spec, timeout=defaults.timeout)
        return spec


class Body(Struct, frozen=True, gc=False):
    """Where to find a job's packed body and headers, which have `size` bytes when they are not compressed.

    `data` has them only until they are stored. They are then under the job's key, or under the name `shared` if the
    jobs of an event share them.
    """

    size: int
    data: bytes = b""
    shared: str = ""


class Holder(Struct, frozen=True, omit_defaults=True, gc=False):
    """The worker that was given a job, and its `claim`: the sequence number of the exchange that handed the job out."""

    worker: str
    claim: int


class LostClaim(Holder, frozen=True, kw_only=True):
    """The claim of a worker that fell silent during the job's `attempt`. That worker may only be late, and return.

    If the job `is_prefetched`, it had not begun, and so is not suspected of having stopped the worker.
    `is_offer` says that the job was `Offered`.
    """

    is_offer: bool = False
    attempt: int
    is_prefetched: bool = False

    def matches(self, worker: str, reported: Claim) -> bool:
        """Return whether the claim that a worker reports is this one."""
        if self.worker != worker:
            return False
        return reported.claim > self.claim if self.is_offer else reported.claim == self.claim


class History(Struct, frozen=True, gc=False):
    """What a job's attempts have left behind.

    `attempt` counts the used attempts, including a running one. `error` is that of the last attempt that ended.
    `reporter` has reported the outcome of the latest attempt, and is kept to recognise a repetition of that report.
    A handler sets `is_unrepeatable` with `covey.report_stage`.
    """

    attempt: int = 0
    error: JobError | None = None
    reporter: Holder | None = None
    lost_claims: tuple[LostClaim, ...] = ()
    is_unrepeatable: bool = False

    def refund_attempt(self) -> History:
        """Return this history without counting its latest attempt."""
        return replace(self, attempt=self.attempt - 1)

    def keeps_failing(self, ended_attempts: int) -> bool:
        """Return whether several attempts have ended, and the last one with an error other than `Retry`."""
        if self.error is None or ended_attempts < ATTEMPTS_BEFORE_FAILING:
            return False
        is_retry = self.error.code == covey.Retry.code or f"covey:{covey.Retry.code}" in (self.error.classes or ())
        return not is_retry


NO_HISTORY = History()


class QueuedJob(Struct, frozen=True, gc=False):
    """What the jobs of all states have. `since` is when the job entered its `state`, and `JobTable.move` sets it."""

    state: ClassVar[State]
    spec: Spec
    history: History
    since: float

    @property
    def data(self) -> bytes:
        """The packed body or result, as far as it is in memory."""
        return NO_DATA

    @property
    def latest_holder(self) -> Holder | None:
        """The worker that runs the job, or that has reported the outcome of its latest attempt."""
        return self.history.reporter

    @property
    def rank(self) -> tuple[float, ...]:
        """The job's place among those in the same state. The lowest is the next to leave it."""
        return self.spec.arrival

    @property
    def is_failing(self) -> bool:
        """Whether the job keeps failing, but will be tried again."""
        return False

    @property
    def runs_alone(self) -> bool:
        """Whether the job is suspected of stopping its workers, so that it must not share one with other jobs."""
        lost_claims = self.history.lost_claims
        # A job reported as prefetched may have begun since, and have stopped its worker before the next report.
        if len(lost_claims) >= MAX_LOST_CLAIMS:
            return True
        return sum(not claim.is_prefetched for claim in lost_claims) >= LOSSES_BEFORE_RUNNING_ALONE

    def has_claim(self, worker: str, reported: Claim) -> bool:
        """Return whether the claim that a worker reports is that of the job's latest holder."""
        return self.latest_holder == Holder(worker, reported.claim)

    def precedes(self, cutoff: Cutoff | None, state: State | None) -> bool:
        """Return whether an earlier listing of the jobs in `state` has shown this one. None stands for any state.

        `cutoff` is the moment of that listing. Without one, every job passes.
        """
        if cutoff is None:
            return True
        has_entered_state_later = state is not None and self.since > cutoff.time
        return self.spec.number <= cutoff.number and not has_entered_state_later

    def count_bytes(self, key: JobKey) -> int:
        """Return roughly what the job takes in the registry. The data is stored in base64, hence the factor 4/3."""
        history = self.history
        error_bytes = len(msgspec.json.encode(history.error)) if history.error else 0
        claim_bytes = len(msgspec.json.encode(history.lost_claims)) if history.lost_claims else 0
        queue, job_id = key
        name_bytes = len(queue) + len(job_id) + len(self.spec.topic) + len(self.spec.key.encode())
        return OVERHEAD_BYTES + name_bytes + len(self.data) * 4 // 3 + error_bytes + claim_bytes

    def summarize(self, key: JobKey) -> JobSummary:
        """Return the job as a list shows it, which is without its error's traceback."""
        error = self.history.error
        return JobSummary(
            *key,
            state=self.state,
            attempt=self.history.attempt,
            attempts=self.spec.attempts,
            timeout=self.spec.timeout,
            created=self.spec.created,
            since=self.since,
            due=self.due if isinstance(self, Delayed) else None,
            worker=self.latest_holder.worker if self.latest_holder else None,
            error=error and replace(error, traceback=UNSET),
            priority=self.spec.priority,
            key=self.spec.key or None,
            progress=self.progress if isinstance(self, Running | Cancelled) else None,
        )


class Runnable(QueuedJob, frozen=True):
    """A job that may still run, and so has its body. Each `to_` method returns it in another state."""

    body: Body

    @property
    def data(self) -> bytes:
        """The packed body and headers, or nothing once they are stored."""
        return self.body.data

    @property
    def is_failing(self) -> bool:
        """Whether the job keeps failing, but will be tried again."""
        return self.history.keeps_failing(self.history.attempt)

    def to_ready(self, history: History) -> Ready:
        """Return the job waiting for a worker."""
        return Ready(self.spec, history, self.since, self.body)

    def to_delayed(self, history: History, due: float) -> Delayed:
        """Return the job waiting for a time."""
        return Delayed(self.spec, history, self.since, self.body, due)

    def to_failed(self, history: History, expires: bool) -> Failed:
        """Return the job failed for good."""
        return Failed(self.spec, history, self.since, self.body, expires)

    def to_cancelled(self) -> Cancelled:
        """Return the job without its body, and with only as much of its history as a list shows."""
        error = self.history.error
        history = History(self.history.attempt, error and replace(error, traceback=UNSET), self.latest_holder)
        return Cancelled(self.spec, history, self.since, self.progress if isinstance(self, Running) else None)

    def to_running(self, holder: Holder, attempt: int, defaults: JobDefaults | None = None) -> Running:
        """Return the job in the attempt with this number. `defaults` are those of the holder's worker."""
        history = replace(self.history, attempt=attempt, reporter=None)
        return Running(self.spec.with_defaults(defaults, attempt), history, self.since, self.body, holder)

    def to_offered(self, holder: Holder, defaults: JobDefaults | None = None) -> Offered:
        """Return a new job in its first attempt, under the offer of the holder's worker."""
        history = replace(self.history, attempt=1)
        return Offered(self.spec.with_defaults(defaults, 1), history, self.since, self.body, holder)


class Ready(Runnable, frozen=True):
    """The job waits for a worker."""

    state = "ready"

    @property
    def rank(self) -> tuple[float, ...]:
        """The highest priority comes first, and then the oldest job."""
        return -self.spec.priority, self.spec.number, self.spec.created


class Delayed(Runnable, frozen=True):
    """The job becomes ready at the time `due`. Its producer has asked for that, or it waits for a retry."""

    state = "delayed"
    due: float

    @property
    def rank(self) -> tuple[float, ...]:
        """The job that is due next comes first."""
        return self.due, self.spec.number


class Running(Runnable, frozen=True):
    """The job was handed to a worker, which has not reported an outcome yet. Its `progress` is only in memory."""

    state = "running"
    holder: Holder
    progress: JobProgress | None = None

    @property
    def latest_holder(self) -> Holder:
        """The worker that runs the job."""
        return self.holder

    @property
    def is_failing(self) -> bool:
        """Whether the attempts before this one kept failing."""
        return self.history.keeps_failing(self.history.attempt - 1)

    def assign(self, job_id: str) -> Assignment:
        """Return what the worker is told about the attempt, without the body."""
        return Assignment(
            job_id,
            self.holder.claim,
            body=None,
            headers={},
            attempt=self.history.attempt,
            attempts=self.spec.attempts,
            timeout=self.spec.timeout,
            topic=self.spec.topic or UNSET,
            has_lost_worker=bool(self.history.lost_claims) or UNSET,
            is_unrepeatable=self.history.is_unrepeatable or UNSET,
        )


class Offered(Running, frozen=True):
    """The job may have started under an offer (see `offers.py`). Its worker has yet to say whether it has the job.

    If it does, it has the job under some claim that is higher than the holder's.
    """

    def has_claim(self, worker: str, reported: Claim) -> bool:
        """Return whether a worker reports a claim that the offer covers."""
        return worker == self.holder.worker and reported.claim > self.holder.claim

    def assign(self, job_id: str) -> Assignment:
        """Return the job as the worker's next exchange would hand it out, without the body."""
        return replace(super().assign(job_id), claim=self.holder.claim + 1)


class Failed(Runnable, frozen=True):
    """The job runs again only if somebody retries it. If it `expires`, it is kept only as long as a done job."""

    state = "failed"
    expires: bool

    @property
    def is_failing(self) -> bool:
        """False, because the job will not be tried again."""
        return False


class Done(QueuedJob, frozen=True):
    """The job has succeeded, and `result` is packed. An error in its history says why the result was not kept."""

    state = "done"
    result: bytes

    @property
    def data(self) -> bytes:
        """The packed result."""
        return self.result

    @property
    def rank(self) -> tuple[float, ...]:
        """The job that expires next comes first."""
        return self.since, self.spec.number


class Cancelled(QueuedJob, frozen=True):
    """The job will not run again. Its latest holder may still report `progress`, which is only in memory.

    It is stored under a key of its own, so a put can add a new job with its id at any time. That one replaces it.
    """

    state = "cancelled"
    progress: JobProgress | None = None

    @property
    def rank(self) -> tuple[float, ...]:
        """The job that expires next comes first."""
        return self.since, self.spec.number

    def has_claim(self, worker: str, reported: Claim) -> bool:
        """Return False, because the cancellation has ended every claim."""
        return False


class Undecodable(QueuedJob, frozen=True):
    """Stands in for a stored value that cannot be decoded. It is shown as failed, is never written, and never runs."""

    state = "failed"

    @classmethod
    def because(cls, reason: str = "the stored job cannot be decoded") -> Undecodable:
        """Return a stand-in whose error gives the reason. Its age is unknown, so it precedes every cutoff."""
        error = JobError(covey.Malformed.code, f"{reason}, so it can only be removed")
        return cls(Spec(number=0, created=0.0, attempts=0), History(error=error), since=0.0)

    @property
    def rank(self) -> tuple[float, ...]:
        """It comes after the failed jobs, which can be retried."""
        return (math.inf,)
