"""The rules of queues. Pure: no I/O.

    delayed --> ready <--> running --> done --> (expired)
       ^          ^         |   |
       |          +- failed +   |
       +------------------------+

Each method changes the jobs in memory at once. Its caller must store `take_changes()` before it reveals the result, and
must discard the machine if that fails. So no rule has to undo anything.

There are two clocks. `now` is the wall clock, for delays and retention, which must outlast a restart. *Uptime* is the
sum of this machine's ticks, for leases and timeouts. It starts again with each machine, so neither an outage nor a
wrong clock takes a job from its worker.

`is_held` is true during the cluster's *hold*, the time after a restore in which no job is handed out.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

import covey
from covey.components.interfaces.queue import (
    LEASE_SECONDS,
    MAX_JOBS_PER_CALL,
    STATES,
    TIMEOUT_GRACE_SECONDS,
    Assignment,
    Changed,
    Claim,
    Cutoff,
    Exchanged,
    JobError,
    JobList,
    Outcome,
    QueueStats,
    State,
    Stats,
)
from msgspec.structs import replace

from .ranking import Ranking
from .records import NO_DATA, UNDECODABLE, Data, JobKey, Record, Submission, unpack_data

LIMIT_BYTES = 128 * 2**20
"""New jobs are refused beyond this."""
OUTCOME_ALLOWANCE = 1.25
"""Results and whole errors are kept up to this multiple of the limit, so that full queues still deliver them."""
MAX_QUEUES = 1000
MAX_WORKERS = 4000
MAX_HANDOUT_BYTES = 128 * 1024
"""A response ends with the job that reaches this size, so that it crosses a slow line within one call's time."""
MAX_ERROR_CHARACTERS = 2000
SHORT_ERROR_CHARACTERS = 64
MAX_CHANGES_PER_TICK = 2000

RETRY_SECONDS = (1.0, 600.0)
"""The first and the longest delay after a failure."""
STAGGER_SECONDS = 1.0
KEEP_SECONDS = 3600.0
CROWDED_KEEP_SECONDS = 300.0
CROWDED_FRACTION = 0.75
"""Beyond this part of the limit on bytes or queues, done jobs expire sooner, so that they do not keep new ones out."""

Admission = Literal["created", "exists", "too_many_bytes", "too_many_queues"]


@dataclass
class Worker:
    """A worker's lease. `expiry`, and the `deadlines` of its jobs by id, are uptimes.

    A worker that `has_left` is remembered until its lease ends, so that a late request cannot take jobs in its name.
    """

    expiry: float
    sequence: int = 0
    has_left: bool = False
    deadlines: dict[str, float] = field(default_factory=dict)


@dataclass
class Queue:
    """The index of one queue. It exists only while the queue has jobs or workers."""

    by_state: dict[State, Ranking] = field(default_factory=lambda: {state: Ranking() for state in STATES})
    workers: dict[str, Worker] = field(default_factory=dict)
    bytes: int = 0

    @property
    def is_finished(self) -> bool:
        """Whether the queue has no workers, and all its jobs are done."""
        return not self.workers and not any(jobs for state, jobs in self.by_state.items() if state != "done")


