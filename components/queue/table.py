"""The jobs in memory, with their indexes and the changes that have yet to be stored. Pure: no I/O.

There are two clocks. `now` is the trusted time, for delays and retention, which must outlast a restart. `uptime` is the
sum of the machine's ticks, for leases and timeouts. It starts again with each machine, so neither an outage nor a
wrong clock takes a job from its worker.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from covey.components.interfaces.queue import LEASE_SECONDS, STATES, TIMEOUT_GRACE_SECONDS, JobDefaults, JobKey, State
from msgspec.structs import replace

from .job_keys import JobUsage
from .notes import KnownPatterns, Notes, Owners
from .ranking import Ranking
from .records import OVERHEAD_BYTES, Record
from .subscriptions import Subscriptions
from .transactions import Changes

DEFAULT_QUOTA_BYTES = 2**30
"""Stands in for the registry's quota while no job is stored."""


@dataclass
class Worker:
    """A worker's lease. `expiry`, and the `deadlines` of its jobs by id, are uptimes.

    A worker that `has_left` is remembered until its lease ends, so that a late request cannot take jobs in its name.
    """

    expiry: float
    sequence: int = 0
    has_left: bool = False
    deadlines: dict[str, float] = field(default_factory=dict)
    is_shared: bool = False
    """Whether its process had several jobs after its last exchange, so that any of them may be why it is silent."""
    defaults: JobDefaults | None = None  # This and the following are as of its last exchange.
    prefetched: frozenset[str] = frozenset()


@dataclass
class Queue:
    """The index of one queue. It exists only while the queue has jobs, workers or subscriptions, or is paused."""

    by_state: dict[State, Ranking] = field(default_factory=lambda: {state: Ranking() for state in STATES})
    failing: defaultdict[State, Ranking] = field(default_factory=lambda: defaultdict(Ranking))
    """The part of `by_state` whose jobs keep failing."""
    expiring: Ranking = field(default_factory=Ranking)
    """The failed jobs that expire, by the time of their failure."""
    workers: dict[str, Worker] = field(default_factory=dict)
    is_listed: bool = True
    unlisted: int = 0
    """How many of its stored jobs a new dispatcher has yet to read."""
    done_count: int = 0
    """Its done jobs, of which `by_state` has only those that are in memory."""
    oldest_done: float = -math.inf
    """A time before which none of them was done."""
    sweep_at: float = 0.0
    """The uptime from which they may be read again."""
    shared_bytes: int = 0
    last_start: float = 0.0
    """The uptime at which a job was last handed out."""
    completed_total: int = 0
    failed_total: int = 0

    @property
    def is_finished(self) -> bool:
        """Whether the queue has no workers, and all its jobs are done."""
        return not self.workers and not any(self.count(state) for state in STATES if state != "done")

    @property
    def has_jobs(self) -> bool:
        """Whether any job is stored, or is about to be."""
        return not self.is_listed or any(map(self.count, STATES))

    def count(self, state: State) -> int:
        """Return the number of jobs in a state. Those that are not listed yet count as ready."""
        if state == "done":
            return self.done_count
        return len(self.by_state[state]) + (self.unlisted if state == "ready" else 0)

    def find_least_busy_worker(self) -> str:
        """Return the id of the worker that has the fewest jobs. There must be one that has not left."""
        return min((len(worker.deadlines), name) for name, worker in self.workers.items() if not worker.has_left)[1]


def _process_of(worker: str) -> str:
    """Return `NODE:PID` for the id `NODE:PID:RANDOM`. A worker with another kind of id has a process to itself."""
    return worker.rpartition(":")[0] if worker.count(":") == 2 else worker


