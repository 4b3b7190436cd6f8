"""Lists jobs and subscriptions, with the methods that the manual describes for programs in any language."""

import covey
import msgspec

QUEUE_SERVICE = "covey-queue"
MAX_LISTED_JOBS = 1000


class ListedError(msgspec.Struct):
    """Why a job's last attempt has failed. `classes` names a custom error's class and its bases."""

    message: str
    classes: tuple[str, ...] = ()


class ListedJob(msgspec.Struct):
    """A job that has used `attempt` attempts. A delayed one becomes ready at `due`.

    `waits_for` is the job that has the turn of this one's key.
    """

    id: str
    state: str
    attempt: int
    due: float | None
    error: ListedError | None
    waits_for: str | None = None


class _Cutoff(msgspec.Struct):
    time: float


class Listing(msgspec.Struct):
    """The oldest jobs of a queue. `cutoff.time` is when they were listed, by the clock that makes jobs due."""

    jobs: list[ListedJob]
    cutoff: _Cutoff


class _QueueStats(msgspec.Struct):
    name: str
    topics: list[str] = []


class _Stats(msgspec.Struct):
    queues: list[_QueueStats]


async def list_subscriptions(bus: covey.Connection) -> dict[str, list[str]]:
    """Return the patterns that each queue is subscribed to."""
    return {queue.name: queue.topics for queue in (await bus.call_as(_Stats, QUEUE_SERVICE, "stats")).queues}


async def list_jobs(bus: covey.Connection, queue: str, state: str | None = None) -> Listing:
    """List the jobs in a state. Without one, list all, the unfinished ones first."""
    return await bus.call_as(Listing, QUEUE_SERVICE, "jobs", queue=queue, state=state, limit=MAX_LISTED_JOBS)
