"""Turns a recording into the steps of a replay: events, jobs and calls. Pure: no I/O."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property

import msgspec
from covey.bus.capture.capture_file import RecordedMessage
from covey.bus.capture.record import Record
from covey.bus.capture.whole_body import find_body_defect
from covey.bus.streams import is_stream
from covey.components.interfaces.queue import DURABLE_HEADER, SERVICE, NewEvent, NewJob, Published, job_trace_id
from covey.config.secrets.known_secrets import REDACTED
from covey.errors import Cancelled, Denied, Overloaded

from .failures import FailureLog
from .outcomes import read_error
from .senders import Program, Senders, has_callers_id, is_from_covey, read_body, service_of

_FOLLOWED_TOPICS = ("bus.", "groups.", "registry.", f"{SERVICE}.")
"""The client library follows its node's state with these events, so those of another node would mislead it."""

_LIBRARY_METHODS = ("ping", "describe")
"""The client library answers these for every service, so they do not test the program."""

_PUT_TOPICS = ("registry.add_job", f"{SERVICE}.put")
_PUT_ALL_TOPIC = f"{SERVICE}.put_all"


@dataclass(frozen=True)
class EventStep:
    """An event. `stored` has the id and the key of a durable one, if the call that stored it was recorded."""

    record: Record
    stored: NewEvent | None = None


@dataclass(frozen=True)
class JobStep:
    """A job that the request `record` has added."""

    record: Record
    job: NewJob


@dataclass(frozen=True)
class CallStep:
    """A call. A one-way request has no `response`."""

    record: Record
    response: Record | None


Step = EventStep | JobStep | CallStep


@dataclass
class Plan:
    """The steps of a replay, and the counts of what it leaves out. `skipped` counts calls by the reason."""

    steps: list[Step] = field(default_factory=list)
    skipped: Counter[str] = field(default_factory=Counter)
    skipped_jobs: Counter[str] = field(default_factory=Counter)
    events_without_body: int = 0
    other_services: set[str] = field(default_factory=set)
    """The services that programs have answered for in the recording, and that this one does not serve."""

    @property
    def lacks_bodies(self) -> bool:
        """Whether it leaves something out because the recording does not have its body."""
        return bool(self.skipped["truncated"] or self.skipped_jobs["truncated"] or self.events_without_body)


class StreamEnd(msgspec.Struct):
    """The reply to a stream's request. A recording has this, but not the items. `closed` is set if the reader left."""

    items: int
    closed: bool = False


class _NewJobs(msgspec.Struct):
    jobs: list[NewJob]


class _NewEvents(msgspec.Struct):
    events: list[NewEvent]


def _key(record: Record) -> tuple[int, str, int, float]:
    return record.node, record.source, record.id, record.at


def _node_of(address: str) -> str:
    return address.rpartition("@")[2]


