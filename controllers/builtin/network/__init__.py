"""The `Network` controller: this node's traffic counters per network, queried from the DCM."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from ....bus.rpc.client import connect
from ....errors import Gone
from ...api.base import Controller, Found, Resource

SERVICES = ("dcm", "registry", "liveness", "groups", "resources", "bulk")

FRESH = 1.0
"""Seconds for which counters are cached."""

ASK_SECONDS = 8.0
"""Timeout for the DCM, which is slow on a busy host; below the deadline of a discovery."""

_COUNTERS = {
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
        self._until = 0.0

    async def discover(self) -> AsyncIterator[Found]:
        """Every network on which this node has an address."""
        own = await self._ask("address_ls", number=self.node.number)
        for name in sorted({each["network"] for each in own}):
            here = [f"{each['address']}/{each['mask']}" for each in own if each["network"] == name]
            yield Found("Network", key={"Name": name}, Addresses=here)

    async def read(self, resource: Resource) -> dict[str, Any]:
        """Return the counters since the node's processes started."""
        now = asyncio.get_running_loop().time()
        if now >= self._until:
            self._rows, self._until = await self._ask("network_traffic"), now + FRESH
        rows = [each for each in self._rows if each["network"] == resource.key["Name"]]
        if not rows and resource.key["Name"] not in [each["name"] for each in await self._ask("network_ls")]:
            raise Gone(f"network {resource.key['Name']} not found")
        values = {attribute: sum(each[name] for each in rows) for attribute, name in _COUNTERS.items()}
        for service in SERVICES:
            said = [each for each in rows if each["service"] == service]
            for attribute, name in _COUNTERS.items():
                values[service.capitalize() + attribute] = sum(each[name] for each in said)
        return values

    async def _ask(self, verb: str, **arguments: Any) -> list[dict[str, Any]]:
        async with connect(state=self.node.state) as bus:
            found: list[dict[str, Any]] = await bus.call("dcm", verb, timeout=ASK_SECONDS, **arguments)
            return found
