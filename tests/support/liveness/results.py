"""Complete results of `liveness` as plain data, for fake buses."""

from typing import Any


def liveness_status(**fields: Any) -> dict[str, Any]:
    """Return the status of node 1, which leads a view of its own. Keyword arguments replace fields."""
    members = [{"number": 1, "boot_id": "b", "state": "online", "name": "n1"}]
    return {
        "state": "member",
        "view": {"id": [2, 4], "members": members, "hash": "", "at": None},
        "quorate": True,
        "frozen": False,
        "leader": {"epoch": 2, "node": 1},
        "leading": True,
        "since_s": 1.0,
        "suspects": [],
        "networks": {},
        "peers": [],
        "tasks_failed": [],
        "late_steps": 0,
        "waits_s": 0.0,
        "probes": {},
        "not_understood": {},
    } | fields
