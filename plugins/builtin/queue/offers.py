"""Lets the first attempt of a job on an idle queue start before its claim is stored. Pure: no I/O.

An *offer* names an idle worker, and is stored in advance. It says that this worker may have the queue's oldest *new*
job, which is one that a put has added and that has no stored state. The dispatcher stores the claim a little later.

A dispatcher that finds an offer therefore gives that job to the worker, until the worker says whether it has it.
"""

from __future__ import annotations

from covey.components.interfaces.queue import JobKey
from msgspec.structs import replace

from .table import JobTable

OFFER_SECONDS = 0.025
"""How long the other idle workers wait for the one that has the offer."""
MAX_AGE_SECONDS = 1.0
"""An offer counts only while its job is this new. After a stall, another dispatcher may have removed or paused it."""


class Offers:
    """Each is a note with the worker's id, after a sequence number that no stored claim of that worker exceeds."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._notes = table.offers

    def worker_of(self, name: str) -> str:
        """Return the worker that has a queue's offer, or ""."""
        return self._notes.texts.get(name, "").partition(" ")[2]

    def find_job(self, name: str, worker: str, sequence: int) -> str | None:
        """Return the job that an exchange could get under the offer, provided that no commit in progress changes it."""
        if self.worker_of(name) != worker or name in self._table.changed_queues or self._notes.has_changed(name):
            return None
        queue = self._table.queues[name]
        lease = queue.workers.get(worker)
        # An exchange in between may have told another dispatcher that the worker does not have the job.
        if lease is None or sequence != lease.sequence + 1 or len(queue.by_state["ready"]) != 1:
            return None
        (job_id,) = queue.by_state["ready"]
        record = self._table.jobs[name, job_id]
        return job_id if record.is_new and abs(self._table.now - record.created) < MAX_AGE_SECONDS else None

    def update(self, name: str, worker: str, has_new_claims: bool) -> None:
        """After a worker's exchange, give the offer to the least busy of the workers that have a free slot."""
        workers = self._table.queues[name].workers
        current = self.worker_of(name)
        is_outdated = current == worker and has_new_claims
        lease = workers.get(current)
        if lease and lease.has_free_slot and not is_outdated and len(lease.deadlines) <= len(workers[worker].deadlines):
            return
        loads = [(len(lease.deadlines), each) for each, lease in workers.items() if lease.has_free_slot]
        if not loads or name in self._table.paused.texts:
            self._notes.discard(name)
        elif (chosen := min(loads)[1]) != current or is_outdated:
            self._notes.set(name, f"{workers[chosen].sequence} {chosen}")

    def withdraw_stale(self) -> None:
        """Withdraw the offers of the workers whose leases have ended."""
        for name in list(self._notes.texts):
            queue = self._table.queues.get(name)
            if queue is None or (queue.is_listed and self.worker_of(name) not in queue.workers):
                self._notes.discard(name)

    def inherit(self, name: str, oldest_new: JobKey | None) -> None:
        """Turn an earlier dispatcher's offer into a claim on the oldest new job that it has left."""
        sequence, _, worker = self._notes.texts.get(name, "").partition(" ")
        if oldest_new and worker and sequence.isdecimal():
            record = self._table.jobs[oldest_new].claimed(worker, int(sequence), None)
            self._table.move(oldest_new, replace(record, is_offer=True), "running")
        self._notes.discard(name)

    def awaits(self, name: str, worker: str) -> bool:
        """Return whether a worker has yet to say whether it has an inherited job."""
        lease = self._table.queues[name].workers.get(worker) if name in self._table.queues else None
        return lease is not None and any(self._table.jobs[name, job_id].is_offer for job_id in lease.deadlines)
