"""Turns a message into a job."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from typing import Any

import covey

from .connection import call_when_online
from .job_ids import make_job_id
from .routing import to_covey_name

MAX_ATTEMPTS = 1_000_000
"""The most that a job can have. Only Celery decides when to give up on a task."""

MAX_DELAY_SECONDS = 366 * 86_400
"""The longest that a job can wait. A worker holds the task for the rest of the time."""

EARLIEST_TIME_ZONE = timezone(timedelta(hours=14))
"""Only the worker knows the zone of an `eta` that has none. With this one, it never gets such a task too late."""

RETRY_ID = "covey_job_id"


def put_message(bus: covey.SyncConnection, message: dict[str, Any], queues: set[str], timeout: float) -> None:
    """Add a job to each queue. Called again after an error, it adds only the missing ones."""
    headers = message["headers"]
    # Each retry builds a new message, with the same headers for a task, and otherwise with the same properties.
    carried = headers if "task" in headers else message["properties"]
    job_id = carried.pop(RETRY_ID, None) or make_job_id(headers)
    try:
        for queue in queues:
            delay = _compute_delay(headers.get("eta"))
            put = partial(bus.queue(to_covey_name(queue)).put, id=job_id, attempts=MAX_ATTEMPTS, give_up_after=timeout)
            call_when_online(bus, timeout, partial(put, message, delay=delay))
    except covey.CoveyError:
        carried[RETRY_ID] = job_id
        raise


def _compute_delay(eta: Any) -> float:
    try:
        due = datetime.fromisoformat(eta)
    except (TypeError, ValueError):  # The worker reports an invalid one.
        return 0.0
    due = due.replace(tzinfo=due.tzinfo or EARLIEST_TIME_ZONE)
    return min((due - datetime.now(UTC)).total_seconds(), MAX_DELAY_SECONDS)
