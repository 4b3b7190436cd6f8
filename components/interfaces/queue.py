"""The methods and results of the service `covey-queue`.

A client calls its own node, which checks permissions and forwards the call to the *dispatcher*: the instance on the
registry's primary. Every response describes durable state. Times are Unix times by the dispatcher's clock.
"""

from hashlib import blake2s
from typing import Annotated, Any, Literal, Protocol

import msgspec
from covey.bus.messages import MAX_NAME_LENGTH
from covey.bus.routine import JOB_TRACE_PREFIX
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Result, one_of
from msgspec import Meta

from .health import Finding

SERVICE = "covey-queue"
PREFIX = "/queues/"

FORMAT_4_FEATURE = "covey-queue.4"
"""A node announces this if it reads jobs that have a key, or that are cancelled."""

LEASE_SECONDS = 15.0
"""A worker that makes no `exchange` for this long loses its jobs."""
RENEW_SECONDS = 3.0
"""How often a worker should make an `exchange`, even if it is idle or busy."""
TIMEOUT_GRACE_SECONDS = 2.0
"""A worker reports a timeout itself. If it is stuck, it loses the job this much later."""
MAX_WAIT_SECONDS = 20.0
"""A longer `wait` is shortened to this."""
MAX_VALUE_BYTES = 256 * 1024
"""The limit for a result, and for an event's body with its headers, as MessagePack."""
MAX_JOBS_PER_CALL = 1000
MAX_IDS_PER_POLL = 100
RECORDED_BATCH_BYTES = 48 * 1024
"""A batch of errors ends at this size, so that a flight recorder keeps it for `covey tap --trace`."""
MAX_SECONDS = 366 * 86_400
MAX_TRACEBACK_CHARACTERS = 8000
MAX_PROGRESS_CHARACTERS = 200
MAX_KEY_CHARACTERS = 256
KEY_SUBJECT = "a job's `key`"
"""What an error names that refuses a key during an upgrade."""
DEFAULT_ATTEMPTS = 5
DURABLE_HEADER = "covey-durable"
"""Marks the plain copy of a durable event, so that the dispatcher does not store it again."""
METHOD_HEADER = "covey-method"
CALLER_HEADER = "covey-caller"
JOB_HEADER = "covey-job"
"""These three headers of a request that adds a job or an event become the fields of its `JobOrigin`."""

QueueName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*$(?!\n)", max_length=100)]
Identifier = Annotated[str, Meta(pattern=r"^[ -~]+$(?!\n)", max_length=128)]
"""The id of a job or a worker, in printable ASCII."""
Topic = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_LENGTH)]
"""An event's topic. A subscription can also have `name.*` or `*`."""
Seconds = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Count = Annotated[int, Meta(ge=0, le=MAX_JOBS_PER_CALL)]
SequenceNumber = Annotated[int, Meta(ge=1, le=2**53)]
Attempts = Annotated[int, Meta(ge=1, le=1_000_000)]
TimeoutSeconds = Annotated[float, Meta(gt=0, le=MAX_SECONDS)]
Priority = Annotated[int, Meta(ge=0, le=9)]
OrderKey = Annotated[str, Meta(min_length=1, max_length=MAX_KEY_CHARACTERS)]
"""The `key` of a put. The jobs of a queue that share one run one at a time, in the order of their puts."""

JobKey = tuple[str, str]
"""A queue's name and a job's id."""

State = Literal["ready", "delayed", "running", "failed", "done", "cancelled"]
STATES: tuple[State, ...] = ("ready", "delayed", "running", "failed", "done", "cancelled")
ENDED_STATES: tuple[State, ...] = ("failed", "done", "cancelled")
"""A job in one of these states does not run again by itself."""

NO_BODY = msgspec.Raw(msgspec.msgpack.encode(None))


class _Arguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    def to_arguments(self) -> dict[str, Any]:
        """Return the fields that are set."""
        return {name: value for name, value in msgspec.structs.asdict(self).items() if value is not msgspec.UNSET}


