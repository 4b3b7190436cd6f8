"""The rules of queues. Pure: no I/O.

    delayed --> ready <--> running --> done --> (expired)
       ^          ^         |   |
       |          +- failed +   |
       +------------------------+

Each method changes the jobs in memory at once. Its caller must store `table.take_changes()` before it reveals the
result, and must discard the machine if that fails. So no rule has to undo anything.

A worker that falls silent may be dead, or only late. Its jobs return to the queue, and each remembers the *lost claim*.
That lets a late worker carry on, and it identifies a job that keeps stopping workers, which then *runs alone*.

`is_held` is true during the cluster's *hold*, the time after a restore in which no job is handed out.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from random import Random
from typing import Literal

import covey
from covey.components.interfaces.queue import (
    DEFAULT_ATTEMPTS,
    LEASE_SECONDS,
    MAX_JOBS_PER_CALL,
    MAX_TRACEBACK_CHARACTERS,
    STATES,
    Assignment,
    Changed,
    Claim,
    Cutoff,
    Exchanged,
    JobDefaults,
    JobError,
    JobList,
    Outcome,
    Published,
    QueueStats,
    State,
    Stats,
)
from msgspec import UNSET, Struct
from msgspec.structs import replace

from .records import (
    NO_DATA,
    OPTIONS,
    UNDECODABLE,
    Data,
    JobKey,
    LostClaim,
    Publication,
    Record,
    Submission,
    find_marked_body,
    unpack_data,
)
from .table import JobTable, Queue, Worker

LIMIT_BYTES = 128 * 2**20
"""Beyond this, only the queues that are within their share accept new jobs."""
OUTCOME_ALLOWANCE = 1.25
"""Results and whole errors are kept up to this multiple of the limit, so that full queues still deliver them."""
RESERVE_ALLOWANCE = 1.5
SHARE_OF_RESERVE = 1 / 8
"""The *reserve* is the free space below `RESERVE_ALLOWANCE` times the limit. A queue's *share* is this part of it.

Shares shrink as the reserve is used, so that some of it is left for the next queue.
"""
MAX_QUEUES = 1000
MAX_WORKERS = 4000
MAX_SUBSCRIPTIONS = 1000
MAX_HANDOUT_BYTES = 128 * 1024
"""A response ends with the job that reaches this size, so that it crosses a slow line within one call's time."""
MAX_ERROR_CHARACTERS = 2000
SHORT_ERROR_CHARACTERS = 64
MAX_LOST_CLAIMS = 4
MAX_CHANGES_PER_TICK = 2000

RETRY_SECONDS = (1.0, 600.0)
"""The first and the longest delay after a failure."""
RETRY_JITTER = (1.0, 1.25)
"""The range of a random factor for that delay, so that jobs which have failed together do not return together."""
KEEP_SECONDS = 3600.0
CROWDED_KEEP_SECONDS = 300.0
CROWDED_FRACTION = 0.75
"""Beyond this part of the limit on bytes or queues, done jobs expire sooner, so that they do not keep new ones out."""

Admission = Literal["created", "exists", "too_many_bytes", "too_many_queues"]


class Delivery(Struct, frozen=True):
    """What has become of an event. If there are `full_queues`, no queue has admitted it."""

    published: Published
    full_queues: list[str] = []


