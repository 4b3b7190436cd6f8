"""A real broker in the test's own loop, and plain ZeroMQ sockets connected to it."""

import asyncio
from contextlib import ExitStack

import pytest
import zmq.asyncio
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.transport.dealer import Failure


class LocalBroker:
    def __init__(self, folder, broker, bus, stack):
        self.folder, self.broker, self.bus = folder, broker, bus
        self.counters = broker.router.counters
        self._stack = stack
        self._context = stack.enter_context(zmq.asyncio.Context())

    def socket(self, kind, name, **options):
        socket = self._stack.enter_context(self._context.socket(kind))
        for option, value in {"linger": 0, **options}.items():
            setattr(socket, option, value)
        socket.connect(f"ipc://{self.folder}/run/{name}.sock")
        return socket

    async def publisher(self):
        """Return a connected publisher. Unlike a PUB, an XPUB shows when the broker has subscribed."""
        socket = self.socket(zmq.XPUB, "publish", sndhwm=0)
        await socket.recv()
        return socket

    async def subscriber(self, prefix, **options):
        """Return a SUB socket whose subscription has taken effect."""
        socket = self.socket(zmq.SUB, "events", subscribe=prefix.encode(), **options)
        while not await socket.poll(10):
            await self.bus.publish(f"{prefix}probe", False)
        await self.bus.publish(f"{prefix}ready", True)
        while (await socket.recv_multipart())[0] != f"{prefix}ready".encode():
            pass
        return socket


@pytest.fixture
async def local(folder):
    """A `LocalBroker`. The router's invariants are checked after the test."""
    settings = BrokerSettings(f"{folder}/run", reserved=("registry",), secret="token-[0-9]{12}")
    async with run_broker(settings) as (broker, _), connect(folder) as bus:
        with ExitStack() as stack:
            yield LocalBroker(folder, broker, bus, stack)
        broker.router.check_invariants()


def hold_reconnect(client):
    """Return an event without which the client does not reconnect."""
    connection, released, attempts = client._outbox.connection, asyncio.Event(), []
    connect = connection._connect

    async def connect_when_released():
        await released.wait()
        connect()

    connection._connect = lambda: attempts.append(asyncio.create_task(connect_when_released()))
    return released


def break_connection(client):
    client.welcomed.clear()
    if dealer := client._outbox.connection._dealer:
        dealer._fail(Failure.CLOSED)