class JobTable:
    """Keeps the indexes and sizes in step with the records. It has no rules about which changes are allowed."""

    def __init__(self, last_number: int = 0) -> None:
        self.now = 0.0
        self.uptime = 0.0
        self.last_number = last_number
        self.jobs: dict[JobKey, Record] = {}
        self.queues: defaultdict[str, Queue] = defaultdict(Queue)
        self.subscriptions = Subscriptions()
        self.known_patterns = KnownPatterns("patterns")
        self.owners = Owners()
        self.paused = Notes("paused")
        self.offers = Notes("offers")  # Only 0.10.0 adds these.
        self.notes = (self.known_patterns, self.owners, self.paused, self.offers)
        self.usage = JobUsage()
        """The registry's count as last read, and what the dispatcher has added since."""
        self.usage.set_limits(DEFAULT_QUOTA_BYTES)
        self.changed_bytes = 0
        """The size of all records that were ever changed, as a measure of the work that they have caused."""
        self.changes: dict[JobKey, Record | None] = {}
        self.released_bodies: set[str] = set()
        """The shared bodies that may have lost their last job."""
        self._body_users: Counter[str] = Counter()
        self._done_in_memory: set[JobKey] = set()

    @property
    def is_listed(self) -> bool:
        """Whether the table has all unfinished jobs."""
        return all(queue.is_listed for queue in self.queues.values())

    def take_changes(self) -> Changes:
        """Return what has changed since the last call, for the caller to store."""
        unused: list[str] = []
        if self.released_bodies and self.is_listed:
            unused = sorted(name for name in self.released_bodies if name not in self._body_users)
            self.released_bodies.clear()
        notes = {(each.kind, name): text for each in self.notes for name, text in each.take_changes().items()}
        changes = Changes(self.changes, notes, self.subscriptions.take_changes(), unused)
        self.changes = {}
        return changes

    def add_queue(self, name: str) -> Queue:
        """Return a queue, which exists from now on."""
        return self.queues[name]

    def load_usage(self, usage: JobUsage) -> None:
        """Begin with the queues that the registry has counted."""
        self.usage = usage
        for name in usage.queues:
            unlisted = usage.jobs.keys.get(name, 0) + usage.plain_events.keys.get(name, 0)
            done_count = usage.results.keys.get(name, 0)
            self.queues[name] = Queue(is_listed=not unlisted, unlisted=unlisted, done_count=done_count)

    def load_stored(self, key: JobKey, record: Record) -> None:
        """Add a job from its key. An offer's job is not to blame if its worker never makes an exchange."""
        if record.is_new and record.state == "delayed":  # Its time must be stored.
            self.move(key, record, "delayed")
            return
        self._load(key, record)
        self.queues[key[0]].done_count += record.state == "done"
        self.changed_bytes += OVERHEAD_BYTES
        if record.topic:  # The formats 1 and 2 store no other trace of a subscription that has ended.
            self.known_patterns.add(record.topic)
        if record.state == "running" and record.since == record.created:  # Format 2 stores an offer so.
            self.queues[key[0]].workers[record.worker].is_shared = True

    def finish_listing(self, name: str) -> None:
        """Begin to serve a queue. Its workers could not renew anything so far."""
        queue = self.queues[name]
        queue.is_listed = True
        queue.unlisted = 0
        for lease in queue.workers.values():
            lease.expiry = self.uptime + LEASE_SECONDS
            lease.deadlines = {job_id: deadline + self.uptime for job_id, deadline in lease.deadlines.items()}
        if name in self.owners.texts:
            self.owners.renew(name, self.owners.texts[name], self.uptime)

    def recall(self, key: JobKey, record: Record) -> None:
        """Add a done job that was read from the registry, unless the table knows better."""
        if key not in self.jobs and key not in self.changes:
            self._load(key, record)

    def forget_done(self) -> None:
        """Drop the done jobs that are stored."""
        for key in self._done_in_memory - self.changes.keys():
            self._unload(key)

    def _load(self, key: JobKey, record: Record) -> None:
        """Add a record to the indexes. A running job's worker gets a whole lease if it has none."""
        name, job_id = key
        queue = self.queues[name]
        self.jobs[key] = record
        queue.by_state[record.state].add(job_id, record.rank)
        if record.is_failing:
            queue.failing[record.state].add(job_id, record.rank)
        if record.expires:
            queue.expiring.add(job_id, (record.since,))
        if not record.is_undecodable:
            self.last_number = max(self.last_number, record.number)
        if record.shared:
            self._body_users[record.shared] += 1
            queue.shared_bytes += record.size
        if record.state == "done":
            self._done_in_memory.add(key)
        if record.state == "running":
            lease = queue.workers.setdefault(record.worker, Worker(self.uptime + LEASE_SECONDS))
            lease.sequence = max(lease.sequence, record.claim)
            lease.deadlines[job_id] = self.uptime + (record.timeout or math.inf) + TIMEOUT_GRACE_SECONDS
            lease.is_shared = len(lease.deadlines) > 1

    def _unload(self, key: JobKey) -> Record:
        name, job_id = key
        queue = self.queues[name]
        record = self.jobs.pop(key)
        queue.by_state[record.state].remove(job_id)
        if record.is_failing:
            queue.failing[record.state].remove(job_id)
        if record.expires:
            queue.expiring.remove(job_id)
        if record.shared:
            queue.shared_bytes -= record.size
            self._body_users[record.shared] -= 1
            if not self._body_users[record.shared]:
                del self._body_users[record.shared]
                self.released_bodies.add(record.shared)
        if record.state == "done":
            self._done_in_memory.remove(key)
        if record.state == "running":
            del queue.workers[record.worker].deadlines[job_id]
        return record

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
            for job_id in lease.deadlines
        ]

    def load_subscription(self, queue: str, pattern: str) -> None:
        """Add a subscription, and its queue, without counting it as a change."""
        self.add_queue(queue)
        self.subscriptions.load(queue, pattern)
        self.known_patterns.add(pattern)  # The formats 1 and 2 do not store it.

    def schedule(self, key: JobKey, record: Record, delay: float) -> None:
        """Make a job ready, now or after `delay` seconds."""
        if delay:
            self.move(key, replace(record, due=self.now + delay), "delayed")
        else:
            self.move(key, record, "ready")

    def move(self, key: JobKey, record: Record, state: State) -> None:
        """Add or replace a job, which enters `state` now."""
        expires = record.expires and state == "failed"
        if key in self.jobs:
            self._unload(key)
        self._load(key, replace(record, state=state, since=self.now, is_new=False, expires=expires))
        self.queues[key[0]].done_count += state == "done"
        self.mark_changed(key)

    def mark_unrepeatable(self, key: JobKey) -> None:
        """Change a running job, and leave its times as they are."""
        if not self.jobs[key].is_unrepeatable:
            self.jobs[key] = replace(self.jobs[key], is_unrepeatable=True)
            self.mark_changed(key)

    def delete(self, key: JobKey) -> None:
        """Remove a job."""
        self.queues[key[0]].done_count -= self._unload(key).state == "done"
        self.mark_changed(key)

    def mark_changed(self, key: JobKey) -> None:
        """Have the next commit store a job as it is now."""
        record = self.changes[key] = self.jobs.get(key)
        self.changed_bytes += record.count_bytes(key) if record else OVERHEAD_BYTES
