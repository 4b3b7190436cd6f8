"""Reads what happens to jobs from the bodies of programs' calls to the queue component.

A producer adds jobs with `put` or `put_all`, and durable events with `publish` or `publish_all`. A worker repeats
`exchange`, whose request has the outcomes of its jobs, and whose response has the jobs that it starts next.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec

from ...bus.capture.record import Record
from ...bus.codec import decode_body
from ...components.interfaces.queue import SERVICE, Added, Assignment, Exchanged, Outcome, Published
from ...errors import Malformed
from .calls import Call

JOB_TOPICS = tuple(f"{SERVICE}.{method}" for method in ("put", "put_all", "publish", "publish_all", "exchange"))
PUT, PUT_ALL, PUBLISH, PUBLISH_ALL, EXCHANGE = JOB_TOPICS

MAX_RUNNING_JOBS = 10_000
"""Started jobs that are remembered, for their durations. The oldest is forgotten first."""

_RANDOM_ID = re.compile(r"(?P<start>(.+:)?[0-9a-f]{4})[0-9a-f]{20}(@[0-9a-f]{16})?")
"""The job of an event has a digest after the event's id, and that of a Celery task has the task's name before it."""

Body = TypeVar("Body")


@dataclass(frozen=True)
class JobStep:
    """A job was added, started, done or failed. `data` is its body, or its result once it is done."""

    queue: str
    id: str
    outcome: str
    data: Any = None
    seconds: float | None = None
    error: str = ""

    @property
    def title(self) -> str:
        """The job as a line shows it. A random id is shortened."""
        random_id = _RANDOM_ID.fullmatch(self.id)
        return f"job {random_id['start'] if random_id else self.id}"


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


class _Exchange(msgspec.Struct):
    queue: str
    outcomes: list[Outcome] = []


@dataclass(frozen=True)
class _Attempt:
    started_at: float
    number: int
    limit: int


class Jobs:
    """Follows jobs through the calls of their producers and workers."""

    def __init__(self) -> None:
        self._running: dict[tuple[str, str], _Attempt] = {}  # By queue and id.

    def read(self, call: Call) -> list[JobStep]:
        """Return the steps of jobs in a call. There are none unless it has succeeded and its bodies were captured."""
        request, response = call.request, call.response
        is_forwarded = request.source.startswith(f"{SERVICE}@")
        if request.topic not in JOB_TOPICS or is_forwarded or response is None or response.kind != "reply":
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
            if request.topic == PUT:
                job = _decode(request, _NewJob)
                outcome = "added" if _decode(response, Added).created else "already added"
                return [JobStep(job.queue, job.id, outcome, job.body)]
            jobs = zip(_decode(request, _NewJobs).jobs, _decode(response, list[bool]), strict=False)
            return [JobStep(job.queue, job.id, "added", job.body) for job, exists in jobs if exists]
        except (Malformed, msgspec.ValidationError, RecursionError):
            return []

    def _read_exchange(self, request: Record, response: Record) -> list[JobStep]:
        exchange, result = _decode(request, _Exchange), _decode(response, Exchanged)
        lost = [claim.id for claim in result.lost]
        steps = [self._end(exchange.queue, each, request.at) for each in exchange.outcomes if each.id not in lost]
        steps += [JobStep(exchange.queue, id, "lost", error="the worker no longer has the job") for id in lost]
        return steps + [self._start(exchange.queue, job, response.at) for job in result.jobs]

    def _start(self, queue: str, job: Assignment, at: float) -> JobStep:
        self._running[queue, job.id] = _Attempt(at, job.attempt, job.attempts)
        if len(self._running) > MAX_RUNNING_JOBS:
            del self._running[next(iter(self._running))]
        outcome = "started" if job.attempt == 1 else f"started {job.attempt}/{job.attempts}"
        return JobStep(queue, job.id, outcome, job.body)

    def _end(self, queue: str, outcome: Outcome, at: float) -> JobStep:
        attempt = self._running.pop((queue, outcome.id), None)
        seconds = at - attempt.started_at if attempt else None
        if outcome.error is None:
            return JobStep(queue, outcome.id, "done", outcome.result, seconds)
        text = "failed"
        if not outcome.uses_attempt:
            text = "postponed"
        elif attempt and attempt.number < attempt.limit and not outcome.final:
            text = f"failed {attempt.number}/{attempt.limit}"
        return JobStep(queue, outcome.id, text, None, seconds, f"{outcome.error.code}: {outcome.error.message}")


def _list_event_steps(event: _NewEvent, result: Published) -> list[JobStep]:
    """Return a step for each queue that has the event. Its topic is on the line of the plain event that follows."""
    outcome = "added" if result.created else "already added"
    return [JobStep(queue, result.id, outcome, event.body) for queue in result.queues]


def _decode(record: Record, body_type: type[Body]) -> Body:
    """Return a message's body; raises Malformed if it was not captured."""
    return msgspec.convert(decode_body(bytes(record.body or b""), record.compressed), body_type)