class QueueMachine:
    """All queues of a cluster. Set `now` before each call."""

    def __init__(self, *, is_held: bool = False, last_number: int = 0, limit_bytes: int = LIMIT_BYTES) -> None:
        self.now = 0.0
        self.is_held = is_held
        self._limit_bytes = limit_bytes
        self._uptime = 0.0
        self._bytes = 0
        self._last_number = last_number
        self._jobs: dict[JobKey, Record] = {}
        self._queues: defaultdict[str, Queue] = defaultdict(Queue)
        self._changes: dict[JobKey, Record | None] = {}

    # --- producers ---

    def put(self, job: Submission) -> Admission:
        """Add a job, unless it exists or exceeds a limit."""
        if job.key in self._jobs:
            return "exists"
        if not self._admits_queue(job.key[0]):
            return "too_many_queues"
        record = Record("ready", self._last_number + 1, job.data, job.attempts, self.now, self.now, job.timeout)
        if self._bytes + record.count_bytes(job.key) > self._limit_bytes:
            return "too_many_bytes"
        self._schedule(job.key, record, job.delay)
        return "created"

    def _admits_queue(self, queue: str) -> bool:
        """Return whether the queue exists, or can be created within the limit on queues."""
        return queue in self._queues or len(self._queues) < MAX_QUEUES

    # --- workers ---

    def exchange(
        self,
        queue: str,
        worker: str,
        sequence: int,
        running: Sequence[Claim] = (),
        outcomes: Sequence[Outcome] = (),
        take: int = 0,
        leaving: bool = False,
    ) -> Exchanged:
        """Renew a worker's lease, record its `outcomes`, and assign it at most `take` new jobs.

        A job of this worker that is in neither `running` nor `outcomes` becomes ready again. The result also lists the
        reported jobs that have been taken from the worker. A worker that is `leaving` (about to stop) gets no new jobs.
        `interfaces/queue.py` describes the protocol.
        """
        lease = self._renew_lease(queue, worker, sequence)
        lease.has_left = leaving

        def is_valid(claim: Claim) -> bool:
            """Whether the job's record still shows the assignment that this worker reports.

            `claim.claim` identifies the assignment: it is the `sequence` of the exchange that handed the job out.
            """
            record = self._jobs.get((queue, claim.id))
            return record is not None and (record.worker, record.claim) == (worker, claim.claim)

        lost = [Claim(claim.id, claim.claim) for claim in (*running, *outcomes) if not is_valid(claim)]
        assigned_ids = lease.deadlines.keys()  # A live view: recording an outcome removes its job.
        for outcome in filter(is_valid, outcomes):
            if outcome.id in assigned_ids:  # Otherwise the outcome is a repetition.
                self._record_outcome((queue, outcome.id), outcome)
        omitted_ids = assigned_ids - {claim.id for claim in running if is_valid(claim)}
        for job_id in sorted(omitted_ids):
            self._release((queue, job_id))
        if leaving or self.is_held:
            return Exchanged([], lost)
        return Exchanged(self._hand_out(queue, worker, sequence, take), lost)

    def _renew_lease(self, queue: str, worker: str, sequence: int) -> Worker:
        """Create or extend a worker's lease. Raises QueueFull at a limit, or Refused for an outdated `sequence`."""
        if not self._admits_queue(queue):
            raise covey.QueueFull(f"the cluster has its limit of {MAX_QUEUES} queues", "see `covey queue ls`")
        workers = self._queues[queue].workers
        if worker not in workers and sum(len(each.workers) for each in self._queues.values()) >= MAX_WORKERS:
            raise covey.QueueFull(f"the cluster has its limit of {MAX_WORKERS} workers", "raise `concurrency` instead")
        lease = workers.setdefault(worker, Worker(expiry=self._uptime))
        # A delayed request does not list the jobs assigned since it was sent, so `exchange` would release those jobs.
        if sequence <= lease.sequence:
            raise covey.Refused(f"this worker has already made exchange {lease.sequence}", "use a higher `sequence`")
        lease.sequence = sequence
        lease.expiry = self._uptime + LEASE_SECONDS
        return lease

    def _hand_out(self, queue: str, worker: str, claim: int, count: int) -> list[Assignment]:
        """Assign up to `count` ready jobs to a worker. `claim` is the sequence number of the worker's exchange."""
        jobs = []
        size = 0
        for job_id in self._queues[queue].by_state["ready"].first(count):
            record = self._jobs[queue, job_id]
            attempt = record.attempt + 1
            self._move((queue, job_id), replace(record, attempt=attempt, worker=worker, claim=claim), "running")
            data = unpack_data(record.data)
            jobs.append(Assignment(job_id, claim, data.body, data.headers, attempt, record.attempts, record.timeout))
            size += len(record.data)
            if size >= MAX_HANDOUT_BYTES:
                break
        return jobs

    def _record_outcome(self, key: JobKey, outcome: Outcome) -> None:
        if outcome.error is None:
            self._complete(key, outcome.result)
        else:
            self._fail(key, self._jobs[key], outcome.error, outcome.retry_after, is_final=outcome.final)

    def _complete(self, key: JobKey, result: object) -> None:
        """Make a job done, even if its result cannot be kept: it has run, and must not run again."""
        record = replace(self._jobs[key], data=NO_DATA, error=None)
        try:
            done = replace(record, data=Data(result=result).pack())
        except covey.TooLarge as error:
            done = replace(record, error=JobError(covey.ResultDropped.code, error.message))
        if not self._has_room(key, done):
            done = replace(record, error=JobError(covey.ResultDropped.code, "the queues had no room for the result"))
        self._move(key, done, "done")

    def _fail(self, key: JobKey, record: Record, error: JobError, delay: float | None, is_final: bool = False) -> None:
        code = error.code[:SHORT_ERROR_CHARACTERS]
        record = replace(record, error=replace(error, code=code, message=error.message[:MAX_ERROR_CHARACTERS]))
        if len(" ".join(error.classes or ())) > MAX_ERROR_CHARACTERS:
            record = replace(record, error=JobError(code, error.message[:MAX_ERROR_CHARACTERS]))
        if not self._has_room(key, record):
            record = replace(record, error=JobError(code, error.message[:SHORT_ERROR_CHARACTERS]))
        if is_final or record.attempt >= record.attempts:
            self._move(key, record, "failed")
            return
        if delay is None:
            delay = covey.backoff(*RETRY_SECONDS, record.attempt - 1)
        self._schedule(key, record, delay)

    def _has_room(self, key: JobKey, record: Record) -> bool:
        growth = record.count_bytes(key) - self._jobs[key].count_bytes(key)
        return growth <= 0 or self._bytes + growth <= self._limit_bytes * OUTCOME_ALLOWANCE

    def _release(self, key: JobKey) -> None:
        """Take a job from its worker, and give the attempt back."""
        record = self._jobs[key]
        self._move(key, replace(record, attempt=record.attempt - 1, worker="", claim=0), "ready")

    def _revoke(self, key: JobKey, error: JobError, delay: float | None) -> None:
        """Take a job from its worker as a failed attempt."""
        if self.is_held:  # The claim comes from a backup, so the job is not to blame.
            self._release(key)
        else:
            self._fail(key, replace(self._jobs[key], worker="", claim=0), error, delay)

    # --- time ---

    def tick(self, seconds: float) -> None:
        """Add to the uptime, and end the leases, attempts, delays and results whose time has come."""
        self._uptime += seconds
        lacks_bytes = self._bytes > self._limit_bytes * CROWDED_FRACTION
        lacks_names = len(self._queues) > MAX_QUEUES * CROWDED_FRACTION
        count = MAX_CHANGES_PER_TICK // max(len(self._queues), 1)
        for name, queue in list(self._queues.items()):
            for worker in list(queue.workers):
                self._enforce_deadlines(name, worker)
            for job_id in queue.by_state["delayed"].first(count, self.now):
                self._move((name, job_id), self._jobs[name, job_id], "ready")
            must_make_room = lacks_bytes or (lacks_names and queue.is_finished)
            keep_seconds = CROWDED_KEEP_SECONDS if must_make_room else KEEP_SECONDS
            for job_id in queue.by_state["done"].first(count, self.now - keep_seconds):
                self._delete((name, job_id))
            if not queue.bytes and not queue.workers:
                del self._queues[name]

    def _enforce_deadlines(self, queue: str, worker: str) -> None:
        """Revoke a worker's jobs that have timed out. If its lease has expired, revoke all and remove the worker.

        A revoked job that has attempts left is retried after `delay` seconds. None stands for the usual backoff.
        """
        lease = self._queues[queue].workers[worker]
        for job_id, deadline in list(lease.deadlines.items()):
            if deadline <= self._uptime:
                self._revoke((queue, job_id), JobError(covey.Timeout.code, "the job exceeded its timeout"), delay=None)
        if lease.expiry <= self._uptime:
            error = JobError(covey.WorkerLost.code, f"the worker {worker} stopped responding")
            for position, job_id in enumerate(list(lease.deadlines)):
                # One job may be crashing its workers, and would make all jobs that are retried with it fail too.
                # So jobs that lose their worker twice in a row get different delays, which separates them.
                previous = self._jobs[queue, job_id].error
                was_lost_before = previous is not None and previous.code == error.code
                self._revoke((queue, job_id), error, delay=position * STAGGER_SECONDS if was_lost_before else 0.0)
            del self._queues[queue].workers[worker]

    # --- operators ---

    def retry(self, queue: str, job_id: str | None, cutoff: Cutoff | None = None) -> Changed:
        """Make one failed job, or else the oldest ones, ready again, and reset their attempt counts."""
        if job_id is not None:
            record = self.find(queue, job_id)
            if record is UNDECODABLE:
                raise covey.Refused(f"the job {job_id!r} cannot be decoded", "remove it")
            if record.state != "failed":
                raise covey.Refused(f"the job {job_id!r} is {record.state}", "only a failed job can be retried")
        keys, total = self._select(queue, job_id, "failed", MAX_JOBS_PER_CALL, cutoff)
        decoded = [key for key in keys if self._jobs[key] is not UNDECODABLE]
        for key in decoded:
            self._move(key, replace(self._jobs[key], attempt=0, error=None), "ready")
        only_undecodable_remain = len(decoded) < len(keys)  # They rank last.
        return Changed(len(decoded), 0 if only_undecodable_remain else total - len(keys))

    def remove(self, queue: str, job_id: str | None, state: State | None, cutoff: Cutoff | None = None) -> Changed:
        """Remove one job, or else the oldest in a state or in any."""
        keys, total = self._select(queue, job_id, state, MAX_JOBS_PER_CALL, cutoff)
        for key in keys:
            self._delete(key)
        return Changed(len(keys), total - len(keys))

    def _select(
        self, queue: str, job_id: str | None, state: State | None, limit: int, cutoff: Cutoff | None = None
    ) -> tuple[list[JobKey], int]:
        """Return the first jobs that match, and how many do regardless of `cutoff`. None matches any id or state."""
        states = (state,) if state else STATES
        if job_id is not None:
            return ([(queue, job_id)], 1) if self.find(queue, job_id).state in states else ([], 0)

        def precedes_cutoff(candidate_id: str) -> bool:
            """Whether a job existed at `cutoff`, the moment of an earlier listing.

            If `state` is given, the job must also have been in that state since then. A job whose stored record cannot
            be decoded has no known age, and always passes.
            """
            record = self._jobs[queue, candidate_id]
            if cutoff is None or record is UNDECODABLE:
                return True
            if state and record.since > cutoff.time:  # The job entered its state after the cutoff.
                return False
            return record.number <= cutoff.number  # Jobs are numbered in the order of their creation.

        by_state = self._queues.get(queue, Queue()).by_state
        keys: list[JobKey] = []
        for each in states:
            keys += [(queue, found) for found in by_state[each].first(limit - len(keys), accepts=precedes_cutoff)]
        return keys, sum(len(by_state[each]) for each in states)

    # --- queries ---

    def find(self, queue: str, job_id: str) -> Record:
        """Return a job; raises JobNotFound."""
        if (queue, job_id) not in self._jobs:
            raise covey.JobNotFound(f"the queue {queue!r} has no job {job_id!r}", "it may have expired or been removed")
        return self._jobs[queue, job_id]

    def is_pending(self, key: JobKey) -> bool:
        """Whether a job exists and has yet to finish."""
        return key in self._jobs and self._jobs[key].state not in ("done", "failed")

    def can_hand_out(self, queue: str) -> bool:
        """Whether a worker would get a job now."""
        if self.is_held or queue not in self._queues:
            return False
        return bool(self._queues[queue].by_state["ready"])

    def list_jobs(self, queue: str, state: State | None, limit: int) -> JobList:
        """Return up to `limit` jobs of a queue, ordered by state and then oldest first. None matches any `state`.

        The result's `Cutoff` marks the moment of this listing. A client can pass it to `retry` or `remove`, so that
        jobs which arrive after the listing are not affected.
        """
        keys, total = self._select(queue, job_id=None, state=state, limit=limit)
        return JobList([self._jobs[key].summarize(key) for key in keys], total, Cutoff(self._last_number, self.now))

    def stats(self) -> Stats:
        """Count the jobs and workers of each queue that has any."""
        rows = []
        for name, queue in sorted(self._queues.items()):
            workers = sum(not worker.has_left for worker in queue.workers.values())
            counts: dict[str, int] = {state: len(ranking) for state, ranking in queue.by_state.items()}
            oldest = queue.by_state["ready"].first(1)
            age = max(self.now - self._jobs[name, oldest[0]].since, 0.0) if oldest else 0.0
            has_jobs = bool(queue.bytes)
            if has_jobs or workers:
                rows.append(QueueStats(name, **counts, oldest_seconds=age, workers=workers, bytes=queue.bytes))
        return Stats(rows, self._bytes, self._limit_bytes, self.is_held)

    # --- records and their indexes ---

    def take_changes(self) -> dict[JobKey, Record | None]:
        """Return the jobs that have changed since the last call, for the caller to store. None marks a deleted job."""
        changes = self._changes
        self._changes = {}
        return changes

    def load(self, key: JobKey, record: Record) -> None:
        """Add a record without counting it as a change. A running job's worker gets a whole lease if it has none."""
        name, job_id = key
        queue = self._queues[name]
        self._jobs[key] = record
        queue.by_state[record.state].add(job_id, record.rank)
        self._add_bytes(queue, record.count_bytes(key))
        if record is not UNDECODABLE:
            self._last_number = max(self._last_number, record.number)
        if record.state == "running":
            lease = queue.workers.setdefault(record.worker, Worker(self._uptime + LEASE_SECONDS))
            lease.sequence = max(lease.sequence, record.claim)
            lease.deadlines[job_id] = self._uptime + (record.timeout or math.inf) + TIMEOUT_GRACE_SECONDS

    def _schedule(self, key: JobKey, record: Record, delay: float) -> None:
        if delay:
            self._move(key, replace(record, due=self.now + delay), "delayed")
        else:
            self._move(key, record, "ready")

    def _move(self, key: JobKey, record: Record, state: State) -> None:
        if key in self._jobs:
            self._delete(key)
        record = replace(record, state=state, since=self.now)
        self.load(key, record)
        self._changes[key] = record

    def _delete(self, key: JobKey) -> None:
        """Remove a job from memory and from all indexes, and note the deletion for `take_changes`."""
        name, job_id = key
        queue = self._queues[name]
        record = self._jobs.pop(key)
        queue.by_state[record.state].remove(job_id)
        self._add_bytes(queue, -record.count_bytes(key))
        if record.state == "running":
            del queue.workers[record.worker].deadlines[job_id]
        self._changes[key] = None

    def _add_bytes(self, queue: Queue, size: int) -> None:
        queue.bytes += size
        self._bytes += size