class NewJob(_Arguments, frozen=True):
    """The arguments of `put`. The caller chooses the id, at random if need be, so that it can repeat the call.

    If `attempts` or `timeout` is omitted, a worker's `JobDefaults` apply. A large body travels as `compressed_body`.
    `replace` cancels the earlier jobs of the `key` that wait.
    """

    queue: QueueName
    id: Identifier
    body: msgspec.Raw = NO_BODY
    job_headers: dict[str, str] = {}
    delay: Seconds = 0.0
    attempts: Maybe[Attempts] = msgspec.UNSET
    timeout: Maybe[TimeoutSeconds | None] = msgspec.UNSET
    priority: Maybe[Priority] = msgspec.UNSET
    compressed_body: Maybe[bytes] = msgspec.UNSET
    key: Maybe[OrderKey] = msgspec.UNSET
    replace: Maybe[bool] = msgspec.UNSET

    def __post_init__(self) -> None:
        if self.replace and not self.key:
            raise ValueError("`replace` needs a `key`")


class JobDefaults(msgspec.Struct, frozen=True):
    """A worker's options for the jobs whose producer has omitted them. None leaves a job's option as it is.

    `owner` names the worker's program. A worker that `takes_encoded_body` decodes and validates each body itself.
    `wait_ready` explains `starts_early`, and `exchange` explains `other_queues`.
    """

    attempts: Attempts | None = None
    timeout: TimeoutSeconds | None = None
    owner: Maybe[Annotated[str, Meta(max_length=MAX_NAME_LENGTH)]] = msgspec.UNSET
    starts_early: bool = False
    takes_encoded_body: bool = False
    other_queues: Maybe[Annotated[list[QueueName], Meta(max_length=MAX_JOBS_PER_CALL)]] = msgspec.UNSET

    def list_owned_queues(self, queue: str) -> list[str]:
        """Return the queues that an exchange for `queue` gives to the `owner`. Without an owner, there are none."""
        return [queue, *(self.other_queues or ())] if self.owner else []


NewJobs = Annotated[list[NewJob], Meta(max_length=MAX_JOBS_PER_CALL)]


class Added(Result, frozen=True):
    """`created` is false if the queue already had a job with this id."""

    id: str
    created: bool


class NewEvent(_Arguments, frozen=True):
    """The arguments of `publish`. The caller chooses the id, which is scoped to the topic."""

    topic: Topic
    id: Identifier
    body: msgspec.Raw = NO_BODY
    job_headers: dict[str, str] = {}
    key: Maybe[OrderKey] = msgspec.UNSET


NewEvents = Annotated[list[NewEvent], Meta(max_length=MAX_JOBS_PER_CALL)]


class Published(Added, frozen=True):
    """The event is the job `id` in each of the `queues`. `created` is false if none of them lacked it.

    `no_subscriber` is set if no queue is subscribed to the topic, so that nothing was stored.
    """

    queues: list[str]
    no_subscriber: Maybe[bool] = msgspec.UNSET


class Claim(Result, frozen=True):
    """A worker's right to run the job `id`. `claim` is the `sequence` of the exchange that handed the job out."""

    id: str
    claim: int


class JobProgress(Result, frozen=True):
    """The arguments of a handler's latest call of `covey.progress`."""

    message: Annotated[str, Meta(max_length=MAX_PROGRESS_CHARACTERS)]
    fraction: Annotated[float, Meta(ge=0, le=1)] | None = None


class HeldClaim(Claim, frozen=True, omit_defaults=True):
    """A job that a worker has not finished. If it `is_prefetched`, it has not begun, and so cannot stop the worker.

    `is_unrepeatable` is stored, and passed on to the job's later attempts. `progress` replaces the job's last one.
    """

    is_prefetched: bool = False
    is_unrepeatable: bool = False
    progress: JobProgress | None = None


class Assignment(Claim, frozen=True):
    """A job for a worker to start now. `attempt` counts from 1 up to `attempts`. Only an event has a `topic`.

    `has_lost_worker` is set if a worker fell silent while it had the job, which may have used no attempt.
    `encoded_body` is the body as the producer has encoded it. For a worker that `takes_encoded_body`, it replaces
    `body`. Other workers get it in addition if it may have marks, which decoding loses.
    """

    body: Any
    headers: dict[str, str]
    attempt: int
    attempts: int
    timeout: float | None
    topic: Maybe[str] = msgspec.UNSET
    has_lost_worker: Maybe[bool] = msgspec.UNSET
    encoded_body: Maybe[bytes] = msgspec.UNSET
    is_unrepeatable: Maybe[bool] = msgspec.UNSET


