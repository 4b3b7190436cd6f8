"""Collects the facts for the checks before a define: versions, clocks, and which endpoints respond.

An endpoint is probed with a read-only request. Any response, even an error, shows that it is reachable.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any

import msgspec
from covey import __version__
from covey.bus.messages import PROTOCOL
from covey.bus.rpc.client import Client
from covey.components.dcm.definitions import NodeDefinition, PendingDefine
from covey.components.dcm.endpoints import join_endpoints
from covey.components.dcm.messages import Prepared
from covey.components.dcm.settings import PROBE_TIMEOUT_SECONDS
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import NodeReport, ProbeResult
from covey.errors import ConnectionLost, CoveyError, Overloaded, Timeout, Unreachable

NO_RESPONSE_ERRORS = (Unreachable, Timeout, ConnectionLost, Overloaded)
"""Errors that mean no response arrived."""

MAX_PROBLEM_LENGTH = 120
"""Maximum length of a probe error, so that eight fit in one join port message."""

_KEY_SUFFIX = re.compile(r"#[0-9a-f]{64}")


async def node_report(probes: Iterable[Coroutine[Any, Any, ProbeResult]] = ()) -> NodeReport:
    """Run the probes concurrently and return this node's report."""
    results = await asyncio.gather(*probes)
    return NodeReport(__version__, PROTOCOL, time.time(), tuple(results))


def without_offline_nodes(report: NodeReport, offline: Iterable[NodeDefinition]) -> NodeReport:
    """Return a report without the probes of offline nodes."""
    # A target has the form HOST:PORT#KEY, but a probe's result names it without the key.
    offline_endpoints = {target.partition("#")[0] for node in offline for target in join_endpoints(node)}
    probes = tuple(probe for probe in report.probes if probe.endpoint not in offline_endpoints)
    return msgspec.structs.replace(report, probes=probes)


def clock_skew(clock: float, sent_at: float, received_at: float) -> float:
    """Return the minimum skew, in seconds, of a remote clock read between `sent_at` and `received_at`."""
    if sent_at <= clock <= received_at:
        return 0.0
    return clock - sent_at if clock < sent_at else clock - received_at


async def probe_endpoint(node: int, target: str, request: Awaitable[object]) -> ProbeResult:
    """Return whether a request to `target` gets a response."""
    # The public key after "#" is needed to connect, but is left out of the report, which must be small.
    endpoint = target.partition("#")[0]
    try:
        await request
    except NO_RESPONSE_ERRORS as error:
        return ProbeResult(node, endpoint, _KEY_SUFFIX.sub("", error.message)[:MAX_PROBLEM_LENGTH])
    except CoveyError:
        # An error response also shows that the endpoint is reachable.
        pass
    return ProbeResult(node, endpoint)


def probe_members(bus: Client, pending: PendingDefine) -> list[Coroutine[Any, Any, ProbeResult]]:
    """Return probes of the members that can resolve this define if its coordinator fails."""
    # All have the node number 0, so they count as one peer and reaching any member is enough.
    return [_probe_join_port(bus, target) for target in pending.resolvers]


def probe_new_node(bus: Client, address: str, prepared: Prepared) -> list[Coroutine[Any, Any, ProbeResult]]:
    """Return probes of the new node's addresses. `address` has already responded."""
    node = NodeDefinition(0, prepared.name, prepared.id, "", prepared.addresses, prepared.port, prepared.key)
    targets = zip(node.endpoints(), join_endpoints(node), strict=True)
    others = [_probe_join_port(bus, target) for endpoint, target in targets if endpoint != address]
    return [_already_reached(address), *others]


async def _probe_join_port(bus: Client, target: str) -> ProbeResult:
    # A join port has no ping. Every release refuses this request at once, without asking the registry.
    dcm = call_dcm(bus, node=target, timeout=PROBE_TIMEOUT_SECONDS)
    return await probe_endpoint(0, target, dcm.whereabouts(cluster_id=""))


async def _already_reached(endpoint: str) -> ProbeResult:
    return ProbeResult(0, endpoint)
