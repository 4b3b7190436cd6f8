"""Reads all keys under a prefix, page by page. Unlike `bus.registry.ls`, it does not make the pages consistent."""

from covey.bus.rpc.typed.interface import Caller
from covey.components.interfaces.registry import Consistency, Prefix, RegistryEntry, call_registry

PAGE_SIZE = 2000
"""Keys per page: about a megabyte."""

READ_TIMEOUT_SECONDS = 30.0
"""Timeout in seconds for one page."""


async def read_prefix(
    bus: Caller, prefix: Prefix, consistency: Consistency = "linear", cause: str = ""
) -> list[RegistryEntry]:
    """Return every entry under one or more prefixes, reading page by page."""
    registry = call_registry(bus, timeout=READ_TIMEOUT_SECONDS, cause=cause)
    entries: list[RegistryEntry] = []
    while True:
        after = entries[-1].key if entries else ""
        page = await registry.ls(prefix=prefix, consistency=consistency, after=after, limit=PAGE_SIZE)
        entries += page.items
        if not page.more:
            return entries
