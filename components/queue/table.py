"""The jobs in memory, with their indexes and the changes that have yet to be stored. Pure: no I/O.

There are two clocks. `now` is the trusted time, for delays and retention, which must outlast a restart. `uptime` is the
sum of the machine's ticks, for leases and timeouts. It starts again with each machine, so neither an outage nor a
wrong clock takes a job from its worker.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, KeysView
from dataclasses import dataclass, field

from covey.components.interfaces.queue import (
    LEASE_SECONDS,
    STATES,
    TIMEOUT_GRACE_SECONDS,
    JobDefaults,
    JobKey,
    JobProgress,
    JobSummary,
    State,
)
from msgspec.structs import replace

from .applications import Applications
from .job_keys import JobUsage
from .jobs import Cancelled, Done, Failed, QueuedJob, Runnable, Running, Spec
from .notes import Notes
from .owners import Owners
from .ranking import Ranking
from .subscriptions import Subscriptions
from .transactions import Changes
from .turns import MAX_STARTABLE_RANK, Turns

DEFAULT_QUOTA_BYTES = 2**30
"""Stands in for the registry's quota while no job is stored."""


@dataclass
class Lease:
    """What the dispatcher knows about a worker. It loses its jobs unless it makes an exchange before `expiry`."""

    expiry: float
    """An uptime."""
    sequence: int = 0
    """The number of its last exchange."""
    has_left: bool = False
    """Whether it has stopped. It is remembered until `expiry`, so that a late request cannot take jobs in its name."""
    deadlines: dict[str, float] = field(default_factory=dict)
    """For the id of each of its jobs, the uptime at which that times out."""
    is_shared: bool = False
    """Whether its process had several jobs after its last exchange, so that any of them may be why it is silent."""
    defaults: JobDefaults | None = None
    """The options that it sent with its last exchange."""
    prefetched: frozenset[str] = frozenset()
    """The ids of the jobs that had not begun at its last exchange."""
    wants_offer: bool = False
    """Whether its last exchange left it a free slot, in which it can start a job early."""
    kept_turns: set[tuple[str, str]] = field(default_factory=set)
    """The key and the id of each job that was cancelled or removed while it ran, until the worker stops listing it."""
    cancelled_ids: set[str] = field(default_factory=set)
    """Its jobs that were cancelled while they ran, until it stops listing their claims. A put may reuse their ids."""

    @property
    def owner(self) -> str | None:
        """The name of its app, if it has given one."""
        return (self.defaults.owner or None) if self.defaults else None

    @property
    def job_ids(self) -> KeysView[str]:
        """The ids of the jobs that it runs."""
        return self.deadlines.keys()


