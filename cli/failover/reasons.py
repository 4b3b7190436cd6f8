"""The column "reason" of `covey failover ls` and `covey top`."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from covey.components.interfaces.failover import Service


def describe_reason(service: Service) -> str:
    """Return why a service is in its state, or "" if it simply runs."""
    if service.reason:
        return service.reason
    if service.pending_restart:
        return f"restart pending for {', '.join(service.pending_restart)}"
    return ""
