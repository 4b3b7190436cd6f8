"""The `Network` controller: this node's traffic counters per network, queried from the DCM."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from covey.bus.counters import TrafficCounters
from covey.bus.rpc.client import connect
from covey.controllers.api.base import Controller, Found, Resource
from covey.controllers.builtin.dcm_interface import NetworkQueries, query_networks
from covey.errors import Gone

SERVICES = ("dcm", "registry", "liveness", "groups", "resources", "bulk")

CACHE_SECONDS = 1.0
"""How long counters are cached."""

DCM_TIMEOUT_SECONDS = 8.0
"""The DCM is slow on a busy host, but this must stay below the timeout of a discovery."""


class Network(Controller):
    """Networks that this node is on."""

    description = "network.yaml"

    def __init__(self) -> None:
        self._rows: list[TrafficCounters] = []
        self._cache_expires_at = 0.0

    async def discover(self) -> AsyncIterator[Found]:
        """Yield every network on which this node has an address."""
        async with self._connect_to_dcm() as dcm:
            addresses = await dcm.address_ls(number=self.node.number)
        for name in sorted({row.network for row in addresses}):
            on_network = [f"{row.address}/{row.mask}" for row in addresses if row.network == name]
            yield Found("Network", key={"Name": name}, Addresses=on_network)

    async def read(self, resource: Resource) -> dict[str, Any]:
        """Return the counters since the node's processes started."""
        now = asyncio.get_running_loop().time()
        if now >= self._cache_expires_at:
            async with self._connect_to_dcm() as dcm:
                self._rows = await dcm.network_traffic()
            self._cache_expires_at = now + CACHE_SECONDS
        name = resource.key["Name"]
        rows = [row for row in self._rows if row.network == name]
        if not rows:
            async with self._connect_to_dcm() as dcm:
                networks = await dcm.network_ls()
            if all(network.name != name for network in networks):
                raise Gone(f"network {name} not found")
        values = _sum_counters("", rows)
        for service in SERVICES:
            values |= _sum_counters(service.capitalize(), [row for row in rows if row.service == service])
        return values

    @asynccontextmanager
    async def _connect_to_dcm(self) -> AsyncIterator[NetworkQueries]:
        async with connect(state=self.node.state) as bus:
            yield query_networks(bus, timeout=DCM_TIMEOUT_SECONDS)


def _sum_counters(prefix: str, rows: list[TrafficCounters]) -> dict[str, int]:
    """Return the totals as the attributes whose names start with `prefix`."""
    return {
        f"{prefix}MessagesOut": sum(row.messages_out for row in rows),
        f"{prefix}MessagesIn": sum(row.messages_in for row in rows),
        f"{prefix}BytesOut": sum(row.bytes_out for row in rows),
        f"{prefix}BytesIn": sum(row.bytes_in for row in rows),
    }
