"""Which ready jobs a worker gets. Pure: no I/O.

Those that `turns.py` does not hold up go out by priority, and then by age. The exception is a *suspect*: a job that has
lost several workers, and so `runs_alone`. It gets a worker to itself, so that the next loss shows whether this job is
the cause.
"""

from collections.abc import Sequence

from covey.components.interfaces.queue import Assignment, JobDefaults

from .jobs import Holder, QueuedJob
from .table import JobTable

MAX_HANDOUT_BYTES = 128 * 1024
"""A response ends with the job that reaches this size, so that it crosses a slow line within one call's time."""


def hand_out(table: JobTable, queue: str, holder: Holder, count: int, defaults: JobDefaults | None) -> list[Assignment]:
    """Make up to `count` of a queue's ready jobs running under the holder's claim, and return them without bodies."""
    assignments = []
    size = 0
    for job_id in _choose_jobs(table, queue, holder.worker, count):
        ready = table.get_runnable((queue, job_id))
        running = ready.to_running(holder, ready.history.attempt + 1, defaults)
        table.move((queue, job_id), running)
        table.queues[queue].last_start = table.uptime
        assignments.append(running.assign(job_id))
        size += running.body.size
        if size >= MAX_HANDOUT_BYTES:
            break
    return assignments


def may_overtake(table: JobTable, name: str, chosen: Sequence[QueuedJob]) -> bool:
    """Return whether jobs that were handed out may be the wrong ones, now that the table has the later puts too."""
    if any(job.spec.key for job in chosen):  # Such a put may have replaced the job.
        return True
    lowest = min(job.spec.priority for job in chosen)
    first_ids = table.queues[name].list_startable(1) if name in table.queues else []
    return any(table.jobs[name, job_id].spec.priority > lowest for job_id in first_ids)


def _choose_jobs(table: JobTable, name: str, worker: str, count: int) -> list[str]:
    """Return the ids of up to `count` of a queue's first ready jobs, such that no suspect shares its worker."""

    def is_suspect(job_id: str) -> bool:
        return table.jobs[name, job_id].runs_alone

    queue = table.queues[name]
    running_ids = queue.workers[worker].job_ids
    if any(map(is_suspect, running_ids)):
        return []
    first_ids = queue.list_startable(count)
    if not any(map(is_suspect, first_ids)):
        return first_ids
    if is_suspect(first_ids[0]) and not _has_suspect_in_process(table, worker):
        if not running_ids:
            return first_ids[:1]
        # Under a steady load, no worker would ever be idle. So one takes no more jobs, and the others carry on.
        if worker == queue.find_least_busy_worker():
            return []
    return queue.list_startable(count, accepts=lambda job_id: not is_suspect(job_id))


def _has_suspect_in_process(table: JobTable, worker: str) -> bool:
    """Return whether another worker in this one's process runs a suspect. Two there could not be told apart."""
    return any(table.jobs[key].runs_alone for key in table.jobs_beside(worker))
