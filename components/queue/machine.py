"""The rules of queues. Pure: no I/O.

`jobs.py` has the states of a job. This machine leaves some topics to other modules: `handout.py` chooses a worker's
jobs, `attempts.py` ends their attempts, `expiry.py` ends delays and deletes old jobs, `limits.py` decides what has
room, `owners.py` which app may work on a queue, `offers.py` which job may start before its claim is stored, and
`turns.py` which job of a key is next.

A put adds its job without this machine, which learns of it from the registry.

Each method changes the jobs in memory at once. Its caller must store `table.take_changes()` before it reveals the
result, and must discard the machine if that fails. So no rule has to undo anything.

`is_held` is true during the cluster's *hold*, the time after a restore in which no job is handed out.
"""

import heapq
from collections.abc import Sequence
from hashlib import blake2b

import covey
from covey.components.interfaces.queue import (
    LEASE_SECONDS,
    MAX_JOBS_PER_CALL,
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
    JobSummary,
    Outcome,
    Published,
    QueueStats,
    State,
    Stats,
)
from covey.components.records.hold import HELD
from msgspec import UNSET, Struct
from msgspec.structs import replace

from .attempts import Attempts
from .expiry import MAX_CHANGES_PER_TICK, Expiry
from .handout import hand_out
from .jobs import (
    NO_HISTORY,
    OVERHEAD_BYTES,
    Body,
    Cancelled,
    Delayed,
    Failed,
    History,
    Holder,
    QueuedJob,
    Ready,
    Runnable,
    Running,
    Spec,
    Undecodable,
)
from .limits import Limits
from .offers import Offers
from .records import Publication
from .table import JobTable, Lease

MIN_SHARED_BYTES = 512
"""An event's jobs share a body of this size. A smaller one takes less space in their own keys."""


class Delivery(Struct, frozen=True):
    """What has become of an event. If there are `full_queues`, no queue has admitted it."""

    published: Published
    full_queues: list[str] = []


