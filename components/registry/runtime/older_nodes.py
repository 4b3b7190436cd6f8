"""Refuses what nodes without `RegistryCapability.LEASES` cannot do, with an error that says so."""

from __future__ import annotations

from typing import Any

from ....bus.rpc.calls.fan_out import call_each
from ....bus.rpc.client import Client
from ....errors import BadArguments, CoveyError, LeasesUnavailable, NoVerb, Refused
from ...interfaces.registry import RegistryStatus, call_registry
from ..messages import RegistryRequest
from ..requests.leases import require_upgraded
from ..settings import BASE_FORMAT, LEASE_FORMAT

PROBE_TIMEOUT_SECONDS = 2.0


def explain_rejection(request: RegistryRequest[Any], primary_name: str, error: NoVerb | BadArguments) -> CoveyError:
    """Return the error to report when the primary rejects a forwarded request."""
    # A primary without `RegistryCapability.LEASES` has no error code for an unknown field, only this message.
    is_unsupported = isinstance(error, NoVerb) or "unknown field" in error.message
    if not (is_unsupported and request.needs_leases):
        return error
    return LeasesUnavailable(
        f"leases and locks need all registry servers upgraded; an older release runs on node {primary_name}",
        "finish the upgrade, then try again",
    )


async def check_lease_support(bus: Client, status: RegistryStatus) -> None:
    """Raise LeasesUnavailable unless a registry with this status would grant a lease."""
    if status.engine == "etcd" or (status.format or BASE_FORMAT) >= LEASE_FORMAT:
        return
    servers = [row.number for row in status.servers if row.outdated is not False]
    outcomes = await call_each(
        servers, lambda server: call_registry(bus, node=server, timeout=PROBE_TIMEOUT_SECONDS).newest_format()
    )
    # A server that does not know the method lacks `RegistryCapability.LEASES`.
    outdated = [server for server, outcome in outcomes.items() if isinstance(outcome, NoVerb)]
    require_upgraded(outdated, [server for server, outcome in outcomes.items() if isinstance(outcome, CoveyError)])


async def check_new_server(bus: Client, node: int, name: str) -> None:
    """Raise Refused if a node cannot replicate leases. The primary sends it no data even if it evades this check."""
    try:
        await call_registry(bus, node=node, timeout=PROBE_TIMEOUT_SECONDS).newest_format()
    except NoVerb:  # The node lacks `RegistryCapability.LEASES`.
        raise Refused(
            f"node {name} runs an older release that cannot store this cluster's leases",
            "upgrade the node before making it a registry server",
        ) from None
    except CoveyError:
        return  # An offline node may be added. It remains a learner until it reads the format.
