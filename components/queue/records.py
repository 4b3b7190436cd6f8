"""A job as it is stored. Pure: no I/O.

A put writes a `StoredJob`, and the dispatcher a `StoredState`. This module converts the values of all formats to the
types of `jobs.py`, and back, so that the rules know only those.
"""

from hashlib import blake2b

import covey
import msgspec
from covey.components.client.queues.bodies import compress, read_size
from covey.components.interfaces.queue import (
    DEFAULT_ATTEMPTS,
    JobError,
    NewEvent,
    State,
)
from msgspec import UNSET
from msgspec.structs import replace

from .job_data import Data, pack_event
from .jobs import (
    NO_DATA,
    NO_HISTORY,
    OPTIONS,
    Body,
    Cancelled,
    Delayed,
    Done,
    Failed,
    History,
    Holder,
    LostClaim,
    Offered,
    Option,
    QueuedJob,
    Ready,
    Runnable,
    Running,
    Spec,
    Undecodable,
)
from .origin import Origin
from .stored_job import StoredJob

Subscription = tuple[str, str]
"""A queue's name, and a topic or a pattern."""

NUMBERS_PER_REVISION = 500
"""A put's job has this multiple of its revision as its number. No transaction of a dispatcher adds more jobs."""

READABLE_ID_CHARACTERS = 100
"""How much of an event's id begins the id of its jobs. With the digest, that is still an `Identifier`."""


class DataWithOrigin(Data, frozen=True, omit_defaults=True):
    """All of an unfinished job's packed data. A hand-out decodes only `Data`, and so skips the origin."""

    origin: Origin | None = None


unpack_with_origin = msgspec.msgpack.Decoder(DataWithOrigin).decode


def add_origin(packed: bytes, origin: Origin | None) -> bytes:
    """Return an event's packed data with its origin, which does not count against the limit of its size."""
    return msgspec.msgpack.encode(replace(unpack_with_origin(packed), origin=origin))


def encode_shared(packed: bytes) -> StoredJob:
    """Return the value of a body that the jobs of an event share."""
    data = unpack_with_origin(packed)
    return StoredJob(compress(data.body), data.headers, origin=data.origin)


def _list_omitted(job: StoredJob) -> tuple[Option, ...]:
    """Return the options that a put has left to the workers."""
    if job.attempts is UNSET and job.timeout is UNSET:
        return OPTIONS  # A million jobs can share this object.
    return tuple(option for option in OPTIONS if getattr(job, option) is UNSET)


