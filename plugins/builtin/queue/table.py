"""All jobs in memory, with their indexes and the changes that have yet to be stored. Pure: no I/O.

There are two clocks. `now` is the trusted time, for delays and retention, which must outlast a restart. `uptime` is the
sum of the machine's ticks, for leases and timeouts. It starts again with each machine, so neither an outage nor a
wrong clock takes a job from its worker.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field

from covey.components.interfaces.queue import LEASE_SECONDS, STATES, TIMEOUT_GRACE_SECONDS, JobDefaults, State
from msgspec.structs import replace

from .notes import KnownPatterns, Owners
from .ranking import Ranking
from .records import UNDECODABLE, JobKey, Record
from .subscriptions import Subscriptions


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
    has_free_slot: bool = False
    defaults: JobDefaults | None = None  # This and `has_free_slot` are as of its last exchange.


@dataclass
class Queue:
    """The index of one queue. It exists only while the queue has jobs, workers or subscriptions."""

    by_state: dict[State, Ranking] = field(default_factory=lambda: {state: Ranking() for state in STATES})
    failing: defaultdict[State, Ranking] = field(default_factory=lambda: defaultdict(Ranking))
    """The part of `by_state` whose jobs keep failing."""
    workers: dict[str, Worker] = field(default_factory=dict)
    bytes: int = 0
    last_start: float = 0.0
    """The uptime at which a job was last handed out."""
    completed_total: int = 0
    failed_total: int = 0

    @property
    def is_finished(self) -> bool:
        """Whether the queue has no workers, and all its jobs are done."""
        return not self.workers and not any(jobs for state, jobs in self.by_state.items() if state != "done")

    def find_least_busy_worker(self) -> str:
        """Return the id of the worker that has the fewest jobs. There must be one that has not left."""
        return min((len(worker.deadlines), name) for name, worker in self.workers.items() if not worker.has_left)[1]


def _process_of(worker: str) -> str:
    """Return `NODE:PID` for the id `NODE:PID:RANDOM`. A worker with another kind of id has a process to itself."""
    return worker.rpartition(":")[0] if worker.count(":") == 2 else worker


class JobTable:
    """Keeps the indexes and sizes in step with the records. It has no rules about which changes are allowed."""

    def __init__(self, last_number: int) -> None:
        self.now = 0.0
        self.uptime = 0.0
        self.last_number = last_number
        self.jobs: dict[JobKey, Record] = {}
        self.queues: defaultdict[str, Queue] = defaultdict(Queue)
        self.subscriptions = Subscriptions()
        self.known_patterns = KnownPatterns()
        self.owners = Owners()
        self.notes = (self.known_patterns, self.owners)
        self.bytes = 0
        self.changed_bytes = 0
        """The size of all records that were ever added or removed, as a measure of the work that they have caused."""
        self._changes: dict[JobKey, Record | None] = {}

    def take_changes(self) -> dict[JobKey, Record | None]:
        """Return the jobs that have changed since the last call, for the caller to store. None marks a deleted job."""
        changes = self._changes
        self._changes = {}
        return changes

    def load(self, key: JobKey, record: Record) -> None:
        """Add a record without counting it as a change. A running job's worker gets a whole lease if it has none."""
        name, job_id = key
        queue = self.queues[name]
        self.jobs[key] = record
        queue.by_state[record.state].add(job_id, record.rank)
        if record.is_failing:
            queue.failing[record.state].add(job_id, record.rank)
        self._add_bytes(queue, record.count_bytes(key))
        if record is not UNDECODABLE:
            self.last_number = max(self.last_number, record.number)
        if record.state == "running":
            lease = queue.workers.setdefault(record.worker, Worker(self.uptime + LEASE_SECONDS))
            lease.sequence = max(lease.sequence, record.claim)
            lease.deadlines[job_id] = self.uptime + (record.timeout or math.inf) + TIMEOUT_GRACE_SECONDS
            lease.is_shared = len(lease.deadlines) > 1

    def load_stored(self, key: JobKey, record: Record) -> None:
        """Load an earlier dispatcher's record. An offer's job is not to blame if its worker never makes an exchange."""
        self.load(key, record)
        if record.topic:  # A dispatcher of 0.9.0 leaves no other trace of a subscription that has ended.
            self.known_patterns.add(record.topic)
        if record.state == "running" and record.since == record.created:  # Only an offer has run since its put.
            self.queues[key[0]].workers[record.worker].is_shared = True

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
        self.queues.setdefault(queue, Queue())
        self.subscriptions.load(queue, pattern)
        self.known_patterns.add(pattern)  # A dispatcher of 0.9.0 has not noted it.

    def schedule(self, key: JobKey, record: Record, delay: float) -> None:
        """Make a job ready, now or after `delay` seconds."""
        if delay:
            self.move(key, replace(record, due=self.now + delay), "delayed")
        else:
            self.move(key, record, "ready")

    def move(self, key: JobKey, record: Record, state: State) -> None:
        """Add or replace a job, which enters `state` now."""
        if key in self.jobs:
            self.delete(key)
        record = replace(record, state=state, since=self.now)
        self.load(key, record)
        self._changes[key] = record

    def delete(self, key: JobKey) -> None:
        """Remove a job from memory and from all indexes, and note the deletion for `take_changes`."""
        name, job_id = key
        queue = self.queues[name]
        record = self.jobs.pop(key)
        queue.by_state[record.state].remove(job_id)
        if record.is_failing:
            queue.failing[record.state].remove(job_id)
        self._add_bytes(queue, -record.count_bytes(key))
        if record.state == "running":
            del queue.workers[record.worker].deadlines[job_id]
        self._changes[key] = None

    def _add_bytes(self, queue: Queue, size: int) -> None:
        queue.bytes += size
        self.bytes += size
        self.changed_bytes += abs(size)
