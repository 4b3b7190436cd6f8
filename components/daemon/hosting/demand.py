"""Watches the registry for the keys that make an `on_demand` component necessary."""

from collections.abc import Iterable

from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.client.registry.watch import RegistryWatch
from covey.components.dcm.plugins.declaration import Declaration
from covey.components.dcm.settings import LONG_POLL_SECONDS, READ_TIMEOUT_SECONDS, WATCH_BACKOFF_SECONDS
from covey.components.interfaces.registry import call_registry

Prefixes = tuple[str, ...]


def group_prefixes(declarations: Iterable[Declaration]) -> set[Prefixes]:
    """Return the prefixes of each watch that these components need.

    The built-in components share a watch, since every node has them. Any other gets its own, so that a prefix that the
    registry rejects affects only that component.
    """
    groups: set[Prefixes] = set()
    shared: set[str] = set()
    for declaration in declarations:
        if declaration.is_built_in:
            shared.add(declaration.on_demand)
        else:
            groups.add((declaration.on_demand,))
    if shared:
        groups.add(tuple(sorted(shared)))
    return groups


async def find_key(bus: Client, prefixes: Prefixes) -> str | None:
    """Return a key under one of the prefixes, if there is any."""
    listing = await call_registry(bus, timeout=READ_TIMEOUT_SECONDS).ls(prefix=prefixes, limit=1)
    return listing.items[0].key if listing.items else None


async def wait_for_key(bus: Client, prefixes: Prefixes) -> str | None:
    """Return a key under one of the prefixes once there is one, or None if the connection is closed first."""
    retry = RetryDelay(*WATCH_BACKOFF_SECONDS)
    # A watch begins by reading every key, which for queues would be the whole backlog.
    if key := await retry.until_success(lambda: find_key(bus, prefixes)):
        return key
    change = await anext(RegistryWatch(bus, prefixes, poll=LONG_POLL_SECONDS, retry=retry), None)
    return change.key if change else None
