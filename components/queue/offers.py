"""Lets the first attempt of a job on an idle queue start before its claim is stored. Pure: no I/O.

An *offer* names an idle worker, and is stored in advance. It says that this worker may have the queue's oldest *new*
job, which is one that a put has added and that has no stored state. The worker gets that job in the response to its
poll. Its next exchange says whether it has started the job, and only then does the attempt count.

A dispatcher that finds an offer therefore keeps that job for the worker too, until the worker says whether it has it.
"""

from covey.components.interfaces.queue import Assignment, JobKey
from msgspec.structs import replace

from .table import JobTable

OFFER_SECONDS = 0.025
"""How long the other idle workers wait for the one that has the offer."""
MAX_AGE_SECONDS = 1.0
"""An offer counts only while its job is this new. After a stall, another dispatcher may have removed or paused it."""
MAX_BODY_BYTES = 64 * 1024
"""The body of a job that starts early is sent twice, so that taps see the start in an exchange."""


class Offers:
    """Each is a note with the worker's id, after a sequence number that no stored claim of that worker exceeds."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._notes = table.offers

    def worker_of(self, name: str) -> str:
        """Return the worker that has a queue's offer, or ""."""
        return self._notes.texts.get(name, "").partition(" ")[2]

    def find_job(self, name: str, worker: str) -> JobKey | None:
        """Return the job that a worker may start under the offer, provided that no commit in progress changes it."""
        if self.worker_of(name) != worker or name in self._table.changed_queues or self._notes.has_changed(name):
            return None
        queue = self._table.queues[name]
        defaults = queue.workers[worker].defaults if worker in queue.workers else None
        if (
            not (defaults and defaults.starts_early)
            or len(queue.by_state["ready"]) != 1
            or self.list_awaited(name, worker)
        ):
            return None
        (job_id,) = queue.by_state["ready"]
        record = self._table.jobs[name, job_id]
        is_fresh = record.is_new and abs(self._table.now - record.created) < MAX_AGE_SECONDS
        is_last_attempt = record.claimed(worker, 0, defaults).attempts == 1
        return (name, job_id) if is_fresh and not is_last_attempt and record.size <= MAX_BODY_BYTES else None

    def use(self, key: JobKey, worker: str) -> Assignment:
        """Keep a job for the worker that has the offer, and return it as the worker's next exchange would."""
        lease = self._table.queues[key[0]].workers[worker]
        record = self._table.jobs[key].claimed(worker, lease.sequence, lease.defaults)
        self._table.move(key, replace(record, is_offer=True), "running")
        self._table.queues[key[0]].last_start = self._table.uptime
        return replace(record.assign(key[1]), claim=lease.sequence + 1)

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

    def list_awaited(self, name: str, worker: str) -> list[str]:
        """Return the ids of the jobs of which a worker has yet to say whether it has them."""
        lease = self._table.queues[name].workers.get(worker) if name in self._table.queues else None
        return [job_id for job_id in lease.deadlines if self._table.jobs[name, job_id].is_offer] if lease else []
