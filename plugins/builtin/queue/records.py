"""A job as it is stored. Pure: no I/O."""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Literal

import covey
import msgspec
from covey.components.interfaces.queue import (
    DEFAULT_ATTEMPTS,
    MAX_VALUE_BYTES,
    NO_BODY,
    JobDefaults,
    JobDetails,
    JobError,
    JobSummary,
    NewEvent,
    NewJob,
    State,
)
from msgspec import UNSET
from msgspec.structs import replace

JobKey = tuple[str, str]
"""A queue's name and a job's id."""

Subscription = tuple[str, str]
"""A queue's name, and a topic or a pattern."""

Option = Literal["attempts", "timeout"]
OPTIONS: tuple[Option, ...] = ("attempts", "timeout")

NEWEST_FORMAT = 2
"""The version of the stored records. Format 1 lacks only fields that have defaults, so it decodes alike."""

LOSSES_BEFORE_RUNNING_ALONE = 2
ATTEMPTS_BEFORE_FAILING = 3

READABLE_ID_CHARACTERS = 100
"""How much of an event's id begins the id of its jobs. With the digest, that is still an `Identifier`."""

MAX_DEPTH = 64
"""A value that only just decodes here could make a whole response undecodable for a worker."""

_TOO_DEEP = f"a job's body or result is nested more than {MAX_DEPTH} levels deep"

OVERHEAD_BYTES = 256
"""What a job counts against the byte limit besides its key, its data, its error and its lost claims."""


class Data(msgspec.Struct, frozen=True, omit_defaults=True):
    """What users put into a job. It is stored packed, because the registry's JSON has no bytes or integer keys."""

    body: Any = None
    headers: dict[str, str] = {}
    result: Any = None

    def pack(self) -> bytes:
        """Return this as MessagePack; raises TooLarge, or BadArguments for an encoded body that does not decode."""
        packed = msgspec.msgpack.encode(self)
        if len(packed) > MAX_VALUE_BYTES:
            message = f"a job's body or result has {len(packed)} bytes, at most {MAX_VALUE_BYTES} are allowed"
            raise covey.TooLarge(message, "store large data in a file, and pass its path")
        try:
            plain = unpack_data(packed)
        except RecursionError:
            raise covey.TooLarge(_TOO_DEEP) from None
        except (ValueError, TypeError, msgspec.DecodeError) as error:
            raise covey.BadArguments(f"a job's body is invalid: {error}") from None
        _check_depth((plain.body, plain.result), 0)
        return packed


def _check_depth(container: Any, depth: int) -> None:
    """Raise TooLarge if the nesting exceeds `MAX_DEPTH`. `depth` is the level of `container` itself."""
    if depth > MAX_DEPTH:
        raise covey.TooLarge(_TOO_DEEP)
    children = (*container, *container.values()) if isinstance(container, dict) else container
    for child in children:
        if isinstance(child, (dict, list, tuple)):
            _check_depth(child, depth + 1)


unpack_data = msgspec.msgpack.Decoder(Data).decode
_split_data = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
NO_DATA = Data().pack()


def find_marked_body(packed: bytes, body: Any) -> bytes | None:
    """Return the stored form of a body if it says more than the plain value, as which fields of a model are unset."""
    stored = bytes(_split_data(packed).get("body", NO_BODY))
    return None if stored == msgspec.msgpack.encode(body) else stored


class Submission(msgspec.Struct, frozen=True):
    """A new job that has passed the checks of its caller's node."""

    key: JobKey
    data: bytes
    delay: float
    attempts: int
    timeout: float | None
    omitted: tuple[Option, ...] = ()

    @classmethod
    def pack(cls, job: NewJob) -> Submission:
        """Pack a job's body and headers; raises TooLarge."""
        data = Data(job.body, job.job_headers).pack()
        omitted = tuple(option for option in OPTIONS if getattr(job, option) is UNSET)
        return cls((job.queue, job.id), data, job.delay, job.attempts or DEFAULT_ATTEMPTS, job.timeout or None, omitted)


class Publication(msgspec.Struct, frozen=True):
    """A durable event that has passed the checks of its caller's node. Its job has the same id in every queue."""

    topic: str
    job_id: str
    data: bytes

    @classmethod
    def pack(cls, event: NewEvent) -> Publication:
        """Pack an event's body and headers; raises TooLarge.

        The digest in the job's id keeps it apart from those of other topics, and from the ids that `put` is given.
        """
        digest = blake2b(f"{event.id}\n{event.topic}".encode(), digest_size=8).hexdigest()
        job_id = f"{event.id[:READABLE_ID_CHARACTERS]}@{digest}"
        return cls(event.topic, job_id, Data(event.body, event.job_headers).pack())


