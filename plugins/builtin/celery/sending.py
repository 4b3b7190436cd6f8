"""Turns a message into a job."""

from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from typing import Any

import covey
from celery import current_app

from .connection import call_when_online
from .job_ids import make_job_id
from .messages import pack_message

MAX_ATTEMPTS = 1_000_000
"""The most that a job can have. Only Celery decides when to give up on a task."""

MAX_DELAY_SECONDS = 366 * 86_400
"""The longest that a job can wait. A worker holds the task for the rest of the time."""

EARLIEST_TIME_ZONE = timezone(timedelta(hours=14))
"""Only the worker knows the zone of an `eta` that has none. With this one, it never gets such a task too late."""

RETRY_ID = "covey_job_id"

TRACE = "covey_trace"
"""The property of a delivered message that has its job's trace id. With that, its task's puts may use the reserve."""


def put_message(bus: covey.SyncConnection, message: dict[str, Any], priorities: dict[str, int], timeout: float) -> None:
    """Add a job to each queue in `priorities`. Called again after an error, it adds only the missing ones."""
    headers = message["headers"]
    # Each retry builds a new message, with the same headers for a task, and otherwise with the same properties.
    carried = headers if "task" in headers else message["properties"]
    job_id = carried.pop(RETRY_ID, None) or make_job_id(headers)
    task = current_app.current_worker_task
    cause = (task.request.properties or {}).get(TRACE, "") if task else ""
    options: dict[str, Any] = {"id": job_id, "attempts": MAX_ATTEMPTS, "cause": cause, "give_up_after": timeout}
    try:
        for queue, priority in priorities.items():
            put = partial(bus.queue(queue).put, pack_message(message), priority=priority, **options)
            call_when_online(bus, timeout, partial(put, delay=_compute_delay(headers.get("eta"))))
    except covey.CoveyError:
        carried[RETRY_ID] = job_id
        raise


def _compute_delay(eta: Any) -> float:
    try:
        due = datetime.fromisoformat(eta)
    except TypeError, ValueError:  # The worker reports an invalid one.
        return 0.0
    due = due.replace(tzinfo=due.tzinfo or EARLIEST_TIME_ZONE)
    return min((due - datetime.now(UTC)).total_seconds(), MAX_DELAY_SECONDS)
