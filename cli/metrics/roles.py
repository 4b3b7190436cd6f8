"""The health checks with which a load balancer finds the primary and the replicas of a service."""

from __future__ import annotations

import asyncio

from ...components.failover.interface import Service, call_failover
from ...errors import CoveyError
from ..core.options import Settings
from ..core.session import open_session

TIMEOUT_SECONDS = 2.0
"""Time for the daemon and the registry to respond, after which the role is unknown."""

_ACTIVE_STATES = ("running", "failing", "paused")
"""The states in which a service is not being started or stopped. Its instance's own report then decides."""


async def check_role(settings: Settings, name: str, role: str) -> bool:
    """Return whether this node is known to serve clients of a service as its `primary` or as a `replica`."""
    try:
        async with (
            asyncio.timeout(settings.timeout_or(TIMEOUT_SECONDS)),
            open_session(settings, TIMEOUT_SECONDS) as session,
        ):
            services = await call_failover(session, timeout=None).ls()
            node = session.bus.node.name
    except (CoveyError, TimeoutError):
        return False
    return any(service.name == name and _serves(service, node, role) for service in services)


def _serves(service: Service, node: str, role: str) -> bool:
    instance = next((each for each in service.instances or () if each.node == node), None)
    if instance is None or instance.role != role:
        return False
    if role == "replica":
        return instance.lag_bytes is not None  # The lag is known only while the primary has this replica's stream.
    can_commit = bool(service.replication and service.replication.commits_wait is False)
    return service.node == node and service.state in _ACTIVE_STATES and can_commit
