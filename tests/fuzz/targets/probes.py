"""Liveness probe datagrams, which are delivered or dropped. Each input is tried as a datagram, and as a signed body."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

from covey.components.liveness import udp_probes
from covey.components.liveness.messages import Heartbeat, HeartbeatAck
from fuzz.harness import pack

NETWORK, NODE, PEER = "127.0.0.0/8", 1, 2
PEER_KEY = bytes(32)
HEADER = udp_probes._HEADER.pack(udp_probes._MAGIC, PEER, NODE)


def sign(key: bytes, body: bytes) -> bytes:
    return HEADER + udp_probes._compute_mac(key, HEADER, body) + body


def seeds() -> Iterator[bytes]:
    probe = pack(Heartbeat("boot", (1, 2), 3, 1, NETWORK))
    yield from (probe, sign(PEER_KEY, probe), pack(HeartbeatAck("boot", (1, 2), 3, 1, NETWORK, 1, 0.5, 0.1)))


def parse(data: bytes, _directory: Path) -> bool:
    return asyncio.run(deliver(data))


async def deliver(data: bytes) -> bool:
    delivered: list[udp_probes.Probe] = []
    keys: dict[int, bytes] = {}
    transport = udp_probes.ProbeTransport(
        NODE, lambda _, message, __: delivered.append(message), keys.__setitem__, lambda _: None
    )
    # This node has no address in the network, so the transport opens no socket.
    transport.configure({NETWORK: {PEER: "127.0.0.2"}}, {PEER: 1}, {PEER: None})
    transport.store_peer_key(PEER, PEER_KEY)
    transport.send_key(PEER)
    for datagram in 2 * (data, sign(PEER_KEY, data), sign(keys[PEER], data)):
        transport._handle_datagram(datagram)
    assert len(delivered) <= 1, "a replayed datagram was delivered"
    assert transport.counters.total() == 6, "a datagram was dropped without being counted"
    return bool(delivered)
