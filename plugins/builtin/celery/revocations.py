"""Keeps a revoked task with a countdown from running.

Workers remember revocations only in memory. Such a task waits in the queue, so it may reach a worker that has started
since. But the workers that heard the revocation have also stored it as the task's result.
"""

import logging
from collections.abc import Mapping
from typing import Any

from celery import current_app, states
from celery.backends.base import DisabledBackend
from celery.worker.state import revoked

log = logging.getLogger(__name__)


def recall_revocation(headers: Mapping[str, Any]) -> None:
    """Tell this process's worker if the result backend has a task with a countdown as revoked."""
    task_id = headers.get("id")
    if not (task_id and headers.get("eta")) or isinstance(current_app.backend, DisabledBackend):
        return
    try:
        if current_app.backend.get_state(task_id) == states.REVOKED:
            revoked.add(task_id)
    except Exception as error:  # Each backend has its own errors, and none of them may lose the task.
        log.warning("cannot read whether the task %s is revoked: %s", task_id, error)