class QueueMachine:
    """All queues of a cluster. Set `table.now` before each call."""

    def __init__(self, table: JobTable | None = None, *, is_held: bool = False) -> None:
        self.table = table or JobTable()
        self.limits = Limits(self.table)
        self.is_held = is_held
        self.expiry = Expiry(self.table)
        self.offers = Offers(self.table)
        self._attempts = Attempts(self.table, self.limits)

    # --- events ---

    def subscribe(self, queue: str, pattern: str) -> bool:
        """Add a subscription, and return whether it is new. Raises QueueFull at a limit."""
        subscriptions = self.table.subscriptions
        if pattern in subscriptions.of_queue(queue):
            return False
        self.limits.check_new_subscription(queue)
        self.limits.require_queue(queue)  # The limit on queues then cannot refuse an event.
        subscriptions.add(queue, pattern)
        return True

    def unsubscribe(self, queue: str, pattern: str | None) -> list[str]:
        """Remove one subscription of a queue, or else all, and return those that existed."""
        patterns = [each for each in self.table.subscriptions.of_queue(queue) if pattern in (None, each)]
        for each in patterns:
            self.table.subscriptions.remove(queue, each)
        return patterns

    def forget(self) -> None:
        """Forget all owners and pauses."""
        for notes in (self.table.owners, self.table.paused):
            for name in list(notes.texts):
                notes.discard(name)

    def publish(self, event: Publication) -> Delivery:
        """Add an event as a job to all subscribed queues that lack it, or to none if one of them is full.

        Raises Refused during the hold, because the restore has dropped any subscription made after the backup.
        """
        if self.is_held:
            hint = "start the subscribers, and check their subscriptions with `covey cluster resume --plan`"
            raise covey.Refused(f"no durable event is accepted: {HELD}", hint, hold=True)
        queues = self.table.subscriptions.find_queues(event.topic)
        if not queues:
            return Delivery(Published(event.job_id, created=False, queues=[], no_subscriber=True))
        lacking = [each for each in queues if isinstance(self.table.jobs.get((each, event.job_id)), Cancelled | None)]
        job = self._build_job(event)
        size = job.count_bytes(("", event.job_id))  # This leaves out the queue's name, which differs.
        full_queues = self.limits.list_full_queues(lacking, size)
        if full_queues:
            return Delivery(Published(event.job_id, created=False, queues=[]), full_queues)
        if lacking:
            self._add_to_queues(lacking, event.job_id, job, size)
        return Delivery(Published(event.job_id, created=bool(lacking), queues=queues))

    def _add_to_queues(self, queues: list[str], job_id: str, job: Ready, size: int) -> None:
        """Add a copy of an event's job, which takes `size` bytes, to each queue. A large body is stored only once."""
        share = self.table.usage.jobs
        if job.body.size >= MIN_SHARED_BYTES:
            digest = blake2b(job.data, digest_size=16).hexdigest()
            job = replace(job, body=replace(job.body, shared=digest))
            share.add("", size)  # A shared body counts for no queue, and each copy only with its overhead.
            size = OVERHEAD_BYTES
        for queue in queues:
            share.add(queue, size)
            spec = replace(job.spec, number=self.table.last_number + 1)
            self.table.move((queue, job_id), replace(job, spec=spec))

    def add_plain_events(self, pattern: str, events: list[Publication]) -> tuple[int, set[str]]:
        """Add events that have arrived for a pattern. Return the number of new jobs, and the queues without room."""
        count = 0
        full_queues = set()
        for event in events:
            for queue in self.table.subscriptions.find_queues_by_pattern(event.topic, pattern):
                key = queue, event.job_id
                job = self._build_job(event)
                if self.limits.take_room(key, job.count_bytes(key)):
                    self.table.move(key, job)
                    count += 1
                else:
                    full_queues.add(queue)
        return count, full_queues

    def _build_job(self, event: Publication) -> Ready:
        """Return an event as the newest job. Its attempts and timeout are left to the workers."""
        spec = Spec(number=self.table.last_number + 1, created=self.table.now, topic=event.topic, key=event.key)
        return Ready(spec, NO_HISTORY, self.table.now, Body(len(event.data), event.data))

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
        owned_queues = defaults.list_owned_queues(queue) if defaults else []
        is_stopping = leaving and sequence > 1  # A worker that leaves in its first exchange only reserves the queue.
        if owner and not is_stopping:
            self._check_takeovers(owned_queues, owner)
        lease = self._renew_lease(queue, worker, sequence)
        lease.has_left = leaving
        if owner and is_stopping:
            self._note_stop_of_last_worker(queue, owner)
        elif owner:
            for name in owned_queues:
                self.table.owners.renew(name, owner, self.table.uptime)
        lease.defaults = defaults
        lost = self._apply_report(queue, worker, running, outcomes)
        self.cancel_replaced(queue)
        lease.cancelled_ids &= {claim.id for claim in lost}
        cancelled = [each for each in lost if each.id in lease.cancelled_ids or self._is_cancelled(queue, worker, each)]
        if leaving or not self.can_hand_out(queue):
            return Exchanged([], lost, cancelled)
        return Exchanged(hand_out(self.table, queue, Holder(worker, sequence), take, defaults), lost, cancelled)

    def hand_out_again(
        self, queue: str, holder: Holder, ids: Sequence[str], defaults: JobDefaults | None
    ) -> list[Assignment]:
        """Take back the jobs of an exchange whose response is not sent yet, and hand out as many of the first ones."""
        # A later exchange of the worker has released them all, so nothing is handed out under an outdated claim.
        held_ids = [job_id for job_id in ids if self._is_running(queue, holder.worker, Claim(job_id, holder.claim))]
        for job_id in held_ids:
            self._attempts.release((queue, job_id))
        self.cancel_replaced(queue)
        if not held_ids or not self.can_hand_out(queue):
            return []
        return hand_out(self.table, queue, holder, len(held_ids), defaults)

    def _check_takeovers(self, queues: Sequence[str], owner: str) -> None:
        """Raise Refused unless `owner` has or may take each of these queues."""
        for name in queues:
            if self.table.owners.is_foreign(name, owner):
                self.table.owners.check_takeover(name, owner, self.table.uptime, has_contents=self._has_contents(name))

    def _apply_report(
        self, queue: str, worker: str, running: Sequence[Claim], outcomes: Sequence[Outcome]
    ) -> list[Claim]:
        """Record a worker's outcomes, and release the jobs that it omits. Return the claims that it no longer has."""
        lease = self.table.queues[queue].workers[worker]
        lost = [
            Claim(claim.id, claim.claim)
            for claim in (*running, *outcomes)
            if not self._attempts.recognise((queue, claim.id), worker, claim, lease.defaults)
        ]
        for outcome in outcomes:
            if self._is_running(queue, worker, outcome):  # Otherwise the outcome is a repetition, or comes too late.
                self._attempts.record_outcome((queue, outcome.id), outcome)
        kept = [claim for claim in running if self._is_running(queue, worker, claim)]
        for job_id in sorted(lease.job_ids - {claim.id for claim in kept}):
            self._attempts.release((queue, job_id))
        if lease.kept_turns:
            self.table.queues[queue].release_turns(lease, {claim.id for claim in running})
        staged = [claim for claim in kept if isinstance(claim, HeldClaim)]
        for claim in staged:
            if claim.is_unrepeatable:
                self.table.mark_unrepeatable((queue, claim.id))
        lease.prefetched = frozenset(claim.id for claim in staged if claim.is_prefetched)
        lease.is_shared = len(lease.job_ids) > 1
        self._note_progress(queue, worker, running)
        return lost

    def _note_progress(self, queue: str, worker: str, claims: Sequence[Claim]) -> None:
        """Note the progress of the jobs that a worker runs, or that it ran when they were cancelled."""
        for claim in claims:
            if not isinstance(claim, HeldClaim) or claim.progress is None:
                continue
            if self._is_running(queue, worker, claim) or self._is_cancelled(queue, worker, claim):
                self.table.note_progress((queue, claim.id), claim.progress)

    def _is_cancelled(self, queue: str, worker: str, claim: Claim) -> bool:
        """Return whether a job is cancelled, and was last held under the claim that a worker reports."""
        job = self.table.jobs.get((queue, claim.id))
        if not isinstance(job, Cancelled) or job.latest_holder is None:
            return False
        # The claim of a job that has started under an offer exceeds its holder's.
        return job.latest_holder.worker == worker and job.latest_holder.claim <= claim.claim

    def _is_running(self, queue: str, worker: str, claim: Claim) -> bool:
        """Return whether a job is running under the claim that a worker reports."""
        job = self.table.jobs.get((queue, claim.id))
        return isinstance(job, Running) and job.has_claim(worker, claim)

    def reject(self, key: JobKey, holder: Holder, reason: str) -> None:
        """Fail a job that `holder` was to get, but whose body cannot be sent."""
        self._attempts.reject(key, holder, reason)

    def _renew_lease(self, queue: str, worker: str, sequence: int) -> Lease:
        """Create or extend a worker's lease. Raises QueueFull at a limit, or Refused for an outdated `sequence`."""
        workers = self.limits.require_queue(queue).workers
        if worker not in workers:
            self.limits.check_new_worker(queue)
        lease = workers.setdefault(worker, Lease(expiry=self.table.uptime))
        # A delayed request does not list the jobs assigned since it was sent, so `exchange` would release those jobs.
        if sequence <= lease.sequence:
            raise covey.Refused(f"this worker has already made exchange {lease.sequence}", "use a higher `sequence`")
        lease.sequence = sequence
        lease.expiry = self.table.uptime + LEASE_SECONDS
        return lease

    def _note_stop_of_last_worker(self, queue: str, owner: str) -> None:
        """Note that a queue's owner no longer runs, if none of its workers is left."""
        leases = self.table.queues[queue].workers.values()
        is_working = any(lease.owner == owner and not lease.has_left for lease in leases)
        if not is_working and self.table.owners.texts.get(queue) == owner:
            self.table.owners.note_stop(queue, self.table.uptime)

    # --- keys ---

    def cancel_replaced(self, name: str) -> None:
        """Cancel a queue's replaced jobs. Of very many, the rest is left to the next ticks."""
        queue = self.table.queues.get(name)
        if queue and queue.is_listed:
            for job_id in queue.turns.list_replaced(MAX_CHANGES_PER_TICK):
                self.cancel((name, job_id))

    def free_id(self, key: JobKey, replaced_key: str | None) -> bool:
        """Return whether a put may try again, after the registry has found its id taken.

        `replaced_key` is the key of a put with `replace`. If another such put has followed the job that has the id,
        this one returns to an earlier version, and is no repetition. That job then makes way for it, in any state.
        Raises NoQuorum while that cannot be told.
        """
        job = self.table.jobs.get(key)
        if job is None or isinstance(job, Cancelled):
            return True
        if job.spec.key != replaced_key:
            return False
        name, job_id = key
        queue = self.table.queues[name]
        if not queue.is_superseded(job.spec):
            if queue.has_unread_done and queue.done_count and not self.is_pending(key):
                raise covey.NoQuorum(f"a new dispatcher is still reading the done jobs of '{name}'", "repeat it")
            return False
        if self.is_pending(key):
            self.cancel(key)
        else:
            self.remove(name, job_id, state=None)
        return True

    def _put_last(self, job: Failed) -> Failed:
        """Return a failed job as the newest of its key. It must not replace those that were put after it."""
        if not job.spec.key:
            return job
        return replace(job, spec=replace(job.spec, number=self.table.last_number + 1, replaces=False))

    # --- time ---

    def tick(self, seconds: float) -> None:
        """Add to the uptime, end the leases, attempts, delays and results that are due, and drop unused queues."""
        self.table.uptime += seconds
        self.expiry.move_due_jobs()
        self.table.owners.forget_idle(self.table.queues)
        for name, queue in list(self.table.queues.items()):
            if queue.is_listed:  # Until then, its workers cannot renew their leases.
                for worker in list(queue.workers):
                    self._enforce_deadlines(name, worker)
                self.cancel_replaced(name)
            if not queue.workers and not self._is_in_use(name):
                del self.table.queues[name]
        self.offers.withdraw_stale()

    def _is_in_use(self, name: str) -> bool:
        """Whether a queue has anything but workers."""
        return self._has_contents(name) or name in self.table.paused.texts

    def _has_contents(self, name: str) -> bool:
        """Whether a queue has jobs or subscriptions."""
        if name not in self.table.queues:
            return False
        return self.table.queues[name].has_jobs or bool(self.table.subscriptions.of_queue(name))

    def _enforce_deadlines(self, queue: str, worker: str) -> None:
        """Revoke a worker's jobs that have timed out. If its lease has expired, revoke all and remove the worker."""
        lease = self.table.queues[queue].workers[worker]
        for job_id, deadline in list(lease.deadlines.items()):
            if deadline <= self.table.uptime:
                self._revoke((queue, job_id), JobError(covey.Timeout.code, "the job exceeded its timeout"), delay=None)
        if lease.expiry <= self.table.uptime:
            if lease.job_ids:
                self._share_blame(lease, worker)
            error = JobError(covey.WorkerLost.code, f"the worker {worker} stopped responding")
            for job_id in list(lease.job_ids):
                self._revoke((queue, job_id), error, delay=0.0)
            self.table.queues[queue].release_turns(lease)
            del self.table.queues[queue].workers[worker]

    def _revoke(self, key: JobKey, error: JobError, delay: float | None) -> None:
        """Take a job from a silent worker. During the hold, the claim comes from a backup, and the error is ignored."""
        if self.is_held:
            self._attempts.revoke_restored(key)
        else:
            self._attempts.revoke(key, error, delay)

    def _share_blame(self, lease: Lease, worker: str) -> None:
        """If a silent worker's process runs jobs of other queues too, note that none of them is the only suspect."""
        for queue, job_id in self.table.jobs_beside(worker):
            neighbour = self.table.get_running((queue, job_id)).holder.worker
            self.table.queues[queue].workers[neighbour].is_shared = True  # Its lease ends a little later.
            lease.is_shared = True

    # --- operators ---

    def pause(self, queue: str, is_paused: bool) -> bool:
        """Stop or resume handing out a queue's jobs, and return whether that is a change. Raises QueueFull."""
        was_paused = queue in self.table.paused.texts
        if is_paused:
            self.limits.require_queue(queue)
            self.table.paused.set(queue, "")
            self.table.offers.discard(queue)
        else:
            self.table.paused.discard(queue)
        return is_paused != was_paused

    def disown(self, queue: str) -> str | None:
        """Let any app claim a queue, and return the owner that it had, if any. Raises Refused while that one runs."""
        return self.table.owners.disown(queue, self.table.uptime)

    def retry(self, queue: str, job_id: str | None, cutoff: Cutoff | None = None, failing: bool = False) -> Changed:
        """Make one job ready again, or else the oldest failed ones, or with `failing` the delayed that keep failing.

        A failed job gets all its attempts back, and goes behind the other jobs of its key. A delayed one keeps its
        count and its error, so that it is reported until it has succeeded.
        """
        state: State = "delayed" if failing else "failed"
        if job_id is not None:
            state = self._find_retriable(queue, job_id).state
        keys, total = self._select(queue, job_id, state, MAX_JOBS_PER_CALL, cutoff, failing)
        for count, key in enumerate(keys):
            job = self.table.jobs[key]
            if not isinstance(job, Runnable):  # Undecodable jobs rank last, so nothing that can be retried remains.
                return Changed(count, 0)
            if isinstance(job, Failed):
                self.table.move(key, self._put_last(job).to_ready(History(reporter=job.history.reporter)))
            else:
                self.table.move(key, job.to_ready(job.history))
        return Changed(len(keys), total - len(keys))

    def _find_retriable(self, queue: str, job_id: str) -> Delayed | Failed:
        """Return a job that has failed, or is delayed after an error. Raises JobNotFound, or Refused for any other."""
        job = self.find(queue, job_id)
        if isinstance(job, Undecodable):
            raise covey.Refused(f"the job {job_id!r} cannot be decoded", "remove it")
        if not isinstance(job, Delayed | Failed) or job.history.error is None:
            hint = "only a job that has failed, or is delayed after an error, can be retried"
            raise covey.Refused(f"the job {job_id!r} is {job.state}", hint)
        return job

    def cancel(self, key: JobKey, may_keep: bool = True) -> bool:
        """Cancel a job, and return False if it has ended already. Raises JobNotFound.

        The job is kept in the results' share. It is removed if that has no room, or without `may_keep`.
        """
        queue, job_id = key
        self.find(queue, job_id)
        if not self.is_pending(key):
            return False
        self.table.keep_turn(key)
        pending = self.table.get_runnable(key)
        if isinstance(pending, Running):
            self.table.queues[queue].workers[pending.holder.worker].cancelled_ids.add(job_id)
        job = pending.to_cancelled()
        share = self.table.usage.results
        if may_keep and self.limits.has_room(share, queue, job.count_bytes(key)):
            share.add(queue, job.count_bytes(key))
            self.table.move(key, job)
        else:
            self.table.delete(key)
        return True

    def remove(self, queue: str, job_id: str | None, state: State | None, cutoff: Cutoff | None = None) -> Changed:
        """Remove one job, or else the oldest in a state or in any."""
        keys, total = self._select(queue, job_id, state, MAX_JOBS_PER_CALL, cutoff)
        for key in keys:
            self.table.keep_turn(key)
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
        """Return the keys of the first `limit` jobs that match, and how many match regardless of `limit` and `cutoff`.

        None matches any id or state. `failing` leaves only the jobs that keep failing, and `cutoff` only those that an
        earlier listing has shown. Raises JobNotFound for an unknown id.
        """
        states = (state,) if state else STATES
        if job_id is not None:
            return ([(queue, job_id)], 1) if self.find(queue, job_id).state in states else ([], 0)
        if queue not in self.table.queues:
            return [], 0

        def precedes_cutoff(candidate_id: str) -> bool:
            return self.table.jobs[queue, candidate_id].precedes(cutoff, state)

        rankings = self.table.rankings(queue, failing)
        keys: list[JobKey] = []
        for each in states:
            keys += [(queue, found) for found in rankings[each].first(limit - len(keys), accepts=precedes_cutoff)]
        if failing:
            return keys, sum(len(rankings[each]) for each in states)
        return keys, sum(map(self.table.queues[queue].count, states))  # This includes done jobs that are not in memory.

    # --- queries ---

    def summarize(self, key: JobKey) -> JobSummary:
        """Return a job as a list shows it; raises JobNotFound."""
        self.find(*key)
        return self.table.summarize(key)

    def find(self, queue: str, job_id: str) -> QueuedJob:
        """Return a job; raises JobNotFound."""
        if (queue, job_id) not in self.table.jobs:
            raise covey.JobNotFound(f"the queue {queue!r} has no job {job_id!r}", "it may have expired or been removed")
        return self.table.jobs[queue, job_id]

    def is_pending(self, key: JobKey) -> bool:
        """Whether a job exists and has yet to finish."""
        return isinstance(self.table.jobs.get(key), Ready | Delayed | Running)

    def can_hand_out(self, queue: str) -> bool:
        """Whether a worker would get a job now."""
        return not self.is_held and queue not in self.table.paused.texts and self.count_ready(queue) > 0

    def may_hand_out_next(self, queue: str) -> bool:
        """Whether a worker would get a job now, or might once its outcomes have passed on the turns of their keys."""
        return self.can_hand_out(queue) or (queue in self.table.queues and self.table.queues[queue].turns.held_up > 0)

    def has_backlog_without_keys(self, queue: str, count: int) -> bool:
        """Whether a queue has at least `count` ready jobs, and no job that waits or runs has a key."""
        return self.count_ready(queue) >= max(count, 1) and self.table.queues[queue].turns.is_empty

    def count_ready(self, queue: str) -> int:
        """Return the number of a queue's ready jobs that no key holds up."""
        found = self.table.queues.get(queue)
        return len(found.by_state["ready"]) - found.turns.held_up if found else 0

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
            keys = self._select_newest(queue, state, limit, failing)
        summaries = [self.table.summarize(key) for key in keys]
        return JobList(summaries, total, Cutoff(self.table.last_number, self.table.now))

    def _select_newest(self, queue: str, state: State | None, limit: int, failing: bool) -> list[JobKey]:
        """Return the keys of the `limit` matching jobs that changed their state last. The filters are `_select`'s."""

        def time_of_change(key: JobKey) -> tuple[float, int]:
            return self.table.jobs[key].since, self.table.jobs[key].spec.number

        rankings = self.table.rankings(queue, failing)
        states = (state,) if state else STATES
        matching = ((queue, job_id) for each in states for job_id in rankings[each])
        return heapq.nlargest(limit, matching, key=time_of_change)

    def stats(self) -> Stats:
        """Count the jobs and workers of each queue that has any, has subscriptions or is paused."""
        usage = self.table.usage
        rows = [self._count_queue(name) for name in sorted(self.table.queues)]
        return Stats(
            queues=[row for row in rows if row.workers or self._is_in_use(row.name)],
            bytes=usage.jobs.total,
            limit_bytes=usage.jobs.limit,
            held=self.is_held,
            result_bytes=usage.results.total,
            result_limit_bytes=usage.results.limit,
        )

    def _count_queue(self, name: str) -> QueueStats:
        """Return one queue's statistics. `QueueStats` explains the figures."""
        queue = self.table.queues[name]
        usage = self.table.usage
        counts: dict[str, int] = {state: queue.count(state) for state in STATES}
        next_ids = queue.list_startable(1)
        ready_since = self.table.jobs[name, next_ids[0]].since if next_ids else self.table.now
        waited = max(self.table.now - ready_since, 0.0)  # An earlier dispatcher's clock may have been ahead.
        own_bytes = sum(share.by_queue.get(name, 0) for share in (usage.jobs, usage.plain_events, usage.results))
        return QueueStats(
            name,
            **counts,
            oldest_seconds=waited,
            workers=sum(not lease.has_left for lease in queue.workers.values()),
            bytes=own_bytes + queue.shared_bytes,
            stalled_seconds=min(waited, self.table.uptime - queue.last_start),
            completed_total=queue.completed_total,
            failed_total=queue.failed_total,
            topics=self.table.subscriptions.of_queue(name) or UNSET,
            paused=name in self.table.paused.texts or UNSET,
            expiring=len(queue.expiring),
            held_up=queue.turns.held_up,
            failing=sum(map(len, queue.failing.values())),
        )
