"""The hosts that stay outside the cluster until an administrator acts. Members record them for `doctor`.

An *excluded* host waits for `covey node readmit`. A *stranded* host has a definition of which the registry has no
record, because the registry has gone back to an earlier state. A record expires unless its host calls again.
"""

import asyncio
from collections.abc import Collection, Iterable
from contextlib import suppress

import msgspec
from covey.bus.messages import REFUSED_TOPIC
from covey.bus.rpc.client import Client
from covey.bus.transport.trust import RateLimit
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.node.cluster_queries import read_value
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.node_transactions import escape_key_part
from covey.components.dcm.settings import (
    PEER_TIMEOUT_SECONDS,
    STATUS_QUERY_BACKOFF_SECONDS,
    STATUS_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
)
from covey.components.interfaces.nodes import HostClaim
from covey.components.interfaces.registry import call_registry
from covey.config.host_port import host_of
from covey.errors import CoveyError

from .exclusions import exclusion_keys
from .replacement import WAITING_TTL_SECONDS

EXCLUDED_HOSTS_PREFIX = "/index/excluded-hosts/"
STRANDED_HOSTS_PREFIX = "/index/stranded-hosts/"
REFUSED_ADDRESSES_PREFIX = "/index/refused-addresses/"

KEY_REFUSALS = ("unknown_key", "wrong_key")
"""The broker's reasons for refusing a caller whose key it does not know, or who expects another key here."""

STRANDED_TTL_SECONDS = 3 * STATUS_QUERY_BACKOFF_SECONDS[1]
"""A stranded host renews its record with each query for its definition's status."""

MAX_STRANDED_HOSTS = 32
"""Records under each of their two prefixes. Further hosts appear as earlier records expire."""

STRANDED_RATE_LIMIT = (1.0, 20.0)
"""Records that one member writes per second under each prefix, and the burst size."""


class ExcludedHost(msgspec.Struct, frozen=True):
    """A host that has applied with this `name`, `id`, public `key` and sorted `endpoints`."""

    name: str
    id: str
    key: str
    endpoints: tuple[str, ...]


class StrandedHost(msgspec.Struct, frozen=True):
    """A host that has asked for an unknown definition, with its public `key` (empty in mode open) and its `claim`."""

    key: str
    claim: HostClaim


async def find_exclusion(bus: Client, name: str, id: str, key: str, cluster_id: str = "") -> str:
    """Return the name of the excluded node that had this name, id or public key, or "" if there is none.

    A node that an administrator undefines is *excluded*: its host cannot enrol again until `covey node readmit`. With
    `cluster_id`, the lookup fails if the registry belongs to another cluster.
    """
    stored = await asyncio.gather(*(read_value(bus, each, cluster_id) for each in exclusion_keys(name, id, key)))
    return next((str(value["name"]) for value, _ in stored if value), "")


async def record_excluded_host(bus: Client, host: ExcludedHost, endpoint: str) -> None:
    """Record a refused host under the endpoint from which it asked to join. The record expires unless it asks again."""
    registry = call_registry(bus, timeout=WRITE_TIMEOUT_SECONDS)
    key = EXCLUDED_HOSTS_PREFIX + escape_key_part(endpoint)
    await registry.put(key=key, value=msgspec.to_builtins(host), ttl=WAITING_TTL_SECONDS)


async def read_excluded_hosts(bus: Client) -> dict[ExcludedHost, str]:
    """Return the recorded hosts that are still excluded, each with the name to readmit."""
    hosts = {}
    for entry in await read_prefix(bus, EXCLUDED_HOSTS_PREFIX):
        host = entry.value_as(ExcludedHost)
        if name := await find_exclusion(bus, host.name, host.id, host.key):
            hosts[host] = name
    return hosts


class StrandedHostRecorder:
    """Records stranded hosts. Anyone can appear to be one, so the records and the rate of writes are limited."""

    def __init__(self, local_node: LocalNode) -> None:
        self._local_node = local_node
        self._rate_limit = RateLimit(*STRANDED_RATE_LIMIT)

    async def follow_refusals(self) -> None:
        """Examine the connections that the broker refuses, until cancelled."""
        async for event in self._local_node.bus.subscribe(REFUSED_TOPIC):
            if isinstance(event.body, dict) and not event.welcome:
                await self.record_refusal(str(event.body.get("reason", "")), str(event.body.get("address", "")))

    async def record_claim(self, host: StrandedHost) -> None:
        """Record a host that has asked for an unknown definition."""
        await self._record(STRANDED_HOSTS_PREFIX, host.key or host.claim.endpoints[0], msgspec.to_builtins(host))

    async def record_refusal(self, reason: str, address: str) -> None:
        """Record the address of a connection that the broker refused, if that suggests a stranded host.

        This is the only sign of a host that knows no member's present key.
        """
        local_node = self._local_node
        if reason not in KEY_REFUSALS or not address:
            return
        if local_node.replica is None:
            return
        if address in _addresses_of(local_node.nodes.values()):
            return
        if len(local_node.clusters.defined()) > 1:  # The nodes of its other clusters are refused too.
            return
        if await self._has_registry_gone_back():
            await self._record(REFUSED_ADDRESSES_PREFIX, address, address)

    async def _has_registry_gone_back(self) -> bool:
        """Return whether the cluster was ever restored or recovered, each of which begins a registry generation."""
        try:
            status = await call_registry(self._local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).status()
        except CoveyError:
            return False
        return status.incarnation is not None and status.incarnation[0] > 0

    async def _record(self, prefix: str, label: str, value: object) -> None:
        if not self._rate_limit.allow(asyncio.get_running_loop().time(), prefix):
            return
        bus, key = self._local_node.bus, prefix + escape_key_part(label)
        # A host that is waiting for its status must get it in time, even if writes fail or are slow.
        with suppress(CoveyError, TimeoutError):
            async with asyncio.timeout(PEER_TIMEOUT_SECONDS / 3):
                recorded = {entry.key for entry in await read_prefix(bus, prefix)}
                if key in recorded or len(recorded) < MAX_STRANDED_HOSTS:
                    registry = call_registry(bus, timeout=WRITE_TIMEOUT_SECONDS)
                    await registry.put(key=key, value=value, ttl=STRANDED_TTL_SECONDS)


async def read_stranded_hosts(bus: Client, online: Collection[NodeDefinition]) -> list[StrandedHost]:
    """Return the hosts that have made a claim, except those that have since become one of the `online` nodes."""
    keys = {node.key for node in online if node.key}
    endpoints = {endpoint for node in online for endpoint in node.endpoints()}
    hosts = [entry.value_as(StrandedHost) for entry in await read_prefix(bus, STRANDED_HOSTS_PREFIX)]
    return [host for host in hosts if host.key not in keys and endpoints.isdisjoint(host.claim.endpoints)]


async def read_refused_addresses(
    bus: Client, nodes: Iterable[NodeDefinition], stranded: Iterable[StrandedHost]
) -> list[str]:
    """Return the recorded addresses that belong neither to one of the `nodes` nor to a host that has made a claim."""
    claimed = {host_of(endpoint) for host in stranded for endpoint in host.claim.endpoints}
    recorded = {entry.value_as(str) for entry in await read_prefix(bus, REFUSED_ADDRESSES_PREFIX)}
    return sorted(recorded - claimed - _addresses_of(nodes))


def _addresses_of(nodes: Iterable[NodeDefinition]) -> set[str]:
    return {address for node in nodes for address in node.hosts()}