class QueueMachine:
    """All queues of a cluster. Set `table.now` before each call."""

    def __init__(self, *, is_held: bool = False, last_number: int = 0, limit_bytes: int = LIMIT_BYTES) -> None:
        self.table = JobTable(last_number)
        self.is_held = is_held
        self._limit_bytes = limit_bytes
        self._random = Random(last_number)

    # --- producers ---

    def put(self, job: Submission) -> Admission:
        """Add a job, unless it exists or exceeds a limit."""
        if job.key in self.table.jobs:
            return "exists"
        if not self._admits_queue(job.key[0]):
            return "too_many_queues"
        number = self.table.last_number + 1
        now = self.table.now
        record = Record("ready", number, job.data, job.attempts, now, now, job.timeout, omitted=job.omitted)
        if not self._can_grow(job.key[0], record.count_bytes(job.key), self._limit_bytes):
            return "too_many_bytes"
        self.table.schedule(job.key, record, job.delay)
        return "created"

    def _admits_queue(self, queue: str) -> bool:
        """Return whether the queue exists, or can be created within the limit on queues."""
        return queue in self.table.queues or len(self.table.queues) < MAX_QUEUES

    def _can_grow(self, queue: str, growth: int, limit_bytes: float, *, other_growth: int = 0) -> bool:
        """Return whether all queues stay within `limit_bytes` if one grows, or else that one stays within its share.

        `other_growth` is by how much other queues grow at the same time.
        """
        total = self.table.bytes + growth + other_growth
        if total <= limit_bytes:
            return True
        own = self.table.queues[queue].bytes if queue in self.table.queues else 0
        reserve = self._limit_bytes * RESERVE_ALLOWANCE - total
        return own + growth <= reserve * SHARE_OF_RESERVE

    # --- durable events ---

    def subscribe(self, queue: str, pattern: str) -> bool:
        """Add a subscription, and return whether it is new. Raises QueueFull at a limit."""
        subscriptions = self.table.subscriptions
        if pattern in subscriptions.of_queue(queue):
            return False
        if not self._admits_queue(queue):
            raise covey.QueueFull(f"the cluster has its limit of {MAX_QUEUES} queues", "see `covey queue ls`")
        if len(subscriptions) >= MAX_SUBSCRIPTIONS:
            message = f"the queues have their limit of {MAX_SUBSCRIPTIONS} subscriptions"
            raise covey.QueueFull(message, "subscribe to a pattern such as `order.*`, or see `covey queue unsubscribe`")
        # The queue exists from now on, so the limit on queues cannot refuse an event.
        self.table.queues.setdefault(queue, Queue())
        subscriptions.add(queue, pattern)
        self.table.known_patterns.add(pattern)
        return True

    def unsubscribe(self, queue: str, pattern: str | None) -> list[str]:
        """Remove one subscription of a queue, or else all, and return those that existed."""
        patterns = [each for each in self.table.subscriptions.of_queue(queue) if pattern in (None, each)]
        for each in patterns:
            self.table.subscriptions.remove(queue, each)
        return patterns

    def forget(self) -> None:
        """Forget the subscriptions that have ended, and all owners."""
        for notes in self.table.notes:
            for name in list(notes.texts):
                notes.discard(name)
        for pattern in self.table.subscriptions.patterns:
            self.table.known_patterns.add(pattern)

    def publish(self, event: Publication) -> Delivery:
        """Add an event as a job to all subscribed queues that lack it, or to none if one of them is full."""
        queues = self.table.subscriptions.find_queues(event.topic)
        if not queues and not self.table.known_patterns.covers(event.topic):
            return Delivery(Published(event.job_id, created=False, queues=[], no_subscriber=True))
        now = self.table.now
        record = Record("ready", 0, event.data, DEFAULT_ATTEMPTS, now, now, omitted=OPTIONS, topic=event.topic)
        lacking = [queue for queue in queues if (queue, event.job_id) not in self.table.jobs]
        sizes = {queue: record.count_bytes((queue, event.job_id)) for queue in lacking}
        total = sum(sizes.values())
        full_queues = [
            queue
            for queue, size in sizes.items()
            if not self._can_grow(queue, size, self._limit_bytes, other_growth=total - size)
        ]
        if full_queues:
            return Delivery(Published(event.job_id, created=False, queues=[]), full_queues)
        for queue in lacking:
            self.table.move((queue, event.job_id), replace(record, number=self.table.last_number + 1), "ready")
        return Delivery(Published(event.job_id, created=bool(lacking), queues=queues))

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
        defaults: JobDefaults | None = None,
    ) -> Exchanged:
        """Renew a worker's lease, record its `outcomes`, and assign it at most `take` new jobs.

        A job of this worker that is in neither `running` nor `outcomes` becomes ready again. The result also lists the
        reported jobs that have been taken from the worker. A worker that is `leaving` (about to stop) gets no new jobs.
        `interfaces/queue.py` describes the protocol.
        """
        owner = defaults.owner if defaults else None
        is_stopping = leaving and sequence > 1  # A worker that leaves in its first exchange only reserves the queue.
        if owner and not is_stopping:
            self.table.owners.check(queue, owner)
        lease = self._renew_lease(queue, worker, sequence)
        lease.has_left = leaving
        if owner and is_stopping:
            self._free_after_last_worker(queue, owner)
        elif owner:
            self.table.owners.renew(queue, owner, self.table.uptime)

        def is_valid(claim: Claim) -> bool:
            """Whether the job's record still shows the assignment that this worker reports.

            `claim.claim` identifies the assignment: it is the `sequence` of the exchange that handed the job out.
            """
            record = self.table.jobs.get((queue, claim.id))
            return record is not None and (record.worker, record.claim) == (worker, claim.claim)

        for claim in (*running, *outcomes):
            self._restore_lost_claim((queue, claim.id), worker, claim)
        lost = [Claim(claim.id, claim.claim) for claim in (*running, *outcomes) if not is_valid(claim)]
        assigned_ids = lease.deadlines.keys()  # A live view: recording an outcome removes its job.
        for outcome in filter(is_valid, outcomes):
            if outcome.id in assigned_ids:  # Otherwise the outcome is a repetition.
                self._record_outcome((queue, outcome.id), outcome)
        omitted_ids = assigned_ids - {claim.id for claim in running if is_valid(claim)}
        for job_id in sorted(omitted_ids):
            self._release((queue, job_id))
        lease.is_shared = len(assigned_ids) > 1
        jobs = [] if leaving or self.is_held else self._hand_out(queue, worker, sequence, take, defaults)
        lease.has_free_slot = len(jobs) < take and not leaving
        lease.defaults = defaults
        return Exchanged(jobs, lost)

    def _renew_lease(self, queue: str, worker: str, sequence: int) -> Worker:
        """Create or extend a worker's lease. Raises QueueFull at a limit, or Refused for an outdated `sequence`."""
        if not self._admits_queue(queue):
            raise covey.QueueFull(f"the cluster has its limit of {MAX_QUEUES} queues", "see `covey queue ls`")
        workers = self.table.queues[queue].workers
        is_additional = bool(workers) and worker not in workers  # Other queues cannot keep a queue's first worker out.
        if is_additional and sum(len(each.workers) for each in self.table.queues.values()) >= MAX_WORKERS:
            raise covey.QueueFull(f"the cluster has its limit of {MAX_WORKERS} workers", "raise `concurrency` instead")
        lease = workers.setdefault(worker, Worker(expiry=self.table.uptime))
        # A delayed request does not list the jobs assigned since it was sent, so `exchange` would release those jobs.
        if sequence <= lease.sequence:
            raise covey.Refused(f"this worker has already made exchange {lease.sequence}", "use a higher `sequence`")
        lease.sequence = sequence
        lease.expiry = self.table.uptime + LEASE_SECONDS
        return lease

    def _free_after_last_worker(self, queue: str, owner: str) -> None:
        """Take a queue from its owner if none of the owner's workers is left."""
        workers = self.table.queues[queue].workers.values()
        is_working = any(each.defaults and each.defaults.owner == owner and not each.has_left for each in workers)
        if not is_working and self.table.owners.texts.get(queue) == owner:
            self.table.owners.discard(queue)

    def _restore_lost_claim(self, key: JobKey, worker: str, claim: Claim) -> None:
        """Give a job back to the late worker that reports `claim`, unless another worker has it or has ended it."""
        record = self.table.jobs.get(key)
        if record is None or not record.lost_claims or record.state == "running":
            return
        lost = next((each for each in record.lost_claims if (each.worker, each.claim) == (worker, claim.claim)), None)
        if lost is None:
            return
        has_reported_failure = record.state == "failed" and bool(record.worker)
        if has_reported_failure:
            return
        # An attempt that is still running may go on after a lost lease, but not after its timeout.
        has_lost_lease = record.error is not None and record.error.code == covey.WorkerLost.code
        if not isinstance(claim, Outcome) and not has_lost_lease:
            return
        others = tuple(each for each in record.lost_claims if each is not lost)
        attempt = max(record.attempt, lost.attempt)
        restored = replace(record, attempt=attempt, worker=worker, claim=claim.claim, lost_claims=others)
        self.table.move(key, restored, "running")

    def _choose_jobs(self, name: str, worker: str, count: int) -> list[str]:
        """Return up to `count` of the oldest ready jobs, such that a job that runs alone shares no worker."""

        def runs_alone(job_id: str) -> bool:
            return self.table.jobs[name, job_id].runs_alone

        queue = self.table.queues[name]
        assigned_ids = queue.workers[worker].deadlines
        if any(map(runs_alone, assigned_ids)):
            return []
        oldest = queue.by_state["ready"].first(count)
        if not any(map(runs_alone, oldest)):
            return oldest
        # Other queues' workers in the same process carry on, but two suspects there could not be told apart.
        if runs_alone(oldest[0]) and not any(self.table.jobs[key].runs_alone for key in self.table.jobs_beside(worker)):
            if not assigned_ids:
                return oldest[:1]
            # Under a steady load, no worker would ever be idle. So one takes no more jobs, and the others carry on.
            if worker == queue.find_least_busy_worker():
                return []
        return queue.by_state["ready"].first(count, accepts=lambda job_id: not runs_alone(job_id))

    def _hand_out(
        self, queue: str, worker: str, claim: int, count: int, defaults: JobDefaults | None
    ) -> list[Assignment]:
        """Assign up to `count` ready jobs to a worker. `claim` is the sequence number of the worker's exchange."""
        jobs = []
        size = 0
        for job_id in self._choose_jobs(queue, worker, count):
            record = self.table.jobs[queue, job_id].claimed(worker, claim, defaults)
            self.table.move((queue, job_id), record, "running")
            self.table.queues[queue].last_start = self.table.uptime
            data = unpack_data(record.data)
            job = Assignment(job_id, claim, data.body, data.headers, record.attempt, record.attempts, record.timeout)
            job = replace(job, topic=record.topic or UNSET, has_lost_worker=bool(record.lost_claims) or UNSET)
            size += len(record.data)
            if marked_body := find_marked_body(record.data, data.body):
                job = replace(job, encoded_body=marked_body)
                size += len(marked_body)
            jobs.append(job)
            if size >= MAX_HANDOUT_BYTES:
                break
        return jobs

    def _record_outcome(self, key: JobKey, outcome: Outcome) -> None:
        if outcome.error is None:
            self._complete(key, outcome)
            return
        record = self.table.jobs[key]
        if not outcome.uses_attempt:
            record = replace(record, attempt=record.attempt - 1)
        self._fail(key, record, outcome.error, outcome.retry_after, is_final=outcome.final)

    def _complete(self, key: JobKey, outcome: Outcome) -> None:
        """Make a job done, even if its result cannot be kept: it has run, and must not run again."""
        record = replace(self.table.jobs[key], data=NO_DATA, error=None, omitted=(), lost_claims=())
        try:
            done = replace(record, data=Data(headers=outcome.headers, result=outcome.result).pack())
        except covey.TooLarge as error:
            done = replace(record, error=JobError(covey.ResultDropped.code, error.message))
        if not self._has_room(key, done):
            done = replace(record, error=JobError(covey.ResultDropped.code, "the queues had no room for the result"))
        self.table.move(key, done, "done")
        self.table.queues[key[0]].completed_total += 1

    def _fail(self, key: JobKey, record: Record, error: JobError, delay: float | None, is_final: bool = False) -> None:
        """Schedule a job's next attempt, or fail it for good. A `delay` of None stands for the usual backoff."""
        record = replace(record, error=_limit_error(error))
        if not self._has_room(key, record):
            brief = JobError(error.code[:SHORT_ERROR_CHARACTERS], error.message[:SHORT_ERROR_CHARACTERS])
            record = replace(record, error=brief)
        if is_final or record.attempt >= record.attempts:
            self.table.move(key, record, "failed")
            self.table.queues[key[0]].failed_total += 1
            return
        if delay is None:
            delay = covey.backoff(*RETRY_SECONDS, max(record.attempt - 1, 0)) * self._random.uniform(*RETRY_JITTER)
        self.table.schedule(key, record, delay)

    def _has_room(self, key: JobKey, record: Record) -> bool:
        growth = record.count_bytes(key) - self.table.jobs[key].count_bytes(key)
        return growth <= 0 or self._can_grow(key[0], growth, self._limit_bytes * OUTCOME_ALLOWANCE)

    def _release(self, key: JobKey) -> None:
        """Take a job from its worker, and give the attempt back."""
        record = self.table.jobs[key]
        self.table.move(key, replace(record, attempt=record.attempt - 1, worker="", claim=0), "ready")

    def _revoke(self, key: JobKey, error: JobError, delay: float | None) -> None:
        """Take a job from a worker that does not respond. That uses an attempt only if no other job can be to blame."""
        if self.is_held:  # The claim comes from a backup, so the job is not to blame.
            self._release(key)
            return
        record = self.table.jobs[key]
        was_alone = not self.table.queues[key[0]].workers[record.worker].is_shared
        # Other queues of its process may never be idle, and a job that stops workers must still fail in the end.
        is_to_blame = was_alone or len(record.lost_claims) >= MAX_LOST_CLAIMS
        attempt = record.attempt if is_to_blame else record.attempt - 1
        lost_claims = (*record.lost_claims, LostClaim(record.worker, record.claim, record.attempt))[-MAX_LOST_CLAIMS:]
        self._fail(key, replace(record, attempt=attempt, worker="", claim=0, lost_claims=lost_claims), error, delay)

    # --- time ---

    def tick(self, seconds: float) -> None:
        """Add to the uptime, and end the leases, attempts, delays and results whose time has come."""
        self.table.uptime += seconds
        self._move_due_jobs()
        self.table.owners.expire(self.table.uptime)
        for name, queue in list(self.table.queues.items()):
            for worker in list(queue.workers):
                self._enforce_deadlines(name, worker)
            if not queue.bytes and not queue.workers and not self.table.subscriptions.of_queue(name):
                del self.table.queues[name]

    def _move_due_jobs(self) -> None:
        """End delays and delete expired jobs. Only the queues that have any share `MAX_CHANGES_PER_TICK`."""
        busy = [name for name in self.table.queues if self._find_due_jobs(name, 1)]
        for name in busy:
            for key in self._find_due_jobs(name, MAX_CHANGES_PER_TICK // len(busy)):
                if self.table.jobs[key].state == "delayed":
                    self.table.move(key, self.table.jobs[key], "ready")
                else:
                    self.table.delete(key)

    def _find_due_jobs(self, name: str, count: int) -> list[JobKey]:
        """Return up to `count` jobs whose delay has passed, and as many done jobs that have expired."""
        queue = self.table.queues[name]
        lacks_bytes = self.table.bytes > self._limit_bytes * CROWDED_FRACTION
        lacks_names = len(self.table.queues) > MAX_QUEUES * CROWDED_FRACTION
        must_make_room = lacks_bytes or (lacks_names and queue.is_finished)
        keep_seconds = CROWDED_KEEP_SECONDS if must_make_room else KEEP_SECONDS
        delayed = queue.by_state["delayed"].first(count, self.table.now)
        expired = queue.by_state["done"].first(count, self.table.now - keep_seconds)
        return [(name, job_id) for job_id in delayed + expired]

    def _enforce_deadlines(self, queue: str, worker: str) -> None:
        """Revoke a worker's jobs that have timed out. If its lease has expired, revoke all and remove the worker."""
        lease = self.table.queues[queue].workers[worker]
        for job_id, deadline in list(lease.deadlines.items()):
            if deadline <= self.table.uptime:
                self._revoke((queue, job_id), JobError(covey.Timeout.code, "the job exceeded its timeout"), delay=None)
        if lease.expiry <= self.table.uptime:
            if lease.deadlines:
                self._share_blame(lease, worker)
            error = JobError(covey.WorkerLost.code, f"the worker {worker} stopped responding")
            for job_id in list(lease.deadlines):
                self._revoke((queue, job_id), error, delay=0.0)
            del self.table.queues[queue].workers[worker]

    def _share_blame(self, lease: Worker, worker: str) -> None:
        """Note that a silent worker's process has other jobs. Its other workers' leases end a little later."""
        for key in self.table.jobs_beside(worker):
            lease.is_shared = True
            self.table.queues[key[0]].workers[self.table.jobs[key].worker].is_shared = True

    # --- operators ---

    def retry(self, queue: str, job_id: str | None, cutoff: Cutoff | None = None, failing: bool = False) -> Changed:
        """Make one job ready again, or else the oldest failed ones, or with `failing` the delayed that keep failing.

        A failed job gets all its attempts back. A delayed one keeps its count and its error, so that it is reported
        until it has succeeded.
        """
        state: State = "delayed" if failing else "failed"
        if job_id is not None:
            record = self.find(queue, job_id)
            if record is UNDECODABLE:
                raise covey.Refused(f"the job {job_id!r} cannot be decoded", "remove it")
            state = record.state
            if state not in ("delayed", "failed") or record.error is None:
                hint = "only a job that has failed, or is delayed after an error, can be retried"
                raise covey.Refused(f"the job {job_id!r} is {state}", hint)
        keys, total = self._select(queue, job_id, state, MAX_JOBS_PER_CALL, cutoff, failing)
        decoded = [key for key in keys if self.table.jobs[key] is not UNDECODABLE]
        for key in decoded:
            record = self.table.jobs[key]
            if state == "failed":
                record = replace(record, attempt=0, error=None, lost_claims=())
            self.table.move(key, record, "ready")
        only_undecodable_remain = len(decoded) < len(keys)  # They rank last.
        return Changed(len(decoded), 0 if only_undecodable_remain else total - len(keys))

    def remove(self, queue: str, job_id: str | None, state: State | None, cutoff: Cutoff | None = None) -> Changed:
        """Remove one job, or else the oldest in a state or in any."""
        keys, total = self._select(queue, job_id, state, MAX_JOBS_PER_CALL, cutoff)
        for key in keys:
            self.table.delete(key)
        return Changed(len(keys), total - len(keys))

    def _select(
        self,
        queue: str,
        job_id: str | None,
        state: State | None,
        limit: int,
        cutoff: Cutoff | None = None,
        failing: bool = False,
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
            record = self.table.jobs[queue, candidate_id]
            if cutoff is None or record is UNDECODABLE:
                return True
            if state and record.since > cutoff.time:  # The job entered its state after the cutoff.
                return False
            return record.number <= cutoff.number  # Jobs are numbered in the order of their creation.

        by_state = self.table.rankings(queue, failing)
        keys: list[JobKey] = []
        for each in states:
            keys += [(queue, found) for found in by_state[each].first(limit - len(keys), accepts=precedes_cutoff)]
        return keys, sum(len(by_state[each]) for each in states)

    # --- queries ---

    def find(self, queue: str, job_id: str) -> Record:
        """Return a job; raises JobNotFound."""
        if (queue, job_id) not in self.table.jobs:
            raise covey.JobNotFound(f"the queue {queue!r} has no job {job_id!r}", "it may have expired or been removed")
        return self.table.jobs[queue, job_id]

    def is_pending(self, key: JobKey) -> bool:
        """Whether a job exists and has yet to finish."""
        return key in self.table.jobs and self.table.jobs[key].state not in ("done", "failed")

    def can_hand_out(self, queue: str) -> bool:
        """Whether a worker would get a job now."""
        return not self.is_held and self.count_ready(queue) > 0

    def count_ready(self, queue: str) -> int:
        """Return the number of a queue's ready jobs."""
        return len(self.table.queues[queue].by_state["ready"]) if queue in self.table.queues else 0

    def list_jobs(
        self, queue: str, state: State | None, limit: int, newest_first: bool = False, failing: bool = False
    ) -> JobList:
        """Return up to `limit` jobs of a queue, ordered by state and then oldest first. None matches any `state`.

        With `newest_first`, they are ordered by their last change of state instead. `failing` omits the jobs that do
        not keep failing.

        The result's `Cutoff` marks the moment of this listing. A client can pass it to `retry` or `remove`, so that
        jobs which arrive after the listing are not affected.
        """
        keys, total = self._select(queue, job_id=None, state=state, limit=limit, failing=failing)
        if newest_first and total:
            rankings = [self.table.rankings(queue, failing)[each] for each in STATES if state in (None, each)]
            matching = ((queue, job_id) for ranking in rankings for job_id in ranking)
            keys = heapq.nlargest(
                limit, matching, key=lambda key: (self.table.jobs[key].since, self.table.jobs[key].number)
            )
        return JobList(
            [self.table.jobs[key].summarize(key) for key in keys], total, Cutoff(self.table.last_number, self.table.now)
        )

    def stats(self) -> Stats:
        """Count the jobs and workers of each queue that has any, or has subscriptions."""
        rows = []
        for name, queue in sorted(self.table.queues.items()):
            workers = sum(not worker.has_left for worker in queue.workers.values())
            counts: dict[str, int] = {state: len(ranking) for state, ranking in queue.by_state.items()}
            oldest = queue.by_state["ready"].first(1)
            age = max(self.table.now - self.table.jobs[name, oldest[0]].since, 0.0) if oldest else 0.0
            has_jobs = bool(queue.bytes)
            topics = self.table.subscriptions.of_queue(name)
            if has_jobs or workers or topics:
                row = QueueStats(
                    name,
                    **counts,
                    oldest_seconds=age,
                    workers=workers,
                    bytes=queue.bytes,
                    stalled_seconds=min(age, self.table.uptime - queue.last_start),
                    completed_total=queue.completed_total,
                    failed_total=queue.failed_total,
                    topics=topics or UNSET,
                    failing=sum(map(len, queue.failing.values())),
                )
                rows.append(row)
        return Stats(rows, self.table.bytes, self._limit_bytes, self.is_held)


def _limit_error(error: JobError) -> JobError:
    """Return a worker's error with each field within its limit. Of a traceback, the end is kept."""
    limited = JobError(error.code[:SHORT_ERROR_CHARACTERS], error.message[:MAX_ERROR_CHARACTERS])
    if error.classes and len(" ".join(error.classes)) <= MAX_ERROR_CHARACTERS:
        limited = replace(limited, classes=error.classes)
    if error.traceback:
        limited = replace(limited, traceback=error.traceback[-MAX_TRACEBACK_CHARACTERS:])
    return limited
