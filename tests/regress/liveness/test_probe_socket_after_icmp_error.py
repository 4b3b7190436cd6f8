"""A probe socket must keep receiving after an ICMP error.

uvloop, which daemons use where it is installed, stops polling a socket after an error until it is registered again.
"""

import asyncio

from covey.bus import loop
from covey.components.liveness.messages import Heartbeat
from covey.components.liveness.udp_probes import ProbeTransport
from support.nodes.with_fake_dcm import free_port
from support.waiting import TIMEOUT_SECONDS

NET = "127.1.0.0/16"


async def receive_after_a_closed_port() -> None:
    keys: dict[int, bytes] = {}
    received: asyncio.Queue[tuple[int, object]] = asyncio.Queue()
    refused: asyncio.Queue[int] = asyncio.Queue()
    port, networks = free_port(), {NET: {1: "127.1.0.1", 2: "127.1.0.2"}}
    transports = [
        ProbeTransport(
            number, lambda *arguments: received.put_nowait(arguments[:2]), keys.__setitem__, refused.put_nowait
        )
        for number in (1, 2)
    ]
    first, second = transports
    try:
        first.configure(networks, {1: port, 2: port}, {1: None, 2: None})
        first.send(2, Heartbeat("b1", (1, 1), 1, network=NET))
        assert await refused.get() == 2
        second.configure(networks, {1: port, 2: port}, {1: None, 2: None})
        second.send_key(1)
        first.store_peer_key(2, keys[1])
        for sequence in range(3):
            probe = Heartbeat("b2", (1, 1), sequence, network=NET)
            second.send(1, probe)
            assert await received.get() == (2, probe)
    finally:
        for transport in transports:
            transport.close()


def test_a_node_still_receives_probes_after_probing_a_closed_port() -> None:
    loop.run(asyncio.wait_for(receive_after_a_closed_port(), TIMEOUT_SECONDS))