@dataclass
class Queue:
    """The index of one queue. It exists only while the queue has jobs, workers or subscriptions, or is paused."""

    by_state: dict[State, Ranking] = field(default_factory=lambda: {state: Ranking() for state in STATES})
    failing: defaultdict[State, Ranking] = field(default_factory=lambda: defaultdict(Ranking))
    """The part of `by_state` whose jobs keep failing."""
    expiring: Ranking = field(default_factory=Ranking)
    """The failed jobs that expire, by the time of their failure."""
    turns: Turns = field(init=False)
    last_replacements: dict[str, int] = field(default_factory=dict)
    """For each key, the number of the latest job that was put with `replace`, for as long as that job is kept."""
    has_unread_done: bool = False
    """Whether `last_replacements` may lack done jobs of earlier dispatchers. The first sweep reads them all."""
    workers: dict[str, Lease] = field(default_factory=dict)
    is_listed: bool = True
    """Whether a new dispatcher has read all of its unfinished and cancelled jobs."""
    unlisted: int = 0
    """How many of its unfinished jobs a new dispatcher has yet to read."""
    done_count: int = 0
    """Its done jobs, of which `by_state` has only those that are in memory."""
    oldest_done: float = -math.inf
    """A time before which none of them was done."""
    sweep_at: float = 0.0
    """The uptime from which they may be read again."""
    shared_bytes: int = 0
    """The size of the shared bodies that its jobs use."""
    last_start: float = 0.0
    """The uptime at which a job was last handed out."""
    last_put: int = 0
    """The revision of the last put that this dispatcher has seen add a ready job."""
    last_commit: float = 0
    """The revision of the last commit that has changed the queue. It is infinite while one is in progress."""
    completed_total: int = 0
    failed_total: int = 0

    def __post_init__(self) -> None:
        self.turns = Turns(self.by_state["ready"])

    @property
    def is_finished(self) -> bool:
        """Whether the queue has no workers, and all its jobs are done or cancelled."""
        return not self.workers and not any(self.count(state) for state in STATES if state not in ("done", "cancelled"))

    @property
    def has_jobs(self) -> bool:
        """Whether any job is stored, or is about to be."""
        return not self.is_listed or any(map(self.count, STATES))

    def count(self, state: State) -> int:
        """Return the number of jobs in a state. Those that are not listed yet count as ready."""
        if state == "done":
            return self.done_count
        return len(self.by_state[state]) + (self.unlisted if state == "ready" else 0)

    def list_startable(self, count: int, accepts: Callable[[str], bool] | None = None) -> list[str]:
        """Return the ids of the first ready jobs that no key holds up, and that `accepts` admits."""
        return self.by_state["ready"].first(count, MAX_STARTABLE_RANK, accepts)

    def note_replacement(self, spec: Spec) -> None:
        """Add a job to `last_replacements`, if it belongs there."""
        if spec.replaces and not self.is_superseded(spec):
            self.last_replacements[spec.key] = spec.number

    def forget_replacement(self, spec: Spec) -> None:
        """Undo `note_replacement`."""
        if spec.replaces and self.last_replacements.get(spec.key) == spec.number:
            del self.last_replacements[spec.key]

    def is_superseded(self, spec: Spec) -> bool:
        """Return whether a later job of this one's key was put with `replace`, whatever their states are now."""
        return spec.number < self.last_replacements.get(spec.key, 0)

    def release_turns(self, lease: Lease, running_ids: Collection[str] = ()) -> None:
        """Pass on the turns that were kept for a worker, except for the jobs that it still runs."""
        for key, job_id in sorted(lease.kept_turns):
            if job_id not in running_ids:
                lease.kept_turns.remove((key, job_id))
                self.turns.release(key, job_id)

    def find_least_busy_worker(self) -> str:
        """Return the id of the worker that has the fewest jobs. There must be one that has not left."""
        loads = [(len(lease.job_ids), worker) for worker, lease in self.workers.items() if not lease.has_left]
        _, worker = min(loads)
        return worker


def _process_of(worker: str) -> str:
    """Return `NODE:PID` for the id `NODE:PID:RANDOM`. A worker with another kind of id has a process to itself."""
    return worker.rpartition(":")[0] if worker.count(":") == 2 else worker


