"""The samples of the job queues."""

from covey.components.interfaces.queue import STATES, Stats

from .series import Samples

MAX_QUEUES = 500
"""Programs choose the names of queues, so the number of their series needs a limit."""


def add_queues(samples: Samples, stats: Stats) -> None:
    """Add the totals, and the queues with the most jobs that wait or have failed."""
    samples.add("covey_queues_size_bytes", stats.bytes)
    samples.add("covey_queues_limit_bytes", stats.limit_bytes)
    queues = sorted(stats.queues, key=lambda queue: queue.ready + queue.failed, reverse=True)
    samples.add("covey_queues_omitted", len(queues[MAX_QUEUES:]))
    for queue in queues[:MAX_QUEUES]:
        for state in STATES:
            count = getattr(queue, state) - (queue.expiring if state == "failed" else 0)  # These must page nobody.
            samples.add("covey_queue_jobs", count, queue.name, state)
        samples.add("covey_queue_oldest_age_seconds", queue.oldest_seconds, queue.name)
        samples.add("covey_queue_workers", queue.workers, queue.name)
        samples.add("covey_queue_jobs_completed", queue.completed_total, queue.name)
        samples.add("covey_queue_jobs_failed", queue.failed_total, queue.name)
