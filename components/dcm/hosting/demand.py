"""Watches the registry for the keys that make an `on_demand` component necessary."""

from __future__ import annotations

from ....bus.rpc.client import Client
from ....bus.rpc.retry_delay import RetryDelay
from ...registry.watch import RegistryWatch
from ..settings import LONG_POLL, LOOK_AGAIN, READ_TIME


async def first_key(bus: Client, prefix: str) -> tuple[bool, int]:
    """Return whether a key exists under a prefix, and the revision."""
    listed = await bus.call("registry", "ls", prefix=prefix, limit=1, timeout=READ_TIME)
    return bool(listed["items"]), listed["revision"]


async def wait_for_key(bus: Client, prefix: str) -> None:
    """Return once a key exists under a prefix, or the connection has been closed."""
    await anext(RegistryWatch(bus, prefix, poll=LONG_POLL, retry=RetryDelay(*LOOK_AGAIN)), None)
