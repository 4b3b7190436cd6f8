"""The `Network` controller: this node's traffic counters per network, queried from the DCM."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from ....bus.rpc.client import connect
from ....errors import Gone
from ...api.base import Controller, Found, Resource

SERVICES = ("dcm", "registry", "liveness", "groups", "resources", "bulk")

CACHE_SECONDS = 1.0
"""How long counters are cached."""

DCM_TIMEOUT_SECONDS = 8.0
"""The DCM is slow on a busy host, but this must stay below the timeout of a discovery."""

_COUNTER_FIELDS = {
    "MessagesOut": "messages_out",
    "MessagesIn": "messages_in",
    "BytesOut": "bytes_out",
    "BytesIn": "bytes_in",
}


class Network(Controller):
    """Networks that this node is on."""

    description = "network.yaml"

    def __init__(self) -> None:
        self._rows: list[dict[str, Any]] = []
        self._cache_expires_at = 0.0

    async def discover(self) -> AsyncIterator[Found]:
        """Yield every network on which this node has an address."""
        addresses = await self._call_dcm("address_ls", number=self.node.number)
        for name in sorted({row["network"] for row in addresses}):
            on_network = [f"{row['address']}/{row['mask']}" for row in addresses if row["network"] == name]
            yield Found("Network", key={"Name": name}, Addresses=on_network)

    async def read(self, resource: Resource) -> dict[str, Any]:
        """Return the counters since the node's processes started."""
        now = asyncio.get_running_loop().time()
        if now >= self._cache_expires_at:
            self._rows, self._cache_expires_at = await self._call_dcm("network_traffic"), now + CACHE_SECONDS
        rows = [row for row in self._rows if row["network"] == resource.key["Name"]]
        if not rows and resource.key["Name"] not in [row["name"] for row in await self._call_dcm("network_ls")]:
            raise Gone(f"network {resource.key['Name']} not found")
        values = {attribute: sum(row[name] for row in rows) for attribute, name in _COUNTER_FIELDS.items()}
        for service in SERVICES:
            service_rows = [row for row in rows if row["service"] == service]
            for attribute, name in _COUNTER_FIELDS.items():
                values[service.capitalize() + attribute] = sum(row[name] for row in service_rows)
        return values

    async def _call_dcm(self, method: str, **arguments: Any) -> list[dict[str, Any]]:
        async with connect(state=self.node.state) as bus:
            rows: list[dict[str, Any]] = await bus.call("dcm", method, timeout=DCM_TIMEOUT_SECONDS, **arguments)
            return rows
