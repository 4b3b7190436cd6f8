"""Samples the failover services for `covey top`."""

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from covey.cli.core.session import Session
from covey.cli.failover.reasons import describe_reason
from covey.errors import CoveyError, NoQuorum

if TYPE_CHECKING:
    from covey.components.interfaces.failover import Service


async def sample_failover(session: Session, timeout: float, *, has_quorum: bool) -> list[dict[str, Any]] | None:
    """Return a row for each failover service, or None if the node cannot list the services.

    This never starts the failover component.
    """
    try:
        services = await _fetch_services(session, timeout, has_quorum=has_quorum)
    except CoveyError:
        return None
    return [
        {
            "name": service.name,
            "state": service.state,
            "node": service.node,
            "reason": describe_reason(service),
            "outdated": bool(service.outdated),
        }
        for service in services
    ]


async def _fetch_services(session: Session, timeout: float, *, has_quorum: bool) -> list[Service]:
    """Return the failover services, or without a quorum their last known states."""
    from covey.components.interfaces.failover import query_failover
    from covey.components.records.failover import PREFIX

    failover = query_failover(session, timeout=timeout)
    if has_quorum:
        with suppress(NoQuorum):
            # The failover component runs only once the registry has keys under its prefix. Check that first, because
            # a call to the absent component would fail, and `top` would display its own failed calls.
            keys = await session.registry(timeout=timeout).ls(prefix=PREFIX, limit=1, consistency="stale")
            return await failover.ls() if keys.items else []
    return await failover.last_known()
