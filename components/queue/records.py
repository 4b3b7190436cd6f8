"""A job as it is stored. Pure: no I/O."""

from hashlib import blake2b
from typing import Any, Literal

import covey
import msgspec
from covey.bus.secret_values import decode_redacted, secret_headers
from covey.components.client.queues.bodies import check_size, check_value, compress, decompress
from covey.components.interfaces.queue import (
    DEFAULT_ATTEMPTS,
    MAX_VALUE_BYTES,
    NO_BODY,
    Assignment,
    Claim,
    Cutoff,
    JobDefaults,
    JobDetails,
    JobError,
    JobKey,
    JobSummary,
    NewEvent,
    State,
)
from msgspec import UNSET
from msgspec.structs import replace

from .stored_job import StoredJob

Subscription = tuple[str, str]
"""A queue's name, and a topic or a pattern."""

Option = Literal["attempts", "timeout"]
OPTIONS: tuple[Option, ...] = ("attempts", "timeout")

NUMBERS_PER_REVISION = 500
"""A put's job has this multiple of its revision as its number. No transaction of a dispatcher adds more jobs."""

LOSSES_BEFORE_RUNNING_ALONE = 2
MAX_LOST_CLAIMS = 4
ATTEMPTS_BEFORE_FAILING = 3

READABLE_ID_CHARACTERS = 100
"""How much of an event's id begins the id of its jobs. With the digest, that is still an `Identifier`."""

OVERHEAD_BYTES = 450
"""What a record takes of its share besides its key, its data, its error and its lost claims."""


class Data(msgspec.Struct, frozen=True, omit_defaults=True):
    """What users put into a job. It is stored packed, because the registry's JSON has no bytes or integer keys."""

    body: Any = None
    headers: dict[str, str] = {}
    result: Any = None

    def pack(self) -> bytes:
        """Return this as MessagePack; raises TooLarge, or BadArguments for an encoded body that does not decode."""
        packed = msgspec.msgpack.encode(self)
        check_size("a job's body or result has", len(packed), MAX_VALUE_BYTES)
        for value in (self.body, self.result):
            if value is not None:
                check_value(msgspec.msgpack.encode(value))
        return packed


unpack_data = msgspec.msgpack.Decoder(Data).decode
_split_data = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
NO_DATA = Data().pack()


def add_body(job: Assignment, packed: bytes) -> Assignment:
    """Return an assignment with its data. The stored form is added if it says more, as which fields are unset."""
    data = unpack_data(packed)
    stored = bytes(_split_data(packed).get("body", NO_BODY))
    is_marked = stored != msgspec.msgpack.encode(data.body)
    return replace(job, body=data.body, headers=data.headers, encoded_body=stored if is_marked else UNSET)


def encode_shared(packed: bytes) -> StoredJob:
    """Return the value of a body that the jobs of an event share."""
    body = _split_data(packed).get("body", NO_BODY)
    return StoredJob(compress(body), unpack_data(packed).headers)


def _list_omitted(job: StoredJob) -> tuple[Option, ...]:
    if job.attempts is UNSET and job.timeout is UNSET:
        return OPTIONS  # A million jobs can share this object.
    return tuple(option for option in OPTIONS if getattr(job, option) is UNSET)


class Publication(msgspec.Struct, frozen=True):
    """An event that has passed the checks of its caller's node. Its job has the same id in every queue."""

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


class LostClaim(msgspec.Struct, frozen=True, omit_defaults=True):
    """An attempt that was taken from a worker which did not respond. That worker may still report it."""

    worker: str
    claim: int
    attempt: int
    is_offer: bool = False
    is_prefetched: bool = False


def matches(assignment: Record | LostClaim, worker: str, claim: Claim) -> bool:
    """Return whether a worker reports this assignment. An offer stands for any later claim of its worker."""
    if assignment.worker != worker:
        return False
    return claim.claim > assignment.claim if assignment.is_offer else claim.claim == assignment.claim


