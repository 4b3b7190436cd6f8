"""The health checks with which a load balancer finds the primary and the replicas of a service."""

import asyncio

from covey.cli.core.options import Settings
from covey.cli.core.session import open_session
from covey.components.interfaces.failover import query_failover
from covey.errors import CoveyError

from .server import UNKNOWN_ROLE, Role

TIMEOUT_SECONDS = 2.0
"""Time for the daemon and the registry to respond, after which the role is unknown."""


async def read_role(settings: Settings, name: str) -> Role:
    """Return the role of this node's instance of a service. It is requested anew each time, and never cached."""
    try:
        async with (
            asyncio.timeout(settings.timeout_or(TIMEOUT_SECONDS)),
            open_session(settings, TIMEOUT_SECONDS) as session,
        ):
            services = await query_failover(session, timeout=None).ls()
            node = session.bus.node.name
    except CoveyError, TimeoutError:
        return UNKNOWN_ROLE
    instances = [instance for service in services if service.name == name for instance in service.instances or ()]
    for instance in instances:
        if instance.node == node:
            return Role(instance.role, serves=instance.serves is True)
    if instances:
        return Role("absent", serves=False)
    return UNKNOWN_ROLE
