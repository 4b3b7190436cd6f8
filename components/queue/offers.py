"""Lets a job on an idle queue start before its claim is stored, which halves the time to its start. Pure: no I/O.

An *offer* names an idle worker, and is stored in advance. It says that this worker may have the queue's oldest *new*
job, which is a ready one that a put has added and that has no stored state. The worker gets that job in the response to
its poll, and the job is `Offered` until the worker's next exchange says whether it has started it.

A dispatcher that finds a stored offer cannot know whether it was used. So it makes that same job `Offered`. A job with
a key does not count as new, because that dispatcher could not tell whether it has had its turn.

An offer is stored as the text "SEQUENCE WORKER". No stored claim of the worker exceeds that sequence number.
"""

import math
from collections.abc import Iterable, Sequence

from covey.components.interfaces.queue import Claim, Exchanged, HeldClaim, JobKey, Outcome

from .jobs import Holder, Offered, Ready
from .table import JobTable, Lease

MAX_AGE_SECONDS = 1.0
"""An offer covers a job only while that is this new. After a stall, another dispatcher may have removed it."""
MAX_BODY_BYTES = 64 * 1024
"""The body of a job that starts early is sent twice, so that taps see the start in an exchange."""


def list_confirmed(
    offered_ids: Sequence[str], running: Sequence[Claim], outcomes: Sequence[Outcome], response: Exchanged
) -> list[str]:
    """Return those of a worker's `Offered` jobs that it still runs after an exchange with this response."""
    kept_ids = {claim.id for claim in running} - {claim.id for claim in (*outcomes, *response.lost)}
    return [job_id for job_id in offered_ids if job_id in kept_ids]


def has_other_news(running: Sequence[Claim], outcomes: Sequence[Outcome], response: Exchanged) -> bool:
    """Return whether an exchange has more to store than the starts that an offer covers."""
    has_unrepeatable_job = any(isinstance(claim, HeldClaim) and claim.is_unrepeatable for claim in running)
    return has_unrepeatable_job or bool(outcomes or response.jobs or response.lost)


class Offers:
    """The rules for the offers in a table."""

    def __init__(self, table: JobTable) -> None:
        self._table = table

    def find_worker(self, name: str) -> str | None:
        """Return the worker that has a queue's offer."""
        holder = self._read(name)
        return holder.worker if holder else None

    def list_unconfirmed(self, name: str, worker: str) -> list[str]:
        """Return the ids of the jobs of which a worker has yet to say whether it has them."""
        lease = self._find_lease(name, worker)
        job_ids = lease.job_ids if lease else ()
        return [job_id for job_id in job_ids if isinstance(self._table.jobs[name, job_id], Offered)]

    # --- making and withdrawing an offer ---

    def update(self, name: str, worker: str, *, has_free_slot: bool, has_new_claims: bool) -> None:
        """After a worker's exchange, give the offer to the least busy of the workers that want it."""
        leases = self._table.queues[name].workers
        leases[worker].wants_offer = has_free_slot and self._may_start_early(name, leases[worker])
        loads = {each: len(lease.job_ids) for each, lease in leases.items() if lease.wants_offer}
        if not loads or name in self._table.paused.texts:
            self._table.offers.discard(name)
            return
        current = self.find_worker(name)
        chosen = min(loads, key=lambda each: (loads[each], each != current))  # Moving the offer costs a write.
        has_outdated_sequence = chosen == worker and has_new_claims
        if chosen != current or has_outdated_sequence:
            self._table.offers.set(name, f"{leases[chosen].sequence} {chosen}")
            self._table.changed_queues.add(name)

    def _may_start_early(self, name: str, lease: Lease) -> bool:
        """Return whether a worker takes jobs from its polls, and may have one more."""
        if lease.has_left or not (lease.defaults and lease.defaults.starts_early):
            return False
        return not any(self._table.jobs[name, job_id].runs_alone for job_id in lease.job_ids)

    def withdraw_stale(self) -> None:
        """Withdraw the offers of the workers whose leases have ended."""
        for name in list(self._table.offers.texts):
            is_yet_to_inherit = name in self._table.queues and not self._table.queues[name].is_listed
            if not is_yet_to_inherit and self._find_lease(name, self.find_worker(name)) is None:
                self._table.offers.discard(name)

    # --- using an offer ---

    def find_job(self, name: str, worker: str) -> tuple[JobKey, Offered] | None:
        """Return the job that a worker may start under its offer, as `use` is to store it."""
        lease = self._find_lease(name, worker)
        if lease is None or self.find_worker(name) != worker or self.list_unconfirmed(name, worker):
            return None
        if lease.owner and self._table.owners.is_foreign(name, lease.owner):
            return None
        key = self._find_only_new_job(name)
        if key is None or self._table.jobs[key].spec.key:
            return None
        # The claim will be that of the worker's next exchange, which follows its latest `sequence`.
        job = self._table.get_runnable(key).to_offered(Holder(worker, lease.sequence), lease.defaults)
        if job.spec.attempts == 1:  # If the worker were lost, nobody would know whether the job has started.
            return None
        is_fresh = abs(self._table.now - job.spec.created) < MAX_AGE_SECONDS  # The clock may have been set back.
        return (key, job) if is_fresh and job.body.size <= MAX_BODY_BYTES else None

    def _find_only_new_job(self, name: str) -> JobKey | None:
        """Return a queue's only ready job, if it was put after the queue's last change was stored.

        Another dispatcher then finds the offer, and this job as the oldest new one.

        The same condition protects priority. The dispatcher learns of puts in their order. This put came after the
        commit that ended the worker's previous job, so all puts of that earlier job are known, and would be ready too.
        """
        queue = self._table.queues[name]
        if name in self._table.changed_queues or queue.last_put <= queue.last_commit:
            return None
        ready = queue.by_state["ready"]
        return (name, next(iter(ready))) if len(ready) == 1 else None

    def use(self, key: JobKey, job: Offered) -> None:
        """Keep a job from `find_job` for its worker."""
        name, _ = key
        self._table.move(key, job)
        self._table.queues[name].last_start = self._table.uptime

    def begin_commit(self, names: Iterable[str]) -> None:
        """Suspend the offers of the queues that a commit changes."""
        self.end_commit(names, math.inf)

    def end_commit(self, names: Iterable[str], revision: float) -> None:
        """Let the offers of the queues that a commit has changed cover the puts after its revision."""
        for name in names:
            if name in self._table.queues:
                self._table.queues[name].last_commit = revision

    # --- after a takeover ---

    def inherit(self, name: str, put_keys: Iterable[JobKey]) -> None:
        """Keep the oldest new job for a stored offer's worker. The jobs of `put_keys` have no stored state."""
        holder = self._read(name)
        ready_jobs = {key: job for key in put_keys if isinstance(job := self._table.jobs.get(key), Ready)}
        new_jobs = {key: job for key, job in ready_jobs.items() if not job.spec.key}
        if holder and new_jobs:
            oldest = min(new_jobs, key=lambda key: new_jobs[key].spec.arrival)
            self._table.move(oldest, new_jobs[oldest].to_offered(holder))
        self._table.offers.discard(name)

    def _read(self, name: str) -> Holder | None:
        """Return the worker and the sequence number of a queue's offer, unless that is missing or malformed."""
        sequence, _, worker = self._table.offers.texts.get(name, "").partition(" ")
        return Holder(worker, int(sequence)) if worker and sequence.isdecimal() else None

    def _find_lease(self, name: str, worker: str | None) -> Lease | None:
        queue = self._table.queues.get(name)
        return queue.workers.get(worker) if queue and worker else None
