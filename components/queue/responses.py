"""Puts a job's body or result into a response, as the bytes that were stored. Pure: no I/O."""

from collections import OrderedDict

import covey
from covey.bus.codec import decode_body
from covey.bus.values import unset_fields
from covey.bus.values.secret_values import SECRET_HEADER, hide_marked
from covey.components.client.queues.bodies import INVALID_BODY, MAX_MARKED_BYTES
from covey.components.interfaces.queue import (
    NO_BODY,
    Assignment,
    JobDefaults,
    JobDetails,
    JobKey,
    JobStatus,
    JobSummary,
)
from msgspec import UNSET, Raw
from msgspec.structs import asdict, replace

from .job_data import NESTING_MARGIN, Data, unpack_data
from .jobs import Done, QueuedJob
from .records import unpack_with_origin

MAX_REMEMBERED_ATTEMPTS = 20_000


class Assignments:
    """Adds the bodies to the jobs that workers get.

    covey's worker takes a body as a string of bytes. A worker of 0.10.0 or in another language expects it as a part of
    the response. If that body is invalid, the worker cannot decode the response, and so gives all its new jobs back.
    To keep that from repeating for ever, a body is decoded when such a worker gets the same attempt a second time.
    """

    def __init__(self) -> None:
        self._embedded: OrderedDict[tuple[JobKey, int], None] = OrderedDict()
        """The jobs and attempts whose bodies were recently sent as a part of a response."""

    def add_body(self, queue: str, job: Assignment, packed: bytes, defaults: JobDefaults | None) -> Assignment:
        """Return a job with its data, for a worker with these `defaults`. Raises CoveyError for an invalid body."""
        data = unpack_data(packed)
        encoded = data.read_body()
        if defaults and defaults.takes_encoded_body:
            return replace(job, headers=data.headers, encoded_body=encoded)
        if self._note_attempt((queue, job.id), job.attempt):
            decode_body(NESTING_MARGIN + encoded)
        may_have_marks = SECRET_HEADER in data.headers or unset_fields.has_mark_bytes(encoded)
        needs_both_forms = may_have_marks and len(encoded) <= MAX_MARKED_BYTES
        return replace(
            job, body=Raw(encoded), headers=data.headers, encoded_body=encoded if needs_both_forms else UNSET
        )

    def _note_attempt(self, key: JobKey, attempt: int) -> bool:
        """Remember that an attempt is handed out, and return whether that has happened before."""
        is_repeated = (key, attempt) in self._embedded
        self._embedded[key, attempt] = None
        if len(self._embedded) > MAX_REMEMBERED_ATTEMPTS:
            self._embedded.popitem(last=False)
        return is_repeated


def describe(job: QueuedJob, summary: JobSummary, packed: bytes) -> JobDetails:
    """Return a job as users see it, with its whole error, and with the body or the result that is in `packed`."""
    data = unpack_with_origin(packed)
    body = _read_body_to_show(job, data)
    fields = asdict(replace(summary, error=job.history.error))
    topic = job.spec.topic or UNSET
    origin = data.origin.describe() if data.origin else UNSET
    details = JobDetails(**fields, body=Raw(body), headers=data.headers, result=data.result, topic=topic, origin=origin)
    shown = bytes(data.result) if isinstance(job, Done) else body
    redacted = hide_marked(shown)
    return details if redacted == shown else replace(details, redacted=Raw(redacted))


def _read_body_to_show(job: QueuedJob, data: Data) -> bytes:
    """Return a job's encoded body, or that of None if it is known to be invalid, and would spoil the response."""
    error = job.history.error
    if error and error.message.startswith(INVALID_BODY):
        return bytes(NO_BODY)
    try:
        return data.read_body()
    except covey.CoveyError:
        return bytes(NO_BODY)


def build_status(job_id: str, job: QueuedJob | None) -> JobStatus:
    """Return how far a job has got, with the result of a done one. None stands for a job that does not exist."""
    if job is None:
        return JobStatus(job_id)
    status = JobStatus(job_id, job.state, job.history.attempt, job.history.error)
    if not isinstance(job, Done):
        return status
    data = unpack_data(job.result)
    return replace(status, headers=data.headers, encoded_result=bytes(data.result))
