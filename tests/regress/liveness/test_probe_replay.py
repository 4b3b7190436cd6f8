"""A replayed datagram must not count as a sign of life, or it could keep a dead node in the view."""

import secrets

from covey.components.liveness import udp_probes
from covey.components.liveness.messages import Heartbeat, HeartbeatAck
from msgspec import msgpack

NET = "127.1.0.0/16"


def datagram(key: bytes, message: Heartbeat | HeartbeatAck) -> bytes:
    header, body = udp_probes._HEADER.pack(udp_probes._MAGIC, 2, 1), msgpack.encode(message)
    return header + udp_probes._compute_mac(key, header, body) + body


async def test_each_probe_and_each_acknowledgement_counts_once() -> None:
    received: list[int] = []
    sent_keys: dict[int, bytes] = {}
    transport = udp_probes.ProbeTransport(
        1, lambda _, message, __: received.append(message.sequence), sent_keys.__setitem__, lambda _: None
    )
    transport._endpoints = {NET: {}, "other": {}}
    transport.send_key(2)
    peer_key = secrets.token_bytes(32)
    transport.store_peer_key(2, peer_key)
    for kind, key in ((Heartbeat, peer_key), (HeartbeatAck, sent_keys[2])):
        received.clear()
        five, six = (datagram(key, kind("b2", (1, 1), sequence, network=NET)) for sequence in (5, 6))
        for data in (five, five, six, five, six):
            transport._handle_datagram(data)
        transport.store_peer_key(2, peer_key)  # Keys are resent periodically, which must not reset anything.
        transport._handle_datagram(six)
        assert received == [5, 6]
        transport._handle_datagram(datagram(key, kind("b2", (1, 1), 6, network="other")))
        assert received == [5, 6, 6], "each network has its own sequence"
    assert transport.counters["repeated"] == 8

    new_key = secrets.token_bytes(32)
    transport.store_peer_key(
        2, new_key
    )  # The peer's process restarted, so its probes count from 1. Its acknowledgements still echo our numbers.
    for message, key in (
        (Heartbeat("b2", (1, 1), 1, network=NET), new_key),
        (HeartbeatAck("b2", (1, 1), 7, network=NET), sent_keys[2]),
    ):
        transport._handle_datagram(datagram(key, message))
    transport._handle_datagram(datagram(sent_keys[2], HeartbeatAck("b2", (1, 1), 6, network=NET)))
    transport._handle_datagram(six)
    assert received == [5, 6, 6, 1, 7]
    transport.close()
