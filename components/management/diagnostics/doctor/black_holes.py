"""Finds MTU black holes: paths that drop large packets without telling the sender, so TCP connects and then stalls.

Such a path often drops all ICMP, which `path_mtu` needs. This test therefore opens plain TCP connections to a node's
port, sends one packet on each, and sees which sizes the other host's kernel acknowledges. That does not depend on how
busy the node is. The node counts each connection as a refused handshake, so only a path that has failed is tested.
"""

import asyncio
import fcntl
import socket
import termios
from collections.abc import Mapping
from contextlib import suppress

from covey.bus.messages import SubnetRoute
from covey.bus.transport.prefix_table import Prefixes
from covey.bus.transport.traffic import is_loopback
from covey.components.dcm.network.path_mtu import COMMON_MTUS
from covey.components.interfaces.health import BlackHole, NodeReport, ProbeResult
from covey.config.host_port import host_of, split_host_port

FIRST_WAIT_SECONDS = 0.4
"""Seconds to wait for the first full packet, which ends the test on a path that works."""

WAIT_SECONDS = 1.2
"""Seconds to wait for each later packet. TCP repeats a lost one meanwhile."""

TIMEOUT_SECONDS = 2.5
"""Seconds for the whole test, which is part of a health report."""

POLL_SECONDS = 0.05

FULL_PACKETS = 3
"""Connections on which a full packet must fail, so that random loss is not taken for a black hole."""

_HEADER_BYTES = {socket.AF_INET: 40, socket.AF_INET6: 60}
"""Bytes of the headers of IP and TCP."""


async def find_black_holes(report: NodeReport, routes: Mapping[str, SubnetRoute], mtu: int) -> tuple[BlackHole, ...]:
    """Test the path of each failed probe. `mtu` is the largest MTU of this node's interfaces."""
    sources = Prefixes(routes)
    holes = []

    async def test(probe: ProbeResult) -> None:
        route = sources.find(host_of(probe.endpoint))
        source = route.source if route else ""
        if path_mtu := await measure_black_hole(source, probe.endpoint, mtu):
            holes.append(BlackHole(probe.node, host_of(probe.endpoint), path_mtu))

    failed = [probe for probe in report.probes if probe.problem and not is_loopback(host_of(probe.endpoint))]
    await asyncio.gather(*map(test, failed))
    return tuple(holes)


async def measure_black_hole(source: str, endpoint: str, mtu: int) -> int | None:
    """Return the largest common packet size that passes a black hole, or None if none was seen."""
    deadline = asyncio.get_running_loop().time() + TIMEOUT_SECONDS

    async def passes(size: int | None, seconds: float) -> bool | None:
        """Return None if there was no connection, or too little time to tell."""
        with suppress(OSError, TimeoutError):
            async with asyncio.timeout_at(deadline):
                return await _send_packet(source, endpoint, size, seconds)
        return None

    if await passes(None, FIRST_WAIT_SECONDS) is not False:
        return None
    sizes = [size for size in COMMON_MTUS if size < mtu]
    full, smaller = await asyncio.gather(
        asyncio.gather(*(passes(None, WAIT_SECONDS) for _ in range(FULL_PACKETS))),
        asyncio.gather(*(passes(size, WAIT_SECONDS) for size in sizes)),
    )
    if any(has_passed is not False for has_passed in full):
        return None
    return max((size for size, has_passed in zip(sizes, smaller, strict=True) if has_passed), default=None)


async def _send_packet(source: str, endpoint: str, size: int | None, seconds: float) -> bool:
    """Return whether a packet of `size` bytes (None: a full one) arrives within `seconds`; raises OSError."""
    host, port = split_host_port(endpoint)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as connection:
        connection.setblocking(False)
        if source:
            connection.bind((source, 0))
        if size is not None:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size - _HEADER_BYTES[family])
        await asyncio.get_running_loop().sock_connect(connection, (host, port))
        connection.send(bytes(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)))
        for _ in range(round(seconds / POLL_SECONDS)):
            await asyncio.sleep(POLL_SECONDS)
            if _has_arrived(connection):
                return True
    return False


def _has_arrived(connection: socket.socket) -> bool:
    if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        return True  # The node has read the packet, which is no handshake, and has reset the connection.
    unacknowledged = fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4))
    return not any(unacknowledged)