class JobTable:
    """Keeps the indexes and sizes in step with the jobs. It has no rules about which changes are allowed."""

    def __init__(self, last_number: int = 0, applications: Applications | None = None) -> None:
        self.now = 0.0
        self.uptime = 0.0
        self.last_number = last_number
        self.jobs: dict[JobKey, QueuedJob] = {}
        self.queues: defaultdict[str, Queue] = defaultdict(Queue)
        self.subscriptions = Subscriptions()
        self.applications = applications or Applications()
        self.owners = Owners()
        self.paused = Notes("paused")
        self.offers = Notes("offers")
        self.notes = (self.owners, self.paused, self.offers)
        self.usage = JobUsage()
        """The registry's count as last read, and what the dispatcher has added since."""
        self.usage.set_limits(DEFAULT_QUOTA_BYTES)
        self.change_count = 0
        """How often a job was added, changed or deleted. While this stays the same, so does `usage`."""
        self.changes: dict[JobKey, QueuedJob | None] = {}
        self._cancelled_changes: dict[JobKey, Cancelled | None] = {}
        self.changed_queues: set[str] = set()
        """The queues with a job or an offer that has yet to be stored."""
        self.released_bodies: set[str] = set()
        """The shared bodies that may have lost their last job."""
        self._body_users: Counter[str] = Counter()  # The number of jobs of each shared body.
        self._done_in_memory: set[JobKey] = set()

    @property
    def is_listed(self) -> bool:
        """Whether the table has all unfinished jobs."""
        return all(queue.is_listed for queue in self.queues.values())

    def take_changes(self) -> Changes:
        """Return what has changed since the last call, for the caller to store."""
        unused: list[str] = []
        if self.released_bodies and self.is_listed:  # A job that is not listed yet may use any of them.
            unused = sorted(name for name in self.released_bodies if name not in self._body_users)
            self.released_bodies.clear()
        notes = {(each.kind, name): text for each in self.notes for name, text in each.take_changes().items()}
        changes = Changes(self.changes, notes, self.subscriptions.take_changes(), unused, self._cancelled_changes)
        self.changes = {}
        self._cancelled_changes = {}
        self.changed_queues = set()
        return changes

    def add_queue(self, name: str) -> Queue:
        """Return a queue, which exists from now on."""
        return self.queues[name]

    def load_usage(self, usage: JobUsage) -> None:
        """Create the queues that the registry has counted. Unless all its jobs are done, one waits for a listing."""
        self.usage = usage
        for name in usage.queues:
            unlisted = usage.jobs.keys.get(name, 0) + usage.plain_events.keys.get(name, 0)
            done_count = usage.results.keys.get(name, 0)
            is_listed = not unlisted and name not in usage.cancelled.keys
            self.queues[name] = Queue(
                is_listed=is_listed, unlisted=unlisted, done_count=done_count, has_unread_done=done_count > 0
            )

    def load_stored(self, key: JobKey, job: QueuedJob) -> None:
        """Add a job that was read from its key in the registry. It replaces a cancelled one with its id."""
        if isinstance(self.jobs.get(key), Cancelled):
            self._unindex(key)
        self._index(key, job)
        if isinstance(job, Done):
            self.queues[key[0]].done_count += 1
        self.change_count += 1

    def load_cancelled(self, key: JobKey, job: Cancelled) -> None:
        """Add a cancelled job that was read from the registry, or delete it if a put has replaced it."""
        if key not in self.jobs:
            self._index(key, job)
        elif not isinstance(self.jobs[key], Cancelled):
            self._cancelled_changes[key] = None

    def finish_listing(self, name: str) -> None:
        """Begin to serve a queue. Its workers could not reach it so far, so their leases and timeouts start again."""
        queue = self.queues[name]
        queue.is_listed = True
        queue.unlisted = 0
        for lease in queue.workers.values():
            lease.expiry = self.uptime + LEASE_SECONDS
            lease.deadlines = {job_id: deadline + self.uptime for job_id, deadline in lease.deadlines.items()}
        if name in self.owners.texts:
            self.owners.renew(name, self.owners.texts[name], self.uptime)

    def recall(self, key: JobKey, job: Done) -> None:
        """Add a done job that was read from the registry, unless the table has a newer state or has deleted it."""
        if key not in self.jobs and key not in self.changes:
            self._index(key, job)

    def forget_done(self) -> None:
        """Drop the done jobs that are stored from memory."""
        for key in self._done_in_memory - self.changes.keys():
            self._unindex(key)

    def _index(self, key: JobKey, job: QueuedJob) -> None:
        """Add a job to `jobs`, and to each index in which it belongs."""
        name, job_id = key
        queue = self.queues[name]
        self.jobs[key] = job
        self.last_number = max(self.last_number, job.spec.number)
        queue.by_state[job.state].add(job_id, job.rank)
        if job.spec.key:
            queue.turns.add(job_id, job)
            queue.note_replacement(job.spec)
        if job.is_failing:
            queue.failing[job.state].add(job_id, job.rank)
        if isinstance(job, Runnable) and job.body.shared:
            queue.shared_bytes += job.body.size
            self._body_users[job.body.shared] += 1
        match job:
            case Running():
                self._add_to_lease(queue, job_id, job)
            case Failed(expires=True):
                queue.expiring.add(job_id, (job.since,))
            case Done():
                self._done_in_memory.add(key)

    def _add_to_lease(self, queue: Queue, job_id: str, job: Running) -> None:
        """Start a running job's timeout. A worker that is known only from a stored claim gets a whole lease."""
        if job.holder.worker not in queue.workers:
            queue.workers[job.holder.worker] = Lease(expiry=self.uptime + LEASE_SECONDS)
        lease = queue.workers[job.holder.worker]
        lease.sequence = max(lease.sequence, job.holder.claim)
        lease.deadlines[job_id] = self.uptime + (job.spec.timeout or math.inf) + TIMEOUT_GRACE_SECONDS
        lease.is_shared = len(lease.job_ids) > 1

    def _unindex(self, key: JobKey) -> QueuedJob:
        """Remove a job from `jobs` and from all indexes, and return it."""
        name, job_id = key
        queue = self.queues[name]
        job = self.jobs.pop(key)
        queue.by_state[job.state].remove(job_id)
        if job.spec.key:
            queue.turns.remove(job_id, job)
            if not isinstance(job, Done):  # A done job is still kept when it leaves the memory.
                queue.forget_replacement(job.spec)
        if job.is_failing:
            queue.failing[job.state].remove(job_id)
        if isinstance(job, Runnable) and job.body.shared:
            queue.shared_bytes -= job.body.size
            self._release_body(job.body.shared)
        match job:
            case Running():
                del queue.workers[job.holder.worker].deadlines[job_id]
            case Failed(expires=True):
                queue.expiring.remove(job_id)
            case Done():
                self._done_in_memory.remove(key)
            case Cancelled():
                self._cancelled_changes[key] = None
                self.change_count += 1
        return job

    def _release_body(self, name: str) -> None:
        """Count one job less for a shared body. Without any, the next commit may delete the body."""
        self._body_users[name] -= 1
        if not self._body_users[name]:
            del self._body_users[name]
            self.released_bodies.add(name)

    def get_runnable(self, key: JobKey) -> Runnable:
        """Return a job that is known to be ready, delayed or running."""
        job = self.jobs[key]
        assert isinstance(job, Runnable)
        return job

    def get_running(self, key: JobKey) -> Running:
        """Return a job that is known to be running, such as one of a lease."""
        job = self.jobs[key]
        assert isinstance(job, Running)
        return job

    def summarize(self, key: JobKey) -> JobSummary:
        """Return a job as a list shows it."""
        name, job_id = key
        job = self.jobs[key]
        return replace(job.summarize(key), waits_for=self.queues[name].turns.find_job_ahead(job_id, job))

    def rankings(self, name: str, only_failing: bool) -> dict[State, Ranking]:
        """Return a queue's jobs by state, or only those that keep failing."""
        queue = self.queues.get(name, Queue())
        return queue.failing if only_failing else queue.by_state

    def jobs_beside(self, worker: str) -> list[JobKey]:
        """Return the running jobs of the other workers in a worker's process."""
        process = _process_of(worker)
        return [
            (name, job_id)
            for name, queue in self.queues.items()
            for other, lease in queue.workers.items()
            if other != worker and _process_of(other) == process
            for job_id in lease.job_ids
        ]

    def load_subscription(self, queue: str, pattern: str) -> None:
        """Add a subscription, and its queue, without counting it as a change."""
        self.add_queue(queue)
        self.subscriptions.load(queue, pattern)

    def move(self, key: JobKey, job: QueuedJob) -> None:
        """Add or replace a job, which enters its state now. The next commit stores it."""
        if key in self.jobs:
            self._unindex(key)
        self._index(key, replace(job, since=self.now))
        if isinstance(job, Done):
            self.queues[key[0]].done_count += 1
        self.mark_changed(key)

    def keep_turn(self, key: JobKey) -> None:
        """Before a job is cancelled or removed, let it keep the turn of its key for as long as its handler may run."""
        name, job_id = key
        job = self.jobs[key]
        if isinstance(job, Running) and job.spec.key:
            queue = self.queues[name]
            queue.workers[job.holder.worker].kept_turns.add((job.spec.key, job_id))
            queue.turns.hold(job.spec.key, job_id)

    def mark_unrepeatable(self, key: JobKey) -> None:
        """Set `is_unrepeatable` in a running job's history. Unlike `move`, this does not start its timeout again."""
        job = self.jobs[key]
        if not job.history.is_unrepeatable:
            self.jobs[key] = replace(job, history=replace(job.history, is_unrepeatable=True))
            self.mark_changed(key)

    def note_progress(self, key: JobKey, progress: JobProgress) -> None:
        """Replace the progress of a running or cancelled job. That is no change to store."""
        self.jobs[key] = replace(self.jobs[key], progress=progress)

    def delete(self, key: JobKey) -> None:
        """Remove a job. The next commit deletes its keys."""
        job = self._unindex(key)
        if isinstance(job, Done):
            self.queues[key[0]].done_count -= 1
            self.queues[key[0]].forget_replacement(job.spec)
        if not isinstance(job, Cancelled):  # The other keys of a cancelled job may belong to a new one.
            self.mark_changed(key)

    def mark_changed(self, key: JobKey) -> None:
        """Have the next commit store a job as it is now, or delete it if it is gone."""
        job = self.jobs.get(key)
        if isinstance(job, Cancelled):
            self._cancelled_changes[key] = job
            self.changes[key] = None
        else:
            self.changes[key] = job
        self.changed_queues.add(key[0])
        self.change_count += 1