class Publication(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event that has passed the checks of its caller's node. Its job has the same id in every queue."""

    topic: str
    job_id: str
    data: bytes
    key: str = ""

    @classmethod
    def pack(cls, event: NewEvent, origin: Origin | None = None) -> Publication:
        """Pack an event's body and headers; raises TooLarge or BadArguments.

        The digest in the job's id keeps it apart from those of other topics, and from the ids that `put` is given.
        """
        digest = blake2b(f"{event.id}\n{event.topic}".encode(), digest_size=8).hexdigest()
        job_id = f"{event.id[:READABLE_ID_CHARACTERS]}@{digest}"
        data = add_origin(pack_event(event.body, event.job_headers), origin)
        return cls(event.topic, job_id, data, event.key or "")


class StoredState(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The value that the dispatcher writes for a job in any state. The types of `jobs.py` explain the fields.

    `data` is the result of a done job. In another it is the body, or empty if that is stored apart. `worker` and
    `claim` are the job's latest holder. `is_offer` marks a running job that is `Offered`.
    """

    state: State
    number: int
    data: bytes
    attempts: int
    created: float
    since: float
    timeout: float | None = None
    attempt: int = 0
    due: float = 0.0
    worker: str = ""
    claim: int = 0
    error: JobError | None = None
    omitted: tuple[Option, ...] = ()
    lost_claims: tuple[LostClaim, ...] = ()
    topic: str = ""
    priority: int = 0
    size: int = 0
    shared: str = ""
    is_offer: bool = False
    is_unrepeatable: bool = False
    expires: bool = False
    key: str = ""
    replaces: bool = False


def encode_state(job: QueuedJob) -> StoredState:
    """Return the value to store for a job. It has the job's data if that is in memory, and is not shared."""
    holder = job.latest_holder or Holder("", 0)
    body = job.body if isinstance(job, Runnable) else Body(0)
    return StoredState(
        state=job.state,
        number=job.spec.number,
        data=b"" if body.shared else job.data,
        attempts=job.spec.attempts,
        created=job.spec.created,
        since=job.since,
        timeout=job.spec.timeout,
        attempt=job.history.attempt,
        due=job.due if isinstance(job, Delayed) else 0.0,
        worker=holder.worker,
        claim=holder.claim,
        error=job.history.error,
        omitted=job.spec.omitted,
        lost_claims=job.history.lost_claims,
        topic=job.spec.topic,
        priority=job.spec.priority,
        size=body.size,
        shared=body.shared,
        is_offer=isinstance(job, Offered),
        is_unrepeatable=job.history.is_unrepeatable,
        expires=isinstance(job, Failed) and job.expires,
        key=job.spec.key,
        replaces=job.spec.replaces,
    )


def is_state(value: object) -> bool:
    """Return whether a dispatcher has written a value, and not a put."""
    return isinstance(value, dict) and "state" in value


def decode_state(value: object) -> QueuedJob:
    """Return the job in a value that a dispatcher of any release has written, or else an `Undecodable`."""
    try:
        stored = msgspec.convert(value, StoredState)
        unpack_with_origin(stored.data or NO_DATA)  # Only to check its frame. This skips over the body.
    except msgspec.DecodeError, ValueError, RecursionError:
        return Undecodable.because()
    return _build_job(stored)


def _build_job(stored: StoredState) -> QueuedJob:
    """Return a stored state as the type of that state."""
    spec = Spec(
        stored.number,
        stored.created,
        stored.attempts,
        stored.timeout,
        stored.omitted,
        stored.priority,
        stored.topic,
        stored.key,
        stored.replaces,
    )
    body = Body(len(stored.data) or stored.size, stored.data, stored.shared)
    holder = Holder(stored.worker, stored.claim)
    reporter = holder if stored.worker and stored.state != "running" else None
    history = History(stored.attempt, stored.error, reporter, stored.lost_claims, stored.is_unrepeatable)
    match stored.state:
        case "ready":
            return Ready(spec, history, stored.since, body)
        case "delayed":
            return Delayed(spec, history, stored.since, body, stored.due)
        case "running" if stored.is_offer:
            return Offered(spec, history, stored.since, body, holder)
        case "running":
            return Running(spec, history, stored.since, body, holder)
        case "failed":
            return Failed(spec, history, stored.since, body, stored.expires)
        case "done":
            return Done(spec, history, stored.since, stored.data)
        case "cancelled":
            return Cancelled(spec, history, stored.since)


def decode_done(value: object) -> Done:
    """Return the job under the key of a done job. If it cannot be decoded, it has an error and no result."""
    job = decode_state(value)
    return job if isinstance(job, Done) else Done(job.spec, job.history, job.since, NO_DATA)


def decode_cancelled(value: object) -> Cancelled:
    """Return the job under the key of a cancelled job. If it cannot be decoded, it expires at once."""
    job = decode_state(value)
    return Cancelled(job.spec, job.history, job.since)


def decode_job(value: object, revision: int, now: float) -> QueuedJob:
    """Return the job under a key, with its data. What a put has written is not trusted, and its delay begins now."""
    if is_state(value):
        return decode_state(value)
    try:
        stored = msgspec.convert(value, StoredJob)
        size = read_size(stored.body)
    except msgspec.ValidationError:
        return Undecodable.because()
    except covey.CoveyError as error:
        return Undecodable.because(error.message)
    data = msgspec.msgpack.encode(
        DataWithOrigin(headers=stored.job_headers, compressed_body=stored.body, origin=stored.origin)
    )
    spec = Spec(
        number=(stored.revision or revision) * NUMBERS_PER_REVISION,
        created=min(stored.at, now),
        attempts=stored.attempts or DEFAULT_ATTEMPTS,
        timeout=stored.timeout or None,
        omitted=_list_omitted(stored),
        priority=stored.priority,
        key=stored.key or "",
        replaces=stored.replace,
    )
    header_bytes = len(data) - len(stored.body)
    job = Ready(spec, NO_HISTORY, spec.created, Body(size + header_bytes, data))
    return job.to_delayed(NO_HISTORY, due=now + stored.delay) if stored.delay else job


def apply_state(job: QueuedJob, value: object) -> QueuedJob:
    """Return a job from its own key in the later state that `value` has. The body is only under the job's own key."""
    if not isinstance(job, Runnable):
        return job
    later = decode_state(value)
    return replace(later, body=job.body) if isinstance(later, Runnable) else later
