"""Waits until all nodes are ready, for `covey cluster wait-for ready` and `covey lab up`."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from ...components.diagnostics.readiness import (
    CALL_TIMEOUT_SECONDS,
    Obstacle,
    describe_obstacles,
    find_obstacles,
    only_failures,
)
from ...components.interfaces.health import ClusterStatus
from ..core.session import Session
from ..core.waiting import poll_until


class Readiness(NamedTuple):
    """A cluster status, and what kept nodes from being ready at that time."""

    status: ClusterStatus
    obstacles: list[Obstacle]

    def describe(self) -> str:
        """Summarise the obstacles in one line."""
        return describe_obstacles(self.obstacles) or "all nodes are ready"


async def poll_until_ready(
    session: Session, report: Callable[[str], None] | None = None, *, allow_failed: bool = False
) -> Readiness:
    """Return once all nodes are ready, or with `allow_failed`, once only failed plugins remain. Raises Timeout."""
    # A check names an unresponsive node only after its call has timed out, so that must happen within --timeout.
    call_timeout = min(CALL_TIMEOUT_SECONDS, max(round(session.timeout / 3, 2), 0.01))

    async def fetch() -> Readiness:
        status = await session.dcm().cluster_status()
        return Readiness(status, await find_obstacles(session.bus, status, timeout=call_timeout))

    def is_done(result: Readiness) -> bool:
        return only_failures(result.obstacles) if allow_failed else not result.obstacles

    return await poll_until(session, fetch, Readiness.describe, is_done, "all nodes to be ready", report)