class JobError(Result, frozen=True):
    """Why an attempt failed. `classes` names a custom error's class and its bases, nearest first.

    A list of jobs omits `traceback`.
    """

    code: str
    message: str
    classes: Maybe[tuple[str, ...]] = msgspec.UNSET
    traceback: Maybe[str] = msgspec.UNSET


class Outcome(Claim, frozen=True, omit_defaults=True):
    """The end of an attempt: a `result`, or an `error`.

    After an error, `retry_after` replaces the growing delay, and `final` fails the job even if it has attempts left.
    With `expires`, a job that fails is kept only as long as a done one, and raises no alert.
    Without `uses_attempt`, the job is only postponed. `headers` are stored with the result.
    """

    result: msgspec.Raw = NO_BODY  # Decoding would drop the marks of its secrets.
    error: JobError | None = None
    retry_after: Seconds | None = None
    final: bool = False
    expires: bool = False
    uses_attempt: bool = True
    headers: dict[str, str] = {}


class Exchanged(Result, frozen=True, omit_defaults=True):
    """New jobs, and the reported claims that the worker no longer has. All other outcomes are recorded.

    `cancelled` repeats those of the `lost` claims whose jobs are cancelled. A worker may go on listing such a claim
    while its handler cleans up, to report its progress.
    """

    jobs: list[Assignment]
    lost: list[Claim]
    cancelled: list[Claim] = []


class JobSummary(Result, frozen=True):
    """A job that has been in its state from `since`, and has used `attempt` of its `attempts`.

    `due` is when a delayed job becomes ready. `error` is that of the last attempt; in a job that is done, it says why
    the result was not kept. Only a running or cancelled job has a `progress`, which is not stored. `waits_for` is the
    id of the job that has the turn of this one's `key`.
    """

    queue: str
    id: str
    state: Annotated[str, one_of(*STATES)]
    attempt: int
    attempts: int
    timeout: float | None
    created: float
    since: float
    due: float | None
    worker: str | None
    error: JobError | None
    priority: int = 0
    progress: JobProgress | None = None
    key: str | None = None
    waits_for: str | None = None


class JobOrigin(Result, frozen=True):
    """Where a job came from. `sender` is the client that has added it, as its broker names it.

    The rest is the sender's claim, which nothing has verified: the trace id `cause`, and what it was handling. That is
    a `caller`'s request for a `method`, or another `job` as `QUEUE/ID`.
    """

    sender: str
    cause: str | None = None
    method: str | None = None
    caller: str | None = None
    job: str | None = None


class JobDetails(JobSummary, frozen=True, kw_only=True):
    """A job with its data. Once it is done, it has a result instead of a body and headers. An event has a `topic`.

    If the body or the result has secrets, `redacted` is that value with a placeholder for each. The `origin` is
    kept for as long as the body.
    """

    body: Any
    headers: dict[str, str]
    result: Any
    topic: Maybe[str] = msgspec.UNSET
    redacted: Maybe[Any] = msgspec.UNSET
    origin: Maybe[JobOrigin] = msgspec.UNSET


class JobStatus(Result, frozen=True, omit_defaults=True):
    """How far a job has got, without its body. A job that does not exist has no `state`.

    A done job has its result as MessagePack, and `headers` that say whether that has secrets.
    """

    id: str
    state: Annotated[str, one_of(*STATES)] | None = None
    attempt: int = 0
    error: JobError | None = None
    headers: dict[str, str] = {}
    encoded_result: bytes = bytes(NO_BODY)


JobIds = Annotated[list[Identifier], Meta(max_length=MAX_IDS_PER_POLL)]


class Cutoff(Result, frozen=True):
    """The moment of a listing. It excludes the jobs that were added later, or have entered a selected state later."""

    number: int
    time: float


class JobList(Result, frozen=True):
    """The first of `total` jobs, by state and then oldest first. `cutoff` confines a later change to these."""

    jobs: list[JobSummary]
    total: int
    cutoff: Cutoff | None = None


class Changed(Result, frozen=True):
    """How many jobs a call has changed, and how many are left, including those beyond its `cutoff`."""

    count: int
    remaining: int


