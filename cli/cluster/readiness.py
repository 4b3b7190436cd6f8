"""Waits until all nodes are ready, for `covey cluster wait-for ready` and `covey lab up`."""

from collections.abc import Callable
from typing import NamedTuple

from covey.cli.core.output import print_warning
from covey.cli.core.session import Session
from covey.components.client.cluster_readiness import (
    CALL_TIMEOUT_SECONDS,
    Obstacle,
    describe_obstacles,
    find_obstacles,
    only_failures,
)
from covey.components.interfaces.health import ClusterStatus
from covey.components.operations.operation import TIMEOUT_HINT
from covey.components.operations.waiting import poll_until

FAILED_PLUGIN_HINT = "a failed plugin may never become ready; see `covey plugin why NAME` on its node"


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
    has_warned = False

    async def fetch() -> Readiness:
        status = await session.dcm().cluster_status()
        obstacles = await find_obstacles(session.bus, status, timeout=call_timeout)
        if not allow_failed:
            report_failures([obstacle for obstacle in obstacles if obstacle.failed])
        return Readiness(status, obstacles)

    def report_failures(failures: list[Obstacle]) -> None:
        """Warn of the first failures at once. The wait goes on, because a plugin can recover."""
        nonlocal has_warned
        session.timeout_hint = FAILED_PLUGIN_HINT if failures else TIMEOUT_HINT
        if failures and not has_warned:
            has_warned = True
            print_warning(f"{describe_obstacles(failures)}; waiting up to {session.timeout:g} s in case it recovers")

    def is_done(result: Readiness) -> bool:
        return only_failures(result.obstacles) if allow_failed else not result.obstacles

    return await poll_until(session, fetch, Readiness.describe, is_done, "all nodes to be ready", report)
