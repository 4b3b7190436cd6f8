"""The hosts that wait for `covey node readmit`. The member that refuses one records it for `doctor`."""

from __future__ import annotations

import asyncio

import msgspec

from ....bus.rpc.client import Client
from ...interfaces.registry import call_registry
from ...registry.client import read_prefix
from ..node.cluster_queries import read_value
from ..node_transactions import escape_key_part
from ..settings import WRITE_TIMEOUT_SECONDS
from .exclusions import exclusion_keys
from .replacement import WAITING_TTL_SECONDS

EXCLUDED_HOSTS_PREFIX = "/index/excluded-hosts/"


class ExcludedHost(msgspec.Struct, frozen=True):
    """A host that has applied with this `name`, `id`, public `key` and sorted `endpoints`."""

    name: str
    id: str
    key: str
    endpoints: tuple[str, ...]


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
