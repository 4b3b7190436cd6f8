"""The rules of queues. Pure: no I/O.

    delayed --> ready <--> running --> done --> (expired)
       ^          ^         |   |
       |          +- failed +   |
       +------------------------+

A put adds its job without this machine, which learns of it from the registry.

Each method changes the jobs in memory at once. Its caller must store `table.take_changes()` before it reveals the
result, and must discard the machine if that fails. So no rule has to undo anything.

A worker that falls silent may be dead, or only late. Its jobs return to the queue, and each remembers the *lost claim*.
That lets a late worker carry on, and it identifies a job that keeps stopping workers, which then *runs alone*.

`is_held` is true during the cluster's *hold*, the time after a restore in which no job is handed out.
"""

import heapq
from collections.abc import Sequence
from hashlib import blake2b
from random import Random

import covey
from covey.components.interfaces.queue import (
    DEFAULT_ATTEMPTS,
    LEASE_SECONDS,
    MAX_JOBS_PER_CALL,
    MAX_TRACEBACK_CHARACTERS,
    NO_BODY,
    STATES,
    Assignment,
    Changed,
    Claim,
    Cutoff,
    Exchanged,
    HeldClaim,
    JobDefaults,
    JobError,
    JobKey,
    JobList,
    Outcome,
    Published,
    QueueStats,
    State,
    Stats,
)
from msgspec import UNSET, Struct
from msgspec.structs import replace

from .job_keys import FOLLOW_UP_ALLOWANCE, MAX_QUEUES, PLAIN_EVENT_SUFFIX
from .records import (
    MAX_LOST_CLAIMS,
    NO_DATA,
    OPTIONS,
    OVERHEAD_BYTES,
    Data,
    LostClaim,
    Publication,
    Record,
    matches,
)
from .table import JobTable, Queue, Worker

MIN_SHARED_BYTES = 512
"""An event's jobs share a body of this size. A smaller one takes less space in their own keys."""
MAX_WORKERS = 4000
MAX_SUBSCRIPTIONS = 1000
MAX_HANDOUT_BYTES = 128 * 1024
"""A response ends with the job that reaches this size, so that it crosses a slow line within one call's time."""
MAX_ERROR_CHARACTERS = 2000
SHORT_ERROR_CHARACTERS = 64
MAX_CHANGES_PER_TICK = 2000

RETRY_SECONDS = (1.0, 600.0)
"""The first and the longest delay after a failure."""
RETRY_JITTER = (1.0, 1.25)
"""The range of a random factor for that delay, so that jobs which have failed together do not return together."""
KEEP_SECONDS = 3600.0
CROWDED_KEEP_SECONDS = 300.0
CROWDED_FRACTION = 0.7
"""Beyond this part of their share or of the limit on queues, done jobs expire sooner, to make room for new ones."""
SWEEP_PAUSE_SECONDS = 0.0005
"""The least time between two readings of a queue's done jobs, for each of them. It limits the cost of their expiry."""


class Delivery(Struct, frozen=True):
    """What has become of an event. If there are `full_queues`, no queue has admitted it."""

    published: Published
    full_queues: list[str] = []


