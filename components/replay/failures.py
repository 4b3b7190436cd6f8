"""Finds the failures that no reply shows, and tells which of them a recording has too. Pure: no I/O.

These are the failures of jobs, and of the handlers of plain events and one-way requests. A recording and its replay
are both read from their messages. The queue's own state would not do, as it forgets an error once a retry succeeds.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

import msgspec
from covey.bus.capture.record import Record
from covey.bus.codec import decode_body
from covey.components.interfaces.queue import SERVICE, Assignment, Exchanged, JobError, JobKey, JobSummary
from covey.errors import Malformed, Retry

from .outcomes import find_differing_fields, without_location
from .senders import has_callers_id, is_from_covey, read_body

EXCHANGE_TOPIC = f"{SERVICE}.exchange"
WAIT_TOPIC = f"{SERVICE}.wait_ready"

TAP_FILTER = f'kind == "error" || topic in ["{EXCHANGE_TOPIC}", "{WAIT_TOPIC}"]'
"""Selects the messages that a `FailureLog` needs."""

_UNHANDLED_CLASSES = "covey.apps.unhandled:"
"""Begins the class names of the errors with which an app postpones a job that none of its handlers can take."""


class _Outcome(msgspec.Struct):
    id: str
    claim: int
    error: JobError | None = None


class _WorkerRequest(msgspec.Struct):
    queue: str
    worker: str | None = None
    outcomes: list[_Outcome] = []


@dataclass
class JobHistory:
    """What is known of a job's attempts. `body` is UNSET unless the start of one was captured."""

    queue: str
    id: str
    body: object = msgspec.UNSET
    errors: dict[tuple[str | None, int], JobError] = field(default_factory=dict)
    """By worker and claim, because a worker repeats an outcome until it gets a response."""
    is_done: bool = False
    has_failed_for_good: bool = False

    @property
    def failures(self) -> list[JobError]:
        """Its errors, apart from those with which the handler has only asked to run later."""
        errors = list(self.errors.values())
        failures = [error for error in errors if not _is_intended_delay(error)]
        if self.has_failed_for_good and not failures:  # The delays have used up its attempts.
            return errors[-1:]
        return failures


@dataclass(frozen=True)
class HandlerFailure:
    """The failure of the handler of a plain event or of a one-way request."""

    topic: str
    code: str
    message: str


def _is_intended_delay(error: JobError) -> bool:
    """Whether a job's handler has only asked to run later."""
    is_unhandled = any(name.startswith(_UNHANDLED_CLASSES) for name in error.classes or ())
    return error.code == Retry.code and not is_unhandled


class FailureLog:
    """The jobs and the failed handlers in some messages, which are taken in the order of their times."""

    def __init__(self, records: Iterable[Record] = ()) -> None:
        self.jobs: dict[JobKey, JobHistory] = {}
        self.handler_failures: list[HandlerFailure] = []
        self._asked_queues: dict[tuple[str, int], str] = {}  # By the worker's address and its request's id.
        for record in records:
            self.take(record)

    def take(self, record: Record) -> None:
        """Process the next message."""
        if record.topic in (EXCHANGE_TOPIC, WAIT_TOPIC):
            if record.kind == "request":
                self._take_worker_request(record)
            else:
                self._take_worker_response(record)
        elif record.kind == "error" and not has_callers_id(record):
            self._take_handler_error(record)

    def take_listed(self, listed: JobSummary) -> None:
        """Add what the queue says about a job. It also knows of attempts that no worker has reported."""
        if listed.error is None:
            return
        job = self._find_job(listed.queue, listed.id)
        if listed.state == "failed":
            job.has_failed_for_good = True
            job.is_done = False  # The queue may have rejected the result.
        if all(error.code != listed.error.code for error in job.errors.values()):
            job.errors[None, len(job.errors)] = listed.error

    def _find_job(self, queue: str, id: str) -> JobHistory:
        return self.jobs.setdefault((queue, id), JobHistory(queue, id))

    def _take_worker_request(self, record: Record) -> None:
        if is_from_covey(record):  # A node forwards its workers' requests to the dispatcher.
            return
        request = read_body(record, _WorkerRequest)
        if request is None:
            return
        self._asked_queues[record.source, record.id] = request.queue
        for outcome in request.outcomes:
            job = self._find_job(request.queue, outcome.id)
            job.is_done = outcome.error is None
            if outcome.error:
                job.errors[request.worker, outcome.claim] = outcome.error

    def _take_worker_response(self, record: Record) -> None:
        queue = self._asked_queues.pop((record.destination, record.id), None)
        if queue is None:
            return
        for started in _read_started_jobs(record):
            self._find_job(queue, started.id).body = _read_job_body(started)

    def _take_handler_error(self, record: Record) -> None:
        is_copy = not record.source.endswith(f"@{record.node}")
        if is_copy or is_from_covey(record):
            return
        error = record.read_error() or {}
        self.handler_failures.append(HandlerFailure(record.topic, error.get("code", ""), error.get("message", "")))


