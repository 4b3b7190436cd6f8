"""The cluster status that all open pages and `/healthz` share."""

import asyncio
import time
from typing import Any

from covey.cli.core.output import describe_error
from covey.cli.core.session import Session
from covey.components.interfaces.health import ClusterStatus
from covey.errors import CoveyError

from .connection import Connection

STATUS_INTERVAL_SECONDS = 1.0
"""Seconds for which a status is reused."""

TIMEOUT_SECONDS = 3.0
"""Seconds after which a daemon that does not respond counts as lost."""


def error_body(error: CoveyError) -> dict[str, Any]:
    """Return an error as the CLI prints it with `-o json`."""
    return {"schema": "covey/error/1", "error": describe_error(error)}


def stale_reason(status: ClusterStatus) -> str | None:
    """Return why a node's view of the cluster cannot be trusted, or None if it can."""
    if not status.id:
        return "this node is not in a cluster"
    if status.node_state != "online":
        return f"this node is {status.node_state}" + (f": {status.reason}" if status.reason else "")
    if not status.quorate:
        return "this node has no quorum"
    if status.registry.phase in ("offline", "stale"):
        return f"the registry is unavailable: {status.registry.closed_because or 'no server responds'}"
    return None


class Status:
    """Fetches the status on demand, at most once per interval."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lock = asyncio.Lock()
        self._valid_until = 0.0
        self._last: dict[str, Any] = {}

    async def current(self) -> dict[str, Any]:
        """Return `{stale, status}`: the reason or None, and the envelope of `cluster status` if there is one."""
        async with self._lock:
            if time.monotonic() >= self._valid_until:
                try:
                    self._last = await self._connection.run(TIMEOUT_SECONDS, self._fetch)
                except CoveyError as error:
                    self._last = {"stale": f"the daemon is unavailable: {error.message}", "status": None}
                self._valid_until = time.monotonic() + STATUS_INTERVAL_SECONDS
            return self._last

    async def _fetch(self, session: Session) -> dict[str, Any]:
        data = await session.dcm().cluster_status()
        return {"stale": stale_reason(data), "status": session.envelope("cluster.status").wrap(data)}