class QueueStats(Result, frozen=True):
    """A queue's jobs by state. `oldest_seconds` is how long the next job has been ready, or 0 if there is none.

    `stalled_seconds` is for how much of that time no job has started. The totals count the jobs that have become done
    or failed. They start from 0 with each dispatcher, and after the queue has not been listed.

    `topics` has the queue's subscriptions, if there are any. `failing` counts the ready, delayed and running jobs that
    have used three or more attempts, and whose last error was not `Retry`. A `paused` queue hands out no jobs.
    `expiring` counts those of the failed jobs that expire by themselves. `bytes` is the size of the jobs and results,
    with the bodies that they share with other queues. `held_up` counts those of the ready jobs that wait for another
    job of their key. None of them is the next job.
    """

    name: str
    ready: int
    delayed: int
    running: int
    failed: int
    done: int
    oldest_seconds: float
    workers: int
    bytes: int
    stalled_seconds: float
    completed_total: int
    failed_total: int
    failing: int
    topics: Maybe[list[str]] = msgspec.UNSET
    paused: Maybe[bool] = msgspec.UNSET
    expiring: int = 0
    cancelled: int = 0
    held_up: int = 0


class Stats(Result, frozen=True):
    """The queues that have jobs, workers, subscriptions or a pause. While the cluster is `held`, no job starts.

    `bytes` is what the unfinished jobs take of their share, `limit_bytes`. Done and cancelled jobs have another.
    """

    queues: list[QueueStats]
    bytes: int
    limit_bytes: int
    held: bool
    result_bytes: int = 0
    result_limit_bytes: int = 0