class QueueMachine:
    """All queues of a cluster. Set `table.now` before each call."""

    def __init__(self, table: JobTable | None = None, *, is_held: bool = False) -> None:
        self.table = table or JobTable()
        self.is_held = is_held
        self._random = Random(self.table.last_number)

    # --- limits ---

    def _admits_queue(self, queue: str) -> bool:
        """Return whether the queue exists, or can be created within the limit on queues."""
        return queue in self.table.queues or len(self.table.queues) < MAX_QUEUES

    def _require_queue(self, name: str) -> Queue:
        """Return a queue, which exists from now on. Raises QueueFull."""
        if not self._admits_queue(name):
            raise covey.QueueFull(f"the cluster has its limit of {MAX_QUEUES} queues", "see `covey queue ls`")
        return self.table.add_queue(name)

    def _take_room(self, key: JobKey, growth: int, allowance: float = 1.0) -> bool:
        """Count the growth of an unfinished job and return True, unless its share has no room for it."""
        share = self.table.usage.share_of(key[1])
        has_room = share.admits(key[0], growth, allowance)
        if has_room:
            share.add(key[0], growth)
        return has_room

    # --- events ---

    def subscribe(self, queue: str, pattern: str) -> bool:
        """Add a subscription, and return whether it is new. Raises QueueFull at a limit."""
        subscriptions = self.table.subscriptions
        if pattern in subscriptions.of_queue(queue):
            return False
        if len(subscriptions) >= MAX_SUBSCRIPTIONS:
            message = f"the queues have their limit of {MAX_SUBSCRIPTIONS} subscriptions"
            raise covey.QueueFull(message, "subscribe to a pattern such as `order.*`, or see `covey queue unsubscribe`")
        self._require_queue(queue)  # The limit on queues then cannot refuse an event.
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
        """Forget the subscriptions that have ended, and all owners and pauses."""
        for notes in (self.table.known_patterns, self.table.owners, self.table.paused):
            for name in list(notes.texts):
                notes.discard(name)
        for pattern in self.table.subscriptions.patterns:
            self.table.known_patterns.add(pattern)

    def publish(self, event: Publication) -> Delivery:
        """Add an event as a job to all subscribed queues that lack it, or to none if one of them is full."""
        queues = self.table.subscriptions.find_queues(event.topic)
        if not queues and not self.table.known_patterns.covers(event.topic):
            return Delivery(Published(event.job_id, created=False, queues=[], no_subscriber=True))
        lacking = [queue for queue in queues if (queue, event.job_id) not in self.table.jobs]
        record = self._build_record(event)
        share = self.table.usage.jobs
        size = record.count_bytes(("", event.job_id))
        full_queues = [
            queue for queue in lacking if not share.admits(queue, size, uncounted=self.table.queues[queue].shared_bytes)
        ]
        if full_queues:
            return Delivery(Published(event.job_id, created=False, queues=[]), full_queues)
        if len(event.data) >= MIN_SHARED_BYTES and lacking:
            share.add("", size)
            record = replace(record, shared=blake2b(event.data, digest_size=16).hexdigest(), size=len(event.data))
            size = OVERHEAD_BYTES
        for queue in lacking:
            share.add(queue, size)
            self.table.move((queue, event.job_id), replace(record, number=self.table.last_number + 1), "ready")
        return Delivery(Published(event.job_id, created=bool(lacking), queues=queues))

    def add_plain_events(self, pattern: str, events: list[Publication]) -> tuple[int, set[str]]:
        """Add events that have arrived for a pattern. Return the number of new jobs, and the queues without room."""
        count = 0
        full_queues = set()
        for event in events:
            for queue in self.table.subscriptions.find_queues_by_pattern(event.topic, pattern):
                key = queue, event.job_id
                record = self._build_record(event)
                if self._take_room(key, record.count_bytes(key)):
                    self.table.move(key, record, "ready")
                    count += 1
                else:
                    full_queues.add(queue)
        return count, full_queues

    def _build_record(self, event: Publication) -> Record:
        number = self.table.last_number + 1
        now = self.table.now
        return Record("ready", number, event.data, DEFAULT_ATTEMPTS, now, now, omitted=OPTIONS, topic=event.topic)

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
        `interfaces/queue.py` describes the protocol. The caller adds the bodies of the new jobs.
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
            return record is not None and matches(record, worker, claim)

        for claim in (*running, *outcomes):
            self._confirm_offer((queue, claim.id), worker, claim, defaults)
            self._restore_lost_claim((queue, claim.id), worker, claim)
        lost = [Claim(claim.id, claim.claim) for claim in (*running, *outcomes) if not is_valid(claim)]
        assigned_ids = lease.deadlines.keys()  # A live view: recording an outcome removes its job.
        for outcome in list(filter(is_valid, outcomes)):
            if outcome.id in assigned_ids:  # Otherwise the outcome is a repetition.
                self._record_outcome((queue, outcome.id), outcome)
        omitted_ids = assigned_ids - {claim.id for claim in running if is_valid(claim)}
        for job_id in sorted(omitted_ids):
            self._release((queue, job_id))
        held = [claim for claim in running if isinstance(claim, HeldClaim) and claim.id in assigned_ids]
        lease.prefetched = frozenset(claim.id for claim in held if claim.is_prefetched)
        for claim in held:
            if claim.is_unrepeatable:
                self.table.mark_unrepeatable((queue, claim.id))
        lease.is_shared = len(assigned_ids) > 1
        can_take = self.can_hand_out(queue) and not leaving
        jobs = self._hand_out(queue, worker, sequence, take, defaults) if can_take else []
        lease.defaults = defaults
        return Exchanged(jobs, lost)

    def _renew_lease(self, queue: str, worker: str, sequence: int) -> Worker:
        """Create or extend a worker's lease. Raises QueueFull at a limit, or Refused for an outdated `sequence`."""
        workers = self._require_queue(queue).workers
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

    def _confirm_offer(self, key: JobKey, worker: str, claim: Claim, defaults: JobDefaults | None) -> None:
        """Give a job the claim under which an earlier dispatcher has handed it out."""
        record = self.table.jobs.get(key)
        if record and record.is_offer and record.state == "running" and matches(record, worker, claim):
            self.table.move(key, replace(record, attempt=0).claimed(worker, claim.claim, defaults), "running")

    def _restore_lost_claim(self, key: JobKey, worker: str, claim: Claim) -> None:
        """Give a job back to the late worker that reports `claim`, unless another worker has it or has ended it."""
        record = self.table.jobs.get(key)
        if record is None or not record.lost_claims or record.state == "running":
            return
        lost = next((each for each in record.lost_claims if matches(each, worker, claim)), None)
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

    def _runs_job_alone(self, name: str, worker: str) -> bool:
        assigned_ids = self.table.queues[name].workers[worker].deadlines
        return any(self.table.jobs[name, job_id].runs_alone for job_id in assigned_ids)

    def _choose_jobs(self, name: str, worker: str, count: int) -> list[str]:
        """Return up to `count` of the first ready jobs, such that a job that runs alone shares no worker."""

        def runs_alone(job_id: str) -> bool:
            return self.table.jobs[name, job_id].runs_alone

        queue = self.table.queues[name]
        assigned_ids = queue.workers[worker].deadlines
        if self._runs_job_alone(name, worker):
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
            jobs.append(record.assign(job_id))
            size += len(record.data) or record.size
            if size >= MAX_HANDOUT_BYTES:
                break
        return jobs

    def _record_outcome(self, key: JobKey, outcome: Outcome) -> None:
        if outcome.error is None:
            self._complete(key, outcome)
            return
        record = replace(self.table.jobs[key], expires=outcome.expires)
        if not outcome.uses_attempt:
            record = replace(record, attempt=record.attempt - 1)
        self._fail(key, record, outcome.error, outcome.retry_after, is_final=outcome.final)

    def _complete(self, key: JobKey, outcome: Outcome) -> None:
        """Make a job done, even if its result cannot be kept: it has run, and must not run again."""
        self.table.queues[key[0]].completed_total += 1
        if self.table.jobs[key].topic and key[1].endswith(
            PLAIN_EVENT_SUFFIX
        ):  # Nobody waits for it, or repeats its id.
            self.table.delete(key)
            return
        record = replace(self.table.jobs[key], data=NO_DATA, size=0, shared="", error=None, omitted=(), lost_claims=())
        result = None if outcome.result == NO_BODY else outcome.result
        try:
            done = replace(record, data=Data(headers=outcome.headers, result=result).pack())
        except (covey.TooLarge, covey.BadArguments) as error:
            done = replace(record, error=JobError(covey.ResultDropped.code, error.message))
        results = self.table.usage.results
        if done.data != NO_DATA and not results.admits(key[0], done.count_bytes(key)):
            done = replace(record, error=JobError(covey.ResultDropped.code, "the queues had no room for the result"))
        results.add(key[0], done.count_bytes(key))
        self.table.move(key, done, "done")

    def _fail(self, key: JobKey, record: Record, error: JobError, delay: float | None, is_final: bool = False) -> None:
        """Schedule a job's next attempt, or fail it for good. A `delay` of None stands for the usual backoff."""
        record = replace(record, error=_limit_error(error))
        growth = record.count_bytes(key) - self.table.jobs[key].count_bytes(key)
        if growth > 0 and not self._take_room(key, growth, FOLLOW_UP_ALLOWANCE):
            brief = JobError(error.code[:SHORT_ERROR_CHARACTERS], error.message[:SHORT_ERROR_CHARACTERS])
            record = replace(record, error=brief)
        if is_final or record.attempt >= record.attempts:
            self.table.move(key, record, "failed")
            self.table.queues[key[0]].failed_total += 1
            return
        if delay is None:
            delay = covey.backoff(*RETRY_SECONDS, max(record.attempt - 1, 0)) * self._random.uniform(*RETRY_JITTER)
        self.table.schedule(key, record, delay)

    def _release(self, key: JobKey) -> None:
        """Take a job from its worker, and give the attempt back."""
        record = self.table.jobs[key]
        self.table.move(key, replace(record, attempt=record.attempt - 1, worker="", claim=0, is_offer=False), "ready")

    def _revoke(self, key: JobKey, error: JobError, delay: float | None) -> None:
        """Take a job from a worker that does not respond. That uses an attempt only if no other job can be to blame."""
        record = self.table.jobs[key]
        if self.is_held:  # The claim comes from a backup, so the job is no suspect, but it may have run.
            restored = LostClaim(record.worker, record.claim, record.attempt, record.is_offer, is_prefetched=True)
            self.table.move(key, replace(record, lost_claims=record.lost_claims or (restored,)), "running")
            self._release(key)
            return
        lease = self.table.queues[key[0]].workers[record.worker]
        lost = LostClaim(record.worker, record.claim, record.attempt, record.is_offer, key[1] in lease.prefetched)
        is_only_suspect = not (lease.is_shared or lost.is_offer or lost.is_prefetched)
        # Other queues of its process may never be idle, and a job that stops workers must still fail in the end.
        is_to_blame = is_only_suspect or len(record.lost_claims) >= MAX_LOST_CLAIMS
        attempt = record.attempt if is_to_blame else record.attempt - 1
        lost_claims = (*record.lost_claims, lost)[-MAX_LOST_CLAIMS:]
        revoked = replace(record, attempt=attempt, worker="", claim=0, is_offer=False, lost_claims=lost_claims)
        self._fail(key, revoked, error, delay)

    # --- time ---

    def tick(self, seconds: float) -> None:
        """Add to the uptime, and end the leases, attempts, delays and results whose time has come."""
        self.table.uptime += seconds
        self._move_due_jobs()
        if self.table.is_listed:
            self.table.owners.expire(self.table.uptime)
        for name, queue in list(self.table.queues.items()):
            for worker in list(queue.workers) if queue.is_listed else ():
                self._enforce_deadlines(name, worker)
            if not queue.workers and not self._is_in_use(name):
                del self.table.queues[name]

    def _is_in_use(self, name: str) -> bool:
        """Whether a queue has anything but workers."""
        is_kept = name in self.table.paused.texts or self.table.subscriptions.of_queue(name)
        return self.table.queues[name].has_jobs or bool(is_kept)

    def _move_due_jobs(self) -> None:
        """End delays and delete expired jobs. Only the queues that have any share `MAX_CHANGES_PER_TICK`."""
        busy = [name for name, queue in self.table.queues.items() if queue.is_listed and self._find_due_jobs(name, 1)]
        for name in busy:
            for key in self._find_due_jobs(name, max(MAX_CHANGES_PER_TICK // len(busy), 1)):
                if self.table.jobs[key].state == "delayed":
                    self.table.move(key, self.table.jobs[key], "ready")
                else:
                    self.table.delete(key)

    def _find_due_jobs(self, name: str, count: int) -> list[JobKey]:
        """Return up to `count` jobs whose delay has passed, and as many done and failed jobs that have expired."""
        by_state = self.table.queues[name].by_state
        delayed = by_state["delayed"].first(count, self.table.now)
        expired = by_state["done"].first(count, self._compute_expiry(name)) if by_state["done"] else []
        jobs = self.table.usage.jobs
        keep_seconds = CROWDED_KEEP_SECONDS if jobs.total > jobs.limit * CROWDED_FRACTION else KEEP_SECONDS
        expired += self.table.queues[name].expiring.first(count, self.table.now - keep_seconds)
        return [(name, job_id) for job_id in delayed + expired]

    def _compute_expiry(self, name: str) -> float:
        """Return the time up to which a queue's done jobs have expired."""
        results = self.table.usage.results
        lacks_bytes = results.total > results.limit * CROWDED_FRACTION
        lacks_names = len(self.table.queues) > MAX_QUEUES * CROWDED_FRACTION
        must_make_room = lacks_bytes or (lacks_names and self.table.queues[name].is_finished)
        return self.table.now - (CROWDED_KEEP_SECONDS if must_make_room else KEEP_SECONDS)

    def list_queues_to_sweep(self) -> list[str]:
        """Return the queues whose done jobs should be read now, because some may have expired."""
        return [
            name
            for name, queue in self.table.queues.items()
            if queue.done_count
            and queue.sweep_at <= self.table.uptime
            and queue.oldest_done <= self._compute_expiry(name)
        ]

    def expire_done(self, name: str) -> float:
        """Delete a queue's done jobs in memory that have expired, and return when the oldest other one was done."""
        done = self.table.queues[name].by_state["done"]
        for job_id in done.first(len(done), self._compute_expiry(name)):
            self.table.delete((name, job_id))
        return next((self.table.jobs[name, job_id].since for job_id in done.first(1)), self.table.now)

    def note_sweep(self, name: str, oldest_done: float) -> None:
        """Note that all done jobs of a queue were read."""
        queue = self.table.queues[name]
        queue.oldest_done = oldest_done
        queue.sweep_at = self.table.uptime + queue.done_count * SWEEP_PAUSE_SECONDS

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

    def pause(self, queue: str, is_paused: bool) -> bool:
        """Stop or resume handing out a queue's jobs, and return whether that is a change. Raises QueueFull."""
        was_paused = queue in self.table.paused.texts
        if is_paused:
            self._require_queue(queue)
            self.table.paused.set(queue, "")
        else:
            self.table.paused.discard(queue)
        return is_paused != was_paused

    def retry(self, queue: str, job_id: str | None, cutoff: Cutoff | None = None, failing: bool = False) -> Changed:
        """Make one job ready again, or else the oldest failed ones, or with `failing` the delayed that keep failing.

        A failed job gets all its attempts back. A delayed one keeps its count and its error, so that it is reported
        until it has succeeded.
        """
        state: State = "delayed" if failing else "failed"
        if job_id is not None:
            record = self.find(queue, job_id)
            if record.is_undecodable:
                raise covey.Refused(f"the job {job_id!r} cannot be decoded", "remove it")
            state = record.state
            if state not in ("delayed", "failed") or record.error is None:
                hint = "only a job that has failed, or is delayed after an error, can be retried"
                raise covey.Refused(f"the job {job_id!r} is {state}", hint)
        keys, total = self._select(queue, job_id, state, MAX_JOBS_PER_CALL, cutoff, failing)
        decoded = [key for key in keys if not self.table.jobs[key].is_undecodable]
        for key in decoded:
            record = self.table.jobs[key]
            if state == "failed":
                record = replace(record, attempt=0, error=None, lost_claims=(), is_unrepeatable=False)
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
            return self.table.jobs[queue, candidate_id].precedes(cutoff, state)

        by_state = self.table.rankings(queue, failing)
        keys: list[JobKey] = []
        for each in states:
            keys += [(queue, found) for found in by_state[each].first(limit - len(keys), accepts=precedes_cutoff)]
        if failing or queue not in self.table.queues:
            return keys, sum(len(by_state[each]) for each in states)
        return keys, sum(map(self.table.queues[queue].count, states))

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
        return not self.is_held and queue not in self.table.paused.texts and self.count_ready(queue) > 0

    def count_ready(self, queue: str) -> int:
        """Return the number of a queue's ready jobs."""
        return len(self.table.queues[queue].by_state["ready"]) if queue in self.table.queues else 0

    def list_jobs(
        self, queue: str, state: State | None, limit: int, newest_first: bool = False, failing: bool = False
    ) -> JobList:
        """Return up to `limit` jobs of a queue, ordered by state and then by rank. None matches any `state`.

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
        """Count the jobs and workers of each queue that has any, has subscriptions or is paused."""
        usage = self.table.usage
        rows = []
        for name, queue in sorted(self.table.queues.items()):
            workers = sum(not worker.has_left for worker in queue.workers.values())
            counts: dict[str, int] = {state: queue.count(state) for state in STATES}
            oldest = queue.by_state["ready"].first(1)
            age = max(self.table.now - self.table.jobs[name, oldest[0]].since, 0.0) if oldest else 0.0
            stored_bytes = sum(share.by_queue.get(name, 0) for share in (usage.jobs, usage.plain_events, usage.results))
            if workers or self._is_in_use(name):
                row = QueueStats(
                    name,
                    **counts,
                    oldest_seconds=age,
                    workers=workers,
                    bytes=stored_bytes + queue.shared_bytes,
                    stalled_seconds=min(age, self.table.uptime - queue.last_start),
                    completed_total=queue.completed_total,
                    failed_total=queue.failed_total,
                    topics=self.table.subscriptions.of_queue(name) or UNSET,
                    paused=name in self.table.paused.texts or UNSET,
                    expiring=len(queue.expiring),
                    failing=sum(map(len, queue.failing.values())),
                )
                rows.append(row)
        return Stats(rows, usage.jobs.total, usage.jobs.limit, self.is_held, usage.results.total, usage.results.limit)


def _limit_error(error: JobError) -> JobError:
    """Return a worker's error with each field within its limit. Of a traceback, the end is kept."""
    limited = JobError(error.code[:SHORT_ERROR_CHARACTERS], error.message[:MAX_ERROR_CHARACTERS])
    if error.classes and len(" ".join(error.classes)) <= MAX_ERROR_CHARACTERS:
        limited = replace(limited, classes=error.classes)
    if error.traceback:
        limited = replace(limited, traceback=error.traceback[-MAX_TRACEBACK_CHARACTERS:])
    return limited