class Recording:
    """All messages of a recording, which may have been made on several nodes."""

    def __init__(self, records: Iterable[Record]) -> None:
        self.records = sorted(records, key=lambda record: record.at)
        self._responses: dict[tuple[int, str, int, float], Record] = {}  # By the request's key.
        requests: dict[tuple[int, str, int], Record] = {}
        for record in self.records:
            if record.kind == "request":
                requests[record.node, record.source, record.id] = record
            elif request := requests.pop((record.node, record.destination, record.id), None):
                self._responses[_key(request)] = record

    @classmethod
    def from_messages(cls, messages: Iterable[RecordedMessage]) -> Recording:
        """Return the recording of a file's messages."""
        return cls(record for each in messages if not each.is_metadata for record in each.message.records)

    @cached_property
    def failure_log(self) -> FailureLog:
        """Its jobs and its failed handlers."""
        return FailureLog(self.records)

    @property
    def called_services(self) -> set[str]:
        """The services to which it has a request."""
        return {service_of(record) for record in self.records if record.kind == "request"}

    @property
    def durable_topics(self) -> set[str]:
        """The topics of its durable events."""
        return {record.topic for record in self.records if record.kind == "event" and DURABLE_HEADER in record.headers}

    def plan(self, selected: Iterable[Record], program: Program | None) -> Plan:
        """Plan the replay of the `selected` messages: what others have sent to `program`, or without it all events."""
        plan = Plan()
        senders = Senders(self.records, program) if program else None
        stored = self._list_stored_events()
        for record in self._without_copies(selected):
            if senders and senders.is_from_program(record):
                continue
            if record.kind == "event" and _is_replayable(record, program):
                candidates = stored.get((record.source, record.topic), [])
                _add_step(plan, EventStep(record, _take_stored_event(candidates, record)))
            elif program and record.kind == "request":
                for step in self._read_request(record, program):
                    _add_step(plan, step)
                if self._is_answered_by_another(record, program):
                    plan.other_services.add(service_of(record))
        return plan

    def _is_answered_by_another(self, request: Record, program: Program) -> bool:
        response = self._responses.get(_key(request))
        if response is None or is_from_covey(request) or is_from_covey(response):
            return False
        return service_of(request) not in program.services

    def plan_events(self, selected: Iterable[Record], program: Program) -> Plan:
        """Plan the replay of the `selected` events, apart from those that `program` will publish again.

        What it has published for a call or for another's job stays, because neither of these is repeated.
        """
        plan = self.plan(selected, None)
        senders = Senders(self.records, program)
        traces = self._find_repeated_traces(plan.steps, program, senders)

        def is_published_again(event: Record) -> bool:
            return event.cause in traces and senders.is_from_program(event)

        plan.steps = [step for step in plan.steps if not is_published_again(step.record)]
        return plan

    def _find_repeated_traces(self, events: list[Step], program: Program, senders: Senders) -> set[str]:
        """Return the traces in which the program has handled these events, and the jobs that it has added for them."""
        traces = {step.record.cause for step in events if not senders.is_from_program(step.record)} - {""}
        stored_events = [step.stored for step in events if isinstance(step, EventStep)]
        stored = {(event.topic, event.id) for event in stored_events if event}
        for _, event, published in self._read_publications():
            if published and (event.topic, event.id) in stored:
                traces.update(job_trace_id(queue, published.id) for queue in program.queues)
        for request in self.records:
            if request.kind != "request" or request.cause not in traces:
                continue
            is_own = senders.is_from_program(request)
            for step in self._read_request(request, program):
                if is_own and isinstance(step, JobStep):
                    traces.add(job_trace_id(step.job.queue, step.job.id))
                elif not is_own and isinstance(step, CallStep):  # The trace's events may be due to that call.
                    traces.discard(request.cause)
        return traces

    def _without_copies(self, selected: Iterable[Record]) -> Iterator[Record]:
        """Yield each message once, although several brokers may have seen it. The sender's own broker counts."""
        records = sorted(selected, key=lambda record: record.at)
        recorded_nodes = {str(record.node) for record in records}
        witnesses: dict[tuple[str, str, int], int] = {}
        for record in records:
            origin = _node_of(record.source)
            if origin in recorded_nodes and origin != str(record.node):
                continue
            request_id = record.id if has_callers_id(record) else 0  # Each broker numbers one-way requests itself.
            key = record.source, record.topic, request_id
            if record.retained and key in witnesses:
                continue
            if witnesses.setdefault(key, record.node) == record.node:
                yield record

    def _list_stored_events(self) -> dict[tuple[str, str], list[tuple[float, NewEvent]]]:
        """Return the durable events that were stored, with their times, by publisher and topic, the newest first."""
        stored: dict[tuple[str, str], list[tuple[float, NewEvent]]] = {}
        for record, event, _ in self._read_publications():
            stored.setdefault((record.source, event.topic), []).append((record.at, event))
        return {key: events[::-1] for key, events in stored.items()}

    def _read_publications(self) -> Iterator[tuple[Record, NewEvent, Published | None]]:
        """Yield each answered request to store an event, with that event, and with the result if it was captured."""
        publications = [each for each in self.records if each.topic.startswith(f"{SERVICE}.publish")]
        for record in self._without_copies(publications):
            if record.kind != "request":
                continue
            response = self._responses.get(_key(record))
            if response is None or response.kind != "reply":
                continue
            if batch := read_body(record, _NewEvents):
                results = read_body(response, list[Published | None]) or [None] * len(batch.events)
                for event, published in zip(batch.events, results, strict=False):
                    yield record, event, published
            elif single := read_body(record, NewEvent):
                yield record, single, read_body(response, Published)

    def _read_request(self, request: Record, program: Program) -> list[Step]:
        response = self._responses.get(_key(request))
        service = service_of(request)
        if service in program.services:
            if request.topic.removeprefix(f"{service}.") in _LIBRARY_METHODS:
                return []
            if not has_callers_id(request):
                return [CallStep(request, None)]
            return [CallStep(request, response)]
        if is_from_covey(request):
            return []
        if response and response.kind == "error":
            return []
        jobs: list[NewJob | None] = []
        if request.topic in _PUT_TOPICS:
            jobs = [read_body(request, NewJob)]
        elif request.topic == _PUT_ALL_TOPIC and (batch := read_body(request, _NewJobs)):
            jobs = [*batch.jobs]
        return [JobStep(request, job) for job in jobs if job and job.queue in program.queues]


def _is_replayable(event: Record, program: Program | None) -> bool:
    """Whether an event is replayed. With calls, none of covey's own is, as the new node has its own state."""
    if program:
        return not is_from_covey(event)
    return not event.topic.startswith(_FOLLOWED_TOPICS)


def _take_stored_event(candidates: list[tuple[float, NewEvent]], record: Record) -> NewEvent | None:
    """Remove and return the stored event of which `record` is the plain copy."""
    if DURABLE_HEADER not in record.headers:
        return None
    body = read_body(record, msgspec.Raw)
    for index in reversed(range(len(candidates))):
        at, event = candidates[index]
        if at > record.at:
            break
        if event.body == body:
            del candidates[index]
            return event
    return None


def _add_step(plan: Plan, step: Step) -> None:
    if isinstance(step, EventStep):
        if step.record.body is None:
            plan.events_without_body += 1
        else:
            plan.steps.append(step)
    elif reason := _find_skip_reason(step):
        counts = plan.skipped_jobs if isinstance(step, JobStep) else plan.skipped
        counts[reason] += 1
    else:
        plan.steps.append(step)


def _find_skip_reason(step: JobStep | CallStep) -> str | None:
    """Return why a job or a call cannot be repeated or compared, if there is a reason."""
    request = step.record
    if defect := find_body_defect(request):
        return defect
    if any(REDACTED in value for value in request.headers.values()):
        return "redacted"
    if isinstance(step, JobStep) or not has_callers_id(request):
        return None
    if step.response is None or is_from_covey(step.response):
        return "unanswered"
    if defect := find_body_defect(step.response):
        return defect
    if is_stream(request.topic) and _has_reader_left(step.response):
        return "closed early"  # It may be endless, or wait for what later calls cause.
    error = read_error(step.response)
    if error and error.may_have_run is False and error.code in (Denied.code, Overloaded.code):
        return "refused"  # That was due to the caller's role or the load, which a replay does not have.
    return None


def _has_reader_left(response: Record) -> bool:
    if error := read_error(response):
        return error.code == Cancelled.code
    end = read_body(response, StreamEnd)
    return end is None or end.closed
