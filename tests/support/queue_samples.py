"""Responses of the queue component, as they are sent."""

from typing import Any


def queue_stats(name: str, **changes: Any) -> dict[str, Any]:
    counts = {"ready": 7, "delayed": 0, "running": 2, "failed": 1, "done": 4}
    progress = {"stalled_seconds": 0.0, "completed_total": 4, "failed_total": 1, "failing": 0}
    return {"name": name, **counts, **progress, "oldest_seconds": 90.0, "workers": 3, "bytes": 500} | changes


def stats(*queues: dict[str, Any], **changes: Any) -> dict[str, Any]:
    return {"queues": list(queues), "bytes": 500, "limit_bytes": 1000, "held": False} | changes


def failed_job(job_id: str, message: str = "broken") -> dict[str, Any]:
    job = {"queue": "mail", "id": job_id, "state": "failed", "attempt": 5, "attempts": 5, "worker": None}
    times = {"created": 1.7e9, "since": 1.7e9, "due": None, "timeout": None}
    return job | times | {"error": {"code": "app.error", "message": message}}
