"""Reads what happens to jobs from the bodies of programs' calls to the queue component.

A producer adds jobs with the registry's `add_job`, or with `put` or `put_all`, and durable events with `publish` or
`publish_all`. A worker repeats `exchange`, whose request has the outcomes of its jobs, and whose response has the jobs
that it starts next.
"""

import re
from dataclasses import dataclass, replace
from typing import Any

import msgspec
from covey.bus.capture.record import Record
from covey.bus.codec import decode_body
from covey.bus.values.arrays.packing import decode_as_layouts
from covey.components.interfaces.queue import (
    SERVICE,
    Added,
    Assignment,
    Claim,
    Exchanged,
    Outcome,
    Published,
    job_trace_id,
)
from covey.errors import Malformed, NotFound

from .calls import Call
from .recent import Recent

_QUEUE_TOPICS = (f"{SERVICE}.{method}" for method in ("put", "put_all", "publish", "publish_all", "exchange"))
JOB_TOPICS = ("registry.add_job", *_QUEUE_TOPICS)
ADD_JOB, PUT, PUT_ALL, PUBLISH, PUBLISH_ALL, EXCHANGE = JOB_TOPICS

_RANDOM_ID = re.compile(r"(?P<start>(.+?:)?[0-9a-f]{4})([0-9a-f]{20}(@[0-9a-f]{16})?|[0-9a-f-]{32}:[0-9a-f]{24})")
"""The job of an event has a digest after the event's id. That of a Celery task is `NAME:TASK_ID:DIGITS`."""

RESPONSE_STEPS = ("started", "cancelled")
"""The steps that a worker learns from a response, which may come long after its request."""

_LOST = {"code": NotFound.code, "message": "the worker no longer has the job", "hint": ""}


@dataclass(frozen=True)
class JobStep:
    """A job was added, started, done, failed or cancelled. `data` is its body, or its result once it is done.

    `attempt` and its limit `attempts` are 0 unless the attempt's start was seen. Without that, `is_retried` is None
    for a failure that may or may not be the last.
    """

    queue: str
    id: str
    outcome: str
    data: Any = None
    seconds: float | None = None
    error: dict[str, str] | None = None
    attempt: int = 0
    attempts: int = 0
    is_retried: bool | None = False
    has_lost_worker: bool = False

    @property
    def trace(self) -> str:
        """The trace id of the job's attempts."""
        return job_trace_id(self.queue, self.id)

    @property
    def is_addition(self) -> bool:
        """Whether a producer has made this step, and not a worker."""
        return self.outcome in ("added", "already added")

    @property
    def title(self) -> str:
        """The job as a line shows it. A random id is shortened."""
        random_id = _RANDOM_ID.fullmatch(self.id)
        return f"job {random_id['start'] if random_id else self.id}"


def find_time(request: Record, response: Record | None, job: JobStep | None) -> float:
    """Return when a call or its step began. A worker asks for jobs before it gets them, even before they are added."""
    return response.at if response and job and job.outcome in RESPONSE_STEPS else request.at


class _NewJob(msgspec.Struct):
    queue: str
    id: str
    body: Any = None


class _NewJobs(msgspec.Struct):
    jobs: list[_NewJob]


class _NewEvent(msgspec.Struct):
    body: Any = None


class _NewEvents(msgspec.Struct):
    events: list[_NewEvent]


class _Outcome(Outcome, frozen=True):
    result: Any = None  # The body is decoded already.


class _Exchange(msgspec.Struct):
    queue: str
    outcomes: list[_Outcome] = []


