"""Watches the registry for the keys that make an `on_demand` component necessary."""

from __future__ import annotations

from ....bus.rpc.client import Client
from ....bus.rpc.timing.retry_delay import RetryDelay
from ...client.registry.watch import RegistryWatch
from ...dcm.settings import LONG_POLL_SECONDS, READ_TIMEOUT_SECONDS, WATCH_BACKOFF_SECONDS
from ...interfaces.registry import call_registry


async def has_key(bus: Client, prefix: str) -> bool:
    """Return whether a key exists under a prefix."""
    listing = await call_registry(bus, timeout=READ_TIMEOUT_SECONDS).ls(prefix=prefix, limit=1)
    return bool(listing.items)


async def wait_for_key(bus: Client, prefix: str) -> None:
    """Return once a key exists under a prefix."""
    retry = RetryDelay(*WATCH_BACKOFF_SECONDS)
    # A watch begins by reading every key, which for queues would be the whole backlog.
    if not await retry.until_success(lambda: has_key(bus, prefix)):
        await anext(RegistryWatch(bus, prefix, poll=LONG_POLL_SECONDS, retry=retry), None)
