"""Host name lookups that do not block the event loop.

A lookup cannot be cancelled, and takes many seconds while a name server is down. It therefore gets a daemon thread: in
the loop's executor it would delay disk writes and shutdown.
"""

from __future__ import annotations

from ....bus.threads import run_detached
from ....config.host.host_addresses import resolve_host


async def lookup_host(name: str) -> list[str]:
    """Return a host name's IP addresses; none if the lookup fails."""
    return await run_detached(lambda: resolve_host(name), "resolver")
