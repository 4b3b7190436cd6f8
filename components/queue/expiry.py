"""When delays end, and when finished jobs are deleted. Pure: no I/O.

Done jobs are only in the registry. To find the expired ones, the dispatcher *sweeps* a queue: it reads all its done
jobs into the table, a page at a time.
"""

from .job_keys import MAX_QUEUES
from .table import JobTable

MAX_CHANGES_PER_TICK = 2000
KEEP_SECONDS = 3600.0
CROWDED_KEEP_SECONDS = 300.0
CROWDED_FRACTION = 0.7
"""Beyond this part of their share or of the limit on queues, jobs expire sooner, to make room for new ones."""
SWEEP_PAUSE_SECONDS = 0.0005
"""The least time between two sweeps of a queue, for each of its done jobs. It limits the cost of their expiry."""


class Expiry:
    """Changes the jobs of a table whose time has come."""

    def __init__(self, table: JobTable) -> None:
        self._table = table

    def move_due_jobs(self) -> None:
        """Make jobs ready whose delay has passed, and delete expired ones. The queues share `MAX_CHANGES_PER_TICK`."""
        listed = (name for name, queue in self._table.queues.items() if queue.is_listed)
        busy = [name for name in listed if self._find_due(name, 1) or self._find_expired(name, 1)]
        for name in busy:
            count = max(MAX_CHANGES_PER_TICK // len(busy), 1)
            for job_id in self._find_expired(name, count):
                self._table.delete((name, job_id))
            for job_id in self._find_due(name, count):
                job = self._table.get_runnable((name, job_id))
                self._table.move((name, job_id), job.to_ready(job.history))

    def _find_due(self, name: str, count: int) -> list[str]:
        """Return the ids of up to `count` of a queue's jobs whose delay has passed."""
        return self._table.queues[name].by_state["delayed"].first(count, max_rank=self._table.now)

    def _find_expired(self, name: str, count: int) -> list[str]:
        """Return the ids of a queue's expired jobs in memory: up to `count` each of failed, done and cancelled."""
        queue = self._table.queues[name]
        share = self._table.usage.jobs
        is_crowded = share.total > share.limit * CROWDED_FRACTION
        expired = queue.expiring.first(count, max_rank=self._compute_horizon(is_crowded))
        for ranking in (queue.by_state["done"], queue.by_state["cancelled"]):
            if ranking:
                expired += ranking.first(count, max_rank=self._compute_done_horizon(name))
        return expired

    def _compute_horizon(self, is_crowded: bool) -> float:
        """Return the *horizon*: a job that finished at or before this time has expired."""
        return self._table.now - (CROWDED_KEEP_SECONDS if is_crowded else KEEP_SECONDS)

    def _compute_done_horizon(self, name: str) -> float:
        """Return the horizon of a queue's done jobs. They go sooner if their bytes or the queue's place are needed."""
        share = self._table.usage.results
        lacks_bytes = share.total > share.limit * CROWDED_FRACTION
        lacks_queues = len(self._table.queues) > MAX_QUEUES * CROWDED_FRACTION
        would_free_queue = lacks_queues and self._table.queues[name].is_finished
        return self._compute_horizon(is_crowded=lacks_bytes or would_free_queue)

    def list_queues_to_sweep(self) -> list[str]:
        """Return the queues that may have expired done jobs, and whose last sweep is long enough ago."""
        return [
            name
            for name, queue in self._table.queues.items()
            if queue.done_count
            and queue.sweep_at <= self._table.uptime
            and queue.oldest_done <= self._compute_done_horizon(name)
        ]

    def expire_done(self, name: str) -> float:
        """Delete a queue's expired done jobs in memory. Return when the oldest other one was done, or else now."""
        done = self._table.queues[name].by_state["done"]
        for job_id in done.first(len(done), max_rank=self._compute_done_horizon(name)):
            self._table.delete((name, job_id))
        return next((self._table.jobs[name, job_id].since for job_id in done.first(1)), self._table.now)

    def note_sweep(self, name: str, oldest_done: float) -> None:
        """Note that a queue was swept, and when the oldest job that remains was done."""
        queue = self._table.queues[name]
        queue.oldest_done = oldest_done
        queue.has_unread_done = False
        queue.sweep_at = self._table.uptime + queue.done_count * SWEEP_PAUSE_SECONDS
