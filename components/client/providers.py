"""Finds the nodes that provide a service, for the hint of an error that says that this node lacks it."""

import asyncio
import math
from contextlib import suppress
from contextvars import Context

from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import housekeeping
from covey.config.hints.suggestions import format_some
from covey.errors import CoveyError

SEARCH_TIMEOUT_SECONDS = 1.0
"""How long a node that does not respond may delay a program's error."""

SEARCH_INTERVAL_SECONDS = 5.0
"""A search calls every node, so a program that keeps retrying must not start one each time."""


async def find_providers(bus: Client, seconds: float) -> dict[str, list[str]]:
    """Return the names of the nodes that provide each service, as far as they respond within `seconds`."""
    from covey.bus.server.interface import call_broker  # Imported late, so that commands start faster.

    providers: dict[str, list[str]] = {}

    async def add_services(number: int, name: str) -> None:
        with suppress(CoveyError):
            status = await call_broker(bus, node=number).status()
            for service in {service for client in status.parties for service in client.services}:
                providers.setdefault(service, []).append(name)

    with suppress(TimeoutError, CoveyError), housekeeping():
        async with asyncio.timeout(seconds):
            names = {bus.node.number: bus.node.name} | await call_broker(bus).tap_names()
            await asyncio.gather(*(add_services(number, name) for number, name in names.items()))
    return providers


class Providers:
    """The result of a connection's latest search."""

    def __init__(self) -> None:
        self._nodes: dict[str, list[str]] = {}
        self._search: asyncio.Task[None] | None = None
        self._searched_at = -math.inf

    async def improve_hint(self, bus: Client, error: CoveyError, service: str, seconds: float) -> None:
        """If other nodes have the service, name them in the error's hint. Wait up to `seconds` for a search."""
        now = asyncio.get_running_loop().time()
        if self._search is None or now - self._searched_at >= SEARCH_INTERVAL_SECONDS:
            self._searched_at = now
            self._search = asyncio.create_task(self._update(bus), context=Context())  # It belongs to no request.
        if seconds and not self._search.done():
            await asyncio.wait([self._search], timeout=seconds)
        if nodes := sorted(set(self._nodes.get(service, ())) - {bus.node.name}):
            error.hint = f'it is on {format_some(nodes)}: pass node="any", or node="{nodes[0]}"'

    def close(self) -> None:
        """End a search that is running."""
        if self._search:
            self._search.cancel()

    async def _update(self, bus: Client) -> None:
        self._nodes = await find_providers(bus, SEARCH_TIMEOUT_SECONDS)