class Jobs:
    """Follows jobs through the calls of their producers and workers."""

    def __init__(self) -> None:
        self._running: Recent[tuple[str, str, int], tuple[float, JobStep]] = Recent()  # By queue, id and claim.
        self._cancelled: Recent[tuple[str, str, int], None] = Recent()

    def read(self, call: Call) -> list[JobStep]:
        """Return the steps of jobs in a call. There are none unless it has succeeded and its bodies were captured."""
        request, response = call.request, call.response
        is_forwarded = request.source.startswith(f"{SERVICE}@")
        if request.topic not in JOB_TOPICS or is_forwarded or response is None or response.kind != "reply":
            return []
        if request.is_routine:  # An idle worker's exchange starts no job.
            return []
        try:
            if request.topic == EXCHANGE:
                return self._read_exchange(request, response)
            if request.topic == PUBLISH:
                return _list_event_steps(_decode(request, _NewEvent), _decode(response, Published))
            if request.topic == PUBLISH_ALL:
                results = _decode(response, list[Published | None])
                events = zip(_decode(request, _NewEvents).events, results, strict=False)
                return [step for event, result in events if result for step in _list_event_steps(event, result)]
            if request.topic in (ADD_JOB, PUT):
                job = _decode(request, _NewJob)
                is_new = _decode(response, Added).created if request.topic == PUT else _decode(response, bool)
                return [JobStep(job.queue, job.id, "added" if is_new else "already added", job.body)]
            jobs = zip(_decode(request, _NewJobs).jobs, _decode(response, list[bool]), strict=False)
            return [JobStep(job.queue, job.id, "added", job.body) for job, exists in jobs if exists]
        except Malformed, msgspec.ValidationError, RecursionError:
            return []

    def _read_exchange(self, request: Record, response: Record) -> list[JobStep]:
        exchange = _decode(request, _Exchange)
        # The outcomes count even if the next jobs were too large to capture.
        result = Exchanged([], []) if response.body is None else _decode(response, Exchanged)
        lost = [claim.id for claim in result.lost]
        steps = [self._end(exchange.queue, each, request.at) for each in exchange.outcomes if each.id not in lost]
        for claim in result.lost:
            if claim not in result.cancelled:
                steps.append(JobStep(exchange.queue, claim.id, "lost", error=_LOST))
            elif (exchange.queue, claim.id, claim.claim) not in self._cancelled:
                steps.append(self._cancel(exchange.queue, claim, response.at))
        return steps + [self._start(exchange.queue, job, response.at) for job in result.jobs]

    def _start(self, queue: str, job: Assignment, at: float) -> JobStep:
        step = JobStep(queue, job.id, "started", attempt=job.attempt, attempts=job.attempts)
        self._running[queue, job.id, job.claim] = at, step
        self._cancelled.pop((queue, job.id, job.claim), None)
        return replace(step, data=_read_body(job), has_lost_worker=bool(job.has_lost_worker))

    def _cancel(self, queue: str, claim: Claim, at: float) -> JobStep:
        """Return the end of a cancelled attempt. The queue repeats it while the handler reports its last progress."""
        self._cancelled[queue, claim.id, claim.claim] = None
        return replace(self._stop(queue, claim, at), outcome="cancelled")

    def _stop(self, queue: str, claim: Claim, at: float) -> JobStep:
        """Return an attempt's first step, with its duration if its start was seen."""
        unseen = JobStep(queue, claim.id, "started")
        started_at, step = self._running.pop((queue, claim.id, claim.claim), (None, unseen))
        return replace(step, seconds=None if started_at is None else at - started_at)

    def _end(self, queue: str, outcome: _Outcome, at: float) -> JobStep:
        step = self._stop(queue, outcome, at)
        if outcome.error is None:
            return replace(step, outcome="done", data=outcome.result)
        error = {"code": outcome.error.code, "message": outcome.error.message, "hint": ""}
        if not outcome.uses_attempt:
            return replace(step, outcome="postponed", error=error)
        has_attempts_left = None if step.seconds is None else step.attempt < step.attempts
        return replace(step, outcome="failed", error=error, is_retried=False if outcome.final else has_attempts_left)


def _read_body(job: Assignment) -> Any:
    """Return a started job's body. The broker has replaced an encoded one that has secrets."""
    if not job.encoded_body:
        return job.body
    try:
        return decode_body(job.encoded_body)
    except Malformed:
        return job.encoded_body


def _list_event_steps(event: _NewEvent, result: Published) -> list[JobStep]:
    """Return a step for each queue that has the event. Its topic is on the line of the plain event that follows."""
    outcome = "added" if result.created else "already added"
    return [JobStep(queue, result.id, outcome, event.body) for queue in result.queues]


def _decode[Body](record: Record, body_type: type[Body]) -> Body:
    """Return a message's body; raises Malformed if it was not captured."""
    return msgspec.convert(decode_body(bytes(record.body or b""), record.compressed, decode_as_layouts), body_type)
