"""A real broker that admits local connections in batches, as it does under a low limit on open files."""

import asyncio
import errno
import socket
from contextlib import ExitStack

import psutil
import pytest
import zmq
from covey.bus.rpc.client import connect
from covey.bus.server.local import admission, local_sockets
from support.bus.local_broker import local
from support.waiting import wait_until

__all__ = ["local"]  # A fixture.


@pytest.fixture(autouse=True)
def _low_limit(monkeypatch):
    monkeypatch.setattr(local_sockets, "file_limit", lambda: 256)


def queues(local):
    """Return the addresses of the broker's listening sockets and connections."""
    connections = psutil.Process().net_connections("unix")
    return {connection.laddr for connection in connections if connection.laddr.startswith(f"{local.folder}/run/")}


async def test_every_kind_of_client_is_served_and_leaves_no_socket_behind(local):
    subscriber = await local.subscriber("demo.")
    before = queues(local)
    for number in range(3):
        async with connect(local.folder) as client:
            await client.publish("demo.number", number)
        assert (await subscriber.recv_multipart())[0] == b"demo.number"
    publisher = await local.publisher()
    await publisher.send_multipart([b"demo.last", b"1"])
    publisher.close(linger=60_000)
    assert (await subscriber.recv_multipart())[0] == b"demo.last"
    await wait_until(lambda: len(queues(local)) <= len(before))
    await local.bus.call("bus", "ping")


async def test_nothing_is_accepted_until_descriptors_are_free(local, monkeypatch):
    counted = asyncio.Event()
    with ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(admission, "free_descriptors", lambda: counted.set() or 0)
            waiting = []
            with pytest.raises(BlockingIOError):
                for _ in range(admission.BATCH_CONNECTIONS + 1):
                    client = stack.enter_context(socket.socket(socket.AF_UNIX))
                    client.setblocking(False)
                    client.connect(f"{local.folder}/run/events.sock")
                    waiting.append(client)
            assert len(waiting) == admission.BATCH_CONNECTIONS
            await counted.wait()
            await local.bus.call("bus", "ping")
            assert local.broker.local.plain_subscribers == 0
        await wait_until(lambda: local.broker.local.plain_subscribers == admission.BATCH_CONNECTIONS)


@pytest.mark.slow
async def test_a_silent_connection_is_closed_to_free_descriptors(local, monkeypatch):
    with socket.socket(socket.AF_UNIX) as silent:
        silent.setblocking(False)
        silent.connect(f"{local.folder}/run/bus.sock")
        loop = asyncio.get_running_loop()
        assert await loop.sock_recv(silent, 64)  # libzmq's greeting
        monkeypatch.setattr(admission, "free_descriptors", lambda: 0)
        local.socket(zmq.DEALER, "bus")
        while await loop.sock_recv(silent, 64):
            pass
    assert not any(name.startswith("malformed") for name in +local.counters), "libzmq did not time it out"
    await local.bus.call("bus", "ping")


async def test_clients_are_served_on_a_full_disk(local, monkeypatch):
    def full(path):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(admission, "_new_queue", full)
    for _ in range(2):
        async with connect(local.folder) as client:
            await client.call("bus", "ping")
