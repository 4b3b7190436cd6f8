"""Host name lookups that do not block the event loop.

A lookup cannot be cancelled, and takes many seconds while a name server is down. It therefore gets a daemon thread: in
the loop's executor it would delay disk writes and shutdown.
"""

import asyncio

from covey.bus.threads import run_detached
from covey.components.system.host_addresses import resolve_host
from covey.config.host_port import join_host_port, split_host_port
from covey.errors import NotFound


async def lookup_host(name: str) -> list[str]:
    """Return a host name's IP addresses; none if the lookup fails."""
    return await run_detached(lambda: resolve_host(name), "resolver")


async def resolve_endpoint(endpoint: str) -> str:
    """Replace an endpoint's host name by its address, because links connect only to addresses."""
    host, port = split_host_port(endpoint)
    try:
        address_info = await asyncio.get_running_loop().getaddrinfo(host, port)
    except (OSError, UnicodeError) as error:
        # UnicodeError means that the text is not a valid DNS name.
        raise NotFound(f"cannot resolve the host {host!r}: {error}", "give the node's address instead") from error
    return join_host_port(str(address_info[0][4][0]), port)
