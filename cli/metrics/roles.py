"""The health checks with which a load balancer finds the primary and the replicas of a service."""

from __future__ import annotations

import asyncio

from ...components.failover.interface import call_failover
from ...errors import CoveyError
from ..core.options import Settings
from ..core.session import open_session

TIMEOUT_SECONDS = 2.0
"""Time for the daemon and the registry to respond, after which the role is unknown."""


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
    instances = [instance for service in services if service.name == name for instance in service.instances or ()]
    return any(instance.node == node and instance.role == role and instance.serves is True for instance in instances)