class Record(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The state of a job, so that each change is one write. `number` orders jobs whatever the clocks do.

    `data` has the result of a done job. In an unfinished one it has the body, or is empty if that is stored apart:
    under the job's key, or under the name `shared`. `size` is then its length. A job `is_new` from its put until it has
    a stored state. With `is_offer`, its worker may not know of it. Only a failed job `expires`.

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
    priority: int = 0
    size: int = 0
    shared: str = ""
    is_new: bool = False
    is_offer: bool = False
    is_unrepeatable: bool = False
    expires: bool = False

    @property
    def is_undecodable(self) -> bool:
        """Whether this only stands in for a stored value. It is never written, and ranks after other failed jobs."""
        return self.attempts == 0

    @property
    def runs_alone(self) -> bool:
        """Whether the job is suspected of stopping its workers, so that it must not share one with other jobs."""
        if not self.lost_claims:
            return False
        suspicions = sum(not claim.is_prefetched for claim in self.lost_claims)
        # A job can begin and stop its worker before that reports the beginning.
        return suspicions >= LOSSES_BEFORE_RUNNING_ALONE or len(self.lost_claims) >= MAX_LOST_CLAIMS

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
        record = replace(self, state="running", attempt=self.attempt + 1, worker=worker, claim=claim, is_offer=False)
        if not defaults:
            return record
        values = {option: getattr(defaults, option) for option in self.omitted}
        record = replace(record, **{option: value for option, value in values.items() if value is not None})
        return replace(record, attempts=max(record.attempts, record.attempt))  # It may have used more already.

    def assign(self, job_id: str) -> Assignment:
        """Return the running attempt for its worker, without the body."""
        job = Assignment(job_id, self.claim, None, {}, self.attempt, self.attempts, self.timeout)
        job = replace(job, is_unrepeatable=self.is_unrepeatable or UNSET)
        return replace(job, topic=self.topic or UNSET, has_lost_worker=bool(self.lost_claims) or UNSET)

    @property
    def rank(self) -> tuple[float, ...]:
        """The job's place among those in the same state. The lowest is the next to leave it."""
        if self.state == "delayed":
            return self.due, self.number
        if self.state == "done":
            return self.since, self.number
        # A restore to etcd gives neighbouring puts the same revision.
        return -self.priority if self.state == "ready" else 0, self.number, self.created

    def precedes(self, cutoff: Cutoff | None, state: State | None) -> bool:
        """Return whether the job existed at the moment of an earlier listing, and has since been in `state` if given.

        A job that cannot be decoded has no known age, and always passes.
        """
        if cutoff is None or self.is_undecodable:
            return True
        return self.number <= cutoff.number and not (state and self.since > cutoff.time)

    def count_bytes(self, key: JobKey) -> int:
        """Return roughly what the record takes in the registry. The data is stored in base64, hence the factor 4/3."""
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
            priority=self.priority,
        )

    def describe(self, key: JobKey, packed: bytes) -> JobDetails:
        """Return the job with its data and its whole error."""
        data = unpack_data(packed)
        summary = msgspec.structs.asdict(replace(self.summarize(key), error=self.error))
        job = JobDetails(**summary, body=data.body, headers=data.headers, result=data.result, topic=self.topic or UNSET)
        encoded = _split_data(packed).get("result" if self.state == "done" else "body", NO_BODY)
        return replace(job, redacted=decode_redacted(encoded)) if secret_headers(encoded) else job


def _stand_in(reason: str = "the stored job cannot be decoded") -> Record:
    error = JobError(covey.Malformed.code, f"{reason}, so it can only be removed")
    return Record("failed", number=2**62, data=NO_DATA, attempts=0, created=0.0, since=0.0, error=error)


def is_record(value: object) -> bool:
    """Return whether a dispatcher has written a value, and not a put."""
    return isinstance(value, dict) and "state" in value


def decode_record(value: object) -> Record:
    """Return the record in a registry value of any format, or else one that `is_undecodable`."""
    try:
        record = msgspec.convert(value, Record)
        unpack_data(record.data or NO_DATA)  # Only to check that the data can be decoded.
    except msgspec.DecodeError, ValueError, RecursionError:
        return _stand_in()
    return record


def decode_done(value: object) -> Record:
    """Like `decode_record`, for the key of a done job."""
    return replace(decode_record(value), state="done")


def decode_job(value: object, revision: int, now: float) -> Record:
    """Return the job under a key, with its data. What a put has written is not trusted, and its delay begins now."""
    if is_record(value):
        return decode_record(value)
    try:
        job = msgspec.convert(value, StoredJob)
        body = decompress(job.body)
        check_value(body)
    except msgspec.ValidationError:
        return _stand_in()
    except covey.CoveyError as error:
        return _stand_in(error.message)
    created = min(job.at, now)
    return Record(
        "delayed" if job.delay else "ready",
        revision * NUMBERS_PER_REVISION,
        msgspec.msgpack.encode(Data(msgspec.Raw(body), job.job_headers)),
        job.attempts or DEFAULT_ATTEMPTS,
        created,
        created,
        job.timeout or None,
        due=now + job.delay if job.delay else 0.0,
        omitted=_list_omitted(job),
        priority=job.priority,
        is_new=True,
    )
