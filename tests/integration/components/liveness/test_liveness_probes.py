"""UDP probes between two nodes' sockets: authentication, closed ports and batched reads."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from covey.components.liveness import udp_probes
from covey.components.liveness.messages import Heartbeat, HeartbeatAck
from covey.components.liveness.udp_probes import ProbeTransport
from support.nodes.with_fake_dcm import free_port
from support.waiting import wait_until

NET = "127.1.0.0/16"


class Prober:
    """One node's probe transport and the results of its callbacks."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.received: asyncio.Queue[tuple[int, Any]] = asyncio.Queue()
        self.queue_delay = 0.0
        self.keys: dict[int, bytes] = {}
        self.refused: asyncio.Queue[int] = asyncio.Queue()
        self.probes = ProbeTransport(number, self._on_message, self.keys.__setitem__, self.refused.put_nowait)

    def _on_message(self, number: int, message: Any, waited: float) -> None:
        self.queue_delay = waited
        self.received.put_nowait((number, message))


@asynccontextmanager
async def two_probers() -> AsyncIterator[tuple[Prober, Prober, int]]:
    port, probers = free_port(), (Prober(1), Prober(2))
    networks = {NET: {1: "127.1.0.1", 2: "127.1.0.2"}}
    for prober in probers:
        prober.probes.configure(networks, {1: port, 2: port}, {1: None, 2: None})
    try:
        yield *probers, port
    finally:
        for prober in probers:
            prober.probes.close()


async def test_only_datagrams_under_the_probers_key_are_accepted() -> None:
    async with two_probers() as (first, second, port):
        ping = Heartbeat("b1", (1, 1), 7, network=NET)
        first.probes.send(2, ping)
        await wait_until(lambda: second.probes.counters["unproved"], "a probe under an unknown key to be dropped")
        second.probes.store_peer_key(1, first.keys[2])
        first.probes.send(2, ping)  # This is no replay, because the first copy was not accepted.
        assert await second.received.get() == (1, ping)
        pong = HeartbeatAck("b2", (1, 1), 7, network=NET, contact_epoch=1, contact_age=0.5)
        second.probes.send(1, pong)
        assert await first.received.get() == (2, pong)

        with (
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender,
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener,
        ):
            listener.bind(("127.1.0.9", 0))
            listener.settimeout(10)
            first.probes.configure(
                {NET: {1: "127.1.0.1", 2: "127.1.0.9"}}, {1: port, 2: listener.getsockname()[1]}, [1, 2]
            )
            later = Heartbeat("b1", (1, 1), 8, network=NET)
            first.probes.send(2, later)
            genuine = listener.recv(2000)
            forged = [genuine[:-1] + b"\x00", b"", b"x" * 40, genuine[:20], b"\x00" * 1300, genuine[:28] + b"\xc1"]
            for data in forged:
                sender.sendto(data, ("127.1.0.2", port))
            sender.sendto(genuine, ("127.1.0.1", port))  # Reflected to its sender.
            sender.sendto(genuine, ("127.1.0.2", port))  # An exact copy, which is the first to arrive.
        assert await second.received.get() == (1, later)
        counters = second.probes.counters
        assert counters["unproved"] + counters["malformed"] == 1 + len(forged)
        assert first.received.empty() and second.received.empty()
        second.probes.configure({}, {}, {2: None})  # Node 1 is undefined, so its key is dropped.
        assert second.probes._peer_keys == {}


async def test_a_node_binds_its_port_only_while_it_has_a_peer() -> None:
    async with two_probers() as (first, second, port):
        first.probes.configure({NET: {1: "127.1.0.1"}}, {1: port}, {1: None})
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            other.bind(("127.1.0.1", port))
        first.probes.configure({NET: {1: "127.1.0.1", 2: "127.1.0.2"}}, {1: port, 2: port}, [1, 2])
        second.probes.send_key(1)
        first.probes.store_peer_key(2, second.keys[1])
        ping = Heartbeat("b2", (1, 1), 1, network=NET)
        second.probes.send(1, ping)
        assert await first.received.get() == (2, ping)


async def test_a_closed_port_is_reported() -> None:
    async with two_probers() as (first, second, _):
        second.probes.close()
        first.probes.send(2, Heartbeat("b1", (1, 1), 1, network=NET))
        assert await first.refused.get() == 2
        first.probes.send(2, Heartbeat("b1", (1, 1), 2, network="elsewhere"))
        assert first.probes.counters["unsent"] == 1


async def test_reads_are_batched_until_a_peer_is_suspected_or_the_socket_is_flooded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(udp_probes, "MAX_DATAGRAMS_PER_READ", 5)
    async with two_probers() as (first, second, port):
        first.probes.send_key(2)
        second.probes.store_peer_key(1, first.keys[2])
        second.probes.set_read_mode(immediate=False)
        delay, second.probes._batch_delay = second.probes._batch_delay, 60.0
        await asyncio.sleep(0.01)  # The first batch is read immediately, and the next one not during this test.
        first.probes.send(2, Heartbeat("b1", (1, 1), 2, network=NET))
        await asyncio.sleep(0.01)
        assert second.received.empty()
        second.probes.set_read_mode(immediate=True)  # Queued datagrams are now read at once.
        assert (await second.received.get())[1].sequence == 2
        assert second.queue_delay >= 0.01
        second.probes._batch_delay = delay

        second.probes.set_read_mode(immediate=False)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            for _ in range(50):
                sender.sendto(b"noise", ("127.1.0.2", port))
        first.probes.send(2, Heartbeat("b1", (1, 1), 3, network=NET))
        assert (await second.received.get())[1].sequence == 3
        assert second.probes._batch_timer is None, "the probe would have waited for ten batches"
