"""Queues and jobs as text."""

from typing import TYPE_CHECKING, TypedDict

from covey.bus.text.control_characters import indented_lines, one_line
from covey.bus.text.display_units import format_duration, format_quantity
from covey.bus.text.timestamps import format_time
from covey.bus.text.trace_ids import short_trace_id
from covey.cli.core.output import Block, Fields, Table, format_value, to_json

if TYPE_CHECKING:
    from covey.components.interfaces.queue import JobList, JobOrigin, JobSummary, QueueStats

    from .traced_job import TracedJob


class SubscriptionChange(TypedDict):
    """The topics and patterns to which a command has subscribed a queue, or from which it has unsubscribed it."""

    queue: str
    topics: list[str]


class PauseChange(TypedDict):
    """Whether a queue is paused now, and whether a command has changed that."""

    queue: str
    paused: bool
    changed: bool


def format_job_count(count: int, state: str | None = None) -> str:
    """Return a phrase such as `1 job` or `2 failed jobs`."""
    noun = "job" if count == 1 else "jobs"
    return f"{count:,} {state} {noun}" if state else f"{count:,} {noun}"


def render_queues(queues: list[QueueStats]) -> list[Block]:
    def row(queue: QueueStats) -> tuple[object, ...]:
        counts = [getattr(queue, state) for state in states]
        oldest = format_duration(round(queue.oldest_seconds, 1)) if queue.ready > queue.held_up else None
        held_up = [queue.held_up] if has_held_up else []
        failing = [queue.failing] if has_failing else []
        topics = [one_line(" ".join(queue.topics or ())) or None] if has_topics else []
        name = f"{queue.name} (paused)" if queue.paused else queue.name
        return name, *counts, *held_up, *failing, oldest, queue.workers, format_quantity(queue.bytes, "By"), *topics

    has_topics = any(queue.topics for queue in queues)
    has_failing = any(queue.failing for queue in queues)
    has_held_up = any(queue.held_up for queue in queues)
    states = ["ready", "delayed", "running", "failed", "done"]
    if any(queue.cancelled for queue in queues):
        states.append("cancelled")
    columns = ["queue", *states]
    if has_held_up:
        columns.append("held up")
    if has_failing:
        columns.append("failing")
    columns += ["oldest", "workers", "size"]
    if has_topics:
        columns.append("topics")
    return [Table(tuple(columns), [row(queue) for queue in queues], "no queues")]


def render_jobs(listing: JobList) -> list[Block]:
    def row(job: JobSummary) -> tuple[object, ...]:
        message = one_line(job.error.message) if job.error else None
        worker = job.worker if job.state == "running" else None
        times = (_format_time(job.since), _format_time(job.due))
        priority = [job.priority] if has_priorities else []
        key = [job.key and one_line(job.key), job.waits_for] if has_keys else []
        return (
            job.id,
            job.state,
            *key,
            *priority,
            _format_attempts(job),
            *times,
            *([worker] if has_workers else []),
            message,
        )

    has_workers = any(job.state == "running" for job in listing.jobs)  # The column is wide, and otherwise empty.
    has_priorities = any(job.priority for job in listing.jobs)
    has_keys = any(job.key for job in listing.jobs)
    first_columns = (
        "id",
        "state",
        *(["key", "waits for"] if has_keys else []),
        *(["priority"] if has_priorities else []),
    )
    columns = (*first_columns, "attempts", "since", "due", *(["worker"] if has_workers else []), "error")
    return [Table(columns, [row(job) for job in listing.jobs], "no jobs", has_details=True)]


def render_job(job: TracedJob) -> list[Block]:
    # The data is shown as JSON, so that the string "1" looks different from the number 1.
    data_name, data = ("result", job.result) if job.state == "done" else ("body", job.body)
    fields = {
        "id": job.id,
        "topic": one_line(job.topic) if job.topic else None,
        "key": one_line(job.key) if job.key else None,
        "state": job.state,
        "waits for": job.waits_for and f"{job.waits_for}, which has the same key",
        "progress": _format_progress(job),
        "since": _format_time(job.since),
        "created": _format_time(job.created),
        "due": _format_time(job.due),
        "attempts": _format_attempts(job),
        "priority": job.priority or None,
        "timeout": format_duration(job.timeout) if job.timeout else None,
        "worker": job.worker,
        "trace": job.trace,
        "added by": one_line(job.origin.sender) if job.origin else None,
        "origin": _format_origin(job.origin) if job.origin else None,
        "error": _format_error(job),
        "headers": to_json(job.headers) if job.headers else None,
        data_name: None if job.state == "cancelled" else format_value(data),
    }
    if job.state == "done" and job.error:  # The job succeeded, and `error` says why its result was not stored.
        fields["result"] = "(dropped)"
    blocks: list[Block] = [Fields([(name, value) for name, value in fields.items() if value is not None])]
    if job.error and job.error.traceback:
        blocks += ["", *indented_lines(job.error.traceback)]
    return blocks


def _format_origin(origin: JobOrigin) -> str | None:
    """Return what a job's sender has said about it, if anything."""
    parts = [
        origin.method and f"method {origin.method}",
        origin.caller and f"caller {origin.caller}",
        origin.job and f"job {origin.job}",
        origin.cause and f"trace {short_trace_id(origin.cause)}",
    ]
    if not any(parts):
        return None
    return "as its sender reports: " + one_line(", ".join(filter(None, parts)))


def render_unsubscribed(change: SubscriptionChange) -> list[Block]:
    return [f"unsubscribed {change['queue']} from {one_line(topic)}" for topic in change["topics"]]


def render_pause(change: PauseChange) -> list[Block]:
    if change["changed"]:
        return [f"{'paused' if change['paused'] else 'resumed'} {change['queue']}"]
    return [f"{change['queue']} is {'already' if change['paused'] else 'not'} paused"]


def _format_attempts(job: JobSummary) -> str:
    """Return the attempts used and the attempts allowed, as in `2/5`."""
    return f"{job.attempt}/{job.attempts}"


def _format_progress(job: JobSummary) -> str | None:
    if job.progress is None:
        return None
    message = one_line(job.progress.message)
    return message if job.progress.fraction is None else f"{job.progress.fraction:.0%} {message}"


def _format_time(at: float | None) -> str | None:
    return None if at is None else format_time(at, "seconds")


def _format_error(job: JobSummary) -> str | None:
    return one_line(f"{job.error.code}: {job.error.message}") if job.error else None
