"""Notice that the client behind a queued request has disconnected. The bus does not notify services of that."""

import asyncio
from contextlib import suppress

from covey.bus.messages import CLIENT_TOPIC
from covey.bus.rpc.client import Client
from covey.bus.server.interface import call_broker
from covey.errors import CoveyError, UnknownNode, Unreachable

CHECK_INTERVAL_SECONDS = 5.0
"""Seconds between checks without an event. A node that fails sends none."""


async def wait_for_disconnect(bus: Client, caller: str) -> None:
    """Return once the client `name@node` is no longer connected, or its node cannot be reached."""
    name, _, number = caller.rpartition("@")
    node = int(number)
    while True:
        try:
            async with bus.subscribe(CLIENT_TOPIC, node=node) as events:
                while await _is_connected(bus, name, node):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(CHECK_INTERVAL_SECONDS):
                            async for event in events:
                                if event.missed or event.body["party"] == name:
                                    break
                return
        except CoveyError:  # The subscription was not confirmed.
            if not await _is_connected(bus, name, node):
                return
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)


async def _is_connected(bus: Client, name: str, node: int) -> bool:
    try:
        status = await call_broker(bus, node=node).status()
    except Unreachable, UnknownNode:
        return False
    except CoveyError:
        return True  # It is unknown, and the request's timeout still applies.
    return any(client.name == name for client in status.parties)