class QueueMethods(Protocol):
    """The handlers are in `components/queue/service.py`. During a change of dispatcher, they raise NoQuorum."""

    async def put(
        self,
        *,
        queue: str,
        id: str,
        body: msgspec.Raw = ...,
        job_headers: dict[str, str] = ...,
        delay: float = ...,
        attempts: Maybe[int] = ...,
        timeout: Maybe[float | None] = ...,
        priority: Maybe[int] = ...,
        compressed_body: Maybe[bytes] = ...,
        key: Maybe[str] = ...,
        replace: Maybe[bool] = ...,
    ) -> Added:
        """Add a job unless its id exists. Raises QueueFull or TooLarge, or Refused for a key during an upgrade."""

    async def put_all(self, *, jobs: list[NewJob], only_new: bool = ...) -> list[bool]:
        """Add several jobs, and return whether each one exists now, or with `only_new` whether this call has added it.

        Those of one key are added in their order. To learn why a job was not added, `put` it alone.
        """

    async def subscribe(self, *, queue: str, topic: str) -> bool:
        """Make the later events of a topic or pattern jobs of the queue. Return whether that is a change."""

    async def unsubscribe(self, *, queue: str, topic: str | None = ...) -> list[str]:
        """End one subscription of the queue, or else all, and return those that it had. Its jobs stay."""

    async def pause(self, *, queue: str, paused: bool = ...) -> bool:
        """Hand out no more jobs of the queue, or without `paused` do so again. Return whether that is a change."""

    async def disown(self, *, queue: str) -> str | None:
        """Let any program claim the queue, and return the owner that it had, if any.

        While that owner is running, this raises Refused with the details that `exchange` describes.
        """

    async def forget(self) -> None:
        """Forget the owners and pauses of queues."""

    async def publish(
        self, *, topic: str, id: str, body: msgspec.Raw = ..., job_headers: dict[str, str] = ..., key: Maybe[str] = ...
    ) -> Published:
        """Add an event as a job to each subscribed queue that lacks it. If one is full, none gets it: QueueFull.

        Raises Refused during the hold. If any queue has the event, the caller should also send it as a plain event,
        with the header `DURABLE_HEADER`.
        """

    async def publish_all(self, *, events: list[NewEvent]) -> list[Published | None]:
        """Publish several events. A refused one has None: to learn why, `publish` it alone."""

    async def exchange(
        self,
        *,
        queue: str,
        worker: str,
        sequence: int,
        running: tuple[HeldClaim, ...] = ...,
        outcomes: tuple[Outcome, ...] = ...,
        take: int = ...,
        leaving: bool = ...,
        defaults: JobDefaults | None = ...,
    ) -> Exchanged:
        """Renew a worker's lease, record its outcomes, and assign it at most `take` jobs, without waiting for any.

        `worker` is an id that no other worker ever uses. A worker makes one exchange at a time, each with a higher
        `sequence`, even after an error. It lists every job that it has, in `running` or in `outcomes`, and repeats an
        outcome until it gets a response.

        An omitted job becomes ready again without using an attempt. A worker omits a job if the response that assigned
        the job was lost, or to give the job back before stopping. With `leaving`, the worker gets no jobs, and `stats`
        does not count it until its next call.

        A claim that was lost with the worker's lease is valid again, unless another worker has the job or has ended it.

        With `defaults.owner`, this raises Refused if the queue has another owner, and has jobs or subscriptions. Only
        `disown` ends that. An empty queue is refused until its owner's last worker leaves or falls silent. The details
        are then that `owner`, and the `expiry` of its lease in seconds of the dispatcher's uptime. A caller only
        compares that with the previous refusal's: if it has changed, the owner is alive, and waiting is pointless.

        A first exchange with `leaving` only reserves the queue for its owner. The owner also gets the queues in
        `defaults.other_queues`. If one of them is refused, it gets none.
        """

    async def wait_ready(self, *, queue: str, wait: float, worker: str | None = ...) -> bool | Assignment:
        """Wait up to `wait` seconds for a job to be available, and return whether one is. This renews no lease.

        A `worker` that names itself and `starts_early` may get the job instead of True. It may start that job if the
        `claim` is its next `sequence`. Either way, it makes an exchange at once, whose response repeats the job if it
        is `running`.
        """

    async def job(self, *, queue: str, id: str, wait: float = ...) -> JobDetails:
        """Wait up to `wait` seconds for a job to end, then return it in any state.

        Raises JobNotFound, also for a cancelled job, which has no data. The detail `state` is then "cancelled".
        """

    async def summary(self, *, queue: str, id: str) -> JobSummary:
        """Return a job in any state, without its data. Raises JobNotFound."""

    async def statuses(self, *, queue: str, ids: list[str], wait: float = ...) -> list[JobStatus]:
        """Wait up to `wait` seconds until one of these jobs has ended or is gone, and return those that are.

        Without `wait`, return the jobs in any state. Either way, the response has at most the first 16.
        """

    async def jobs(
        self, *, queue: str, state: State | None = ..., limit: int = ..., newest_first: bool = ..., failing: bool = ...
    ) -> JobList:
        """List a queue's jobs. `newest_first` orders them by their last change of state instead.

        With `failing`, list only the jobs that `QueueStats.failing` counts.
        """

    async def stats(self) -> Stats:
        """Count the jobs and workers of each queue."""

    async def findings(self) -> list[Finding]:
        """Return the findings for `covey doctor`."""

    async def retry(
        self, *, queue: str, id: str | None = ..., cutoff: Cutoff | None = ..., failing: bool = ...
    ) -> Changed:
        """Give the failed job `id` all its attempts again, or end its delay after an error.

        Without `id`, retry the oldest failed jobs, or with `failing` the delayed ones that keep failing. Raises
        JobNotFound or Refused.
        """

    async def cancel(self, *, queue: str, id: str) -> bool:
        """Cancel a job that waits or runs, and return False if it has ended already. Raises JobNotFound.

        The job is kept as long as a done one, but does not keep its id from a put. It is removed instead if a node has
        an older release, or if the results' share has no room for it.
        """

    async def remove(
        self, *, queue: str, id: str | None = ..., state: State | None = ..., cutoff: Cutoff | None = ...
    ) -> Changed:
        """Remove the job `id`; raises JobNotFound. If the job is running, its worker loses the claim.

        Without `id`, remove the oldest jobs in `state`, or in any state if `state` is None.
        """


call_queue = Interface(SERVICE, QueueMethods)


def job_trace_id(queue: str, id: str) -> str:
    """Return the trace id of what a job's attempts send. It is derived, so nothing has to store it."""
    return JOB_TRACE_PREFIX + blake2s(f"{queue}/{id}".encode(), digest_size=8).hexdigest()