class LostClaim(msgspec.Struct, frozen=True):
    """An attempt that was taken from a worker which did not respond. That worker may still report it."""

    worker: str
    claim: int
    attempt: int


class Record(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The whole state of a job, so that each change is one write. `number` orders jobs whatever the clocks do.

    `worker` and `claim` identify the running attempt. They stay once the worker has reported its outcome, so that a
    repeated report is recognised. `omitted` names the options that the producer has left to the workers.
    Only the job of an event has a `topic`. `JobSummary` explains the other fields.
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

    @property
    def runs_alone(self) -> bool:
        """Whether the job is suspected of stopping its workers, so that it must not share one with other jobs."""
        return len(self.lost_claims) >= LOSSES_BEFORE_RUNNING_ALONE

    @property
    def is_failing(self) -> bool:
        """Whether the job will be tried again after several attempts, of which the last did not end with `Retry`."""
        if self.error is None or self.state in ("done", "failed"):
            return False
        is_retry = self.error.code == covey.Retry.code or f"covey:{covey.Retry.code}" in (self.error.classes or ())
        ended_attempts = self.attempt - 1 if self.state == "running" else self.attempt
        return ended_attempts >= ATTEMPTS_BEFORE_FAILING and not is_retry

    def claimed(self, worker: str, claim: int, defaults: JobDefaults | None) -> Record:
        """Return the job in its next attempt, with the worker's values for the options that its producer omitted."""
        record = replace(self, state="running", attempt=self.attempt + 1, worker=worker, claim=claim)
        if not defaults:
            return record
        values = {option: getattr(defaults, option) for option in self.omitted}
        record = replace(record, **{option: value for option, value in values.items() if value is not None})
        return replace(record, attempts=max(record.attempts, record.attempt))  # It may have used more already.

    @property
    def rank(self) -> float:
        """The job's place among those in the same state. The lowest is the next to leave it."""
        if self.state == "delayed":
            return self.due
        return self.since if self.state == "done" else self.number

    def count_bytes(self, key: JobKey) -> int:
        """Return the job's size for the queues' byte limit. The data is stored in base64, hence the factor 4/3."""
        error_bytes = len(msgspec.json.encode(self.error)) if self.error else 0
        claim_bytes = len(msgspec.json.encode(self.lost_claims)) if self.lost_claims else 0
        queue, job_id = key
        name_bytes = len(queue) + len(job_id) + len(self.topic)
        return OVERHEAD_BYTES + name_bytes + len(self.data) * 4 // 3 + error_bytes + claim_bytes

    def summarize(self, key: JobKey) -> JobSummary:
        """Return the job as a list shows it."""
        return JobSummary(
            *key,
            state=self.state,
            attempt=self.attempt,
            attempts=self.attempts,
            timeout=self.timeout,
            created=self.created,
            since=self.since,
            due=self.due if self.state == "delayed" else None,
            worker=self.worker or None,
            error=self.error and replace(self.error, traceback=UNSET),
        )

    def describe(self, key: JobKey) -> JobDetails:
        """Return the job with its data and its whole error."""
        data = unpack_data(self.data)
        summary = msgspec.structs.asdict(replace(self.summarize(key), error=self.error))
        return JobDetails(
            **summary, body=data.body, headers=data.headers, result=data.result, topic=self.topic or UNSET
        )


_DECODE_ERROR = JobError(covey.Malformed.code, "the stored job cannot be decoded, so it can only be removed")
UNDECODABLE = Record("failed", number=2**62, data=NO_DATA, attempts=0, created=0.0, since=0.0, error=_DECODE_ERROR)
"""Stands in for a stored value that is no `Record`, and is never written. It ranks after the other failed jobs."""


def decode_record(value: object) -> Record:
    """Return the record in a registry value, or else `UNDECODABLE`."""
    try:
        record = msgspec.convert(value, Record)
        unpack_data(record.data)  # Only to check that the data can be decoded.
    except (msgspec.DecodeError, ValueError, RecursionError):
        return UNDECODABLE
    return record