def _read_job_body(job: Assignment) -> object:
    if not job.encoded_body:
        return job.body
    try:
        return decode_body(job.encoded_body)
    except Malformed:
        return msgspec.UNSET


def _read_started_jobs(response: Record) -> list[Assignment]:
    if exchanged := read_body(response, Exchanged):
        return exchanged.jobs
    if started_early := read_body(response, Assignment):
        return [started_early]
    return []


@dataclass
class FailureComparison:
    """The failures of a replay. `new` describes each one that the recording lacks, and the others are only counted."""

    new: list[str] = field(default_factory=list)
    recorded_count: int = 0
    undecided: list[JobHistory] = field(default_factory=list)
    """The jobs that have failed as recorded so far, but that a later attempt completed then."""


def compare_failures(recorded: FailureLog, replayed: FailureLog, ignored: Collection[str]) -> FailureComparison:
    """Match each failure of a replay with a recorded one. None of those stands for more than one."""
    comparison = FailureComparison()
    _compare_jobs(comparison, recorded, replayed, ignored)
    unused = Counter((each.topic, *_error_key(each, ignored)) for each in recorded.handler_failures)
    for failure in replayed.handler_failures:
        key = failure.topic, *_error_key(failure, ignored)
        if unused[key]:
            unused[key] -= 1
            comparison.recorded_count += 1
        else:
            comparison.new.append(f"a handler of '{failure.topic}' has failed: {failure.message}")
    return comparison


def _compare_jobs(
    comparison: FailureComparison, recorded: FailureLog, replayed: FailureLog, ignored: Collection[str]
) -> None:
    # A job that the program adds itself gets a new id in a replay, so only its body identifies it.
    unused = [job for key, job in recorded.jobs.items() if job.errors and key not in replayed.jobs]
    for key, job in replayed.jobs.items():
        if not job.failures:
            continue
        original = recorded.jobs.get(key) or _take_job_with_body(unused, job, ignored)
        if original is None or not _fails_alike(original, job, ignored):
            comparison.new.append(f"the job {job.id} of '{job.queue}' has failed: {job.failures[-1].message}")
        elif original.is_done and not job.is_done:
            comparison.undecided.append(job)
        else:
            comparison.recorded_count += 1


def _take_job_with_body(candidates: list[JobHistory], job: JobHistory, ignored: Collection[str]) -> JobHistory | None:
    if job.body is msgspec.UNSET:
        return None
    for candidate in candidates:
        if candidate.queue != job.queue:
            continue
        if not find_differing_fields({"body": candidate.body}, {"body": job.body}, ignored):
            candidates.remove(candidate)
            return candidate
    return None


def _fails_alike(original: JobHistory, job: JobHistory, ignored: Collection[str]) -> bool:
    known = {_error_key(error, ignored) for error in original.errors.values()}
    if any(_error_key(error, ignored) not in known for error in job.failures):
        return False
    if not original.is_done:  # The recording may have ended before its last attempt.
        return True
    return not job.has_failed_for_good and len(job.failures) <= len(original.failures)


def _error_key(error: JobError | HandlerFailure, ignored: Collection[str]) -> tuple[str, str]:
    """Return what two errors have in common if they count as the same."""
    if "message" in ignored or "error.message" in ignored:
        return error.code, ""
    return error.code, without_location(error.message)
