"""A stream from the near site to the far one, and small calls beside it: covey, NATS and plain TCP for slow_line.py."""

import asyncio
import itertools
import random
import socket
import statistics
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import covey
from support.network.slow_line import FAR, NEAR, SlowLineCluster
from support.network.traffic import run_until_first_ends
from support.network.transfers import count_bytes_once_quiet
from support.waiting import wait_until

EVENT_BYTES = 10_000
WARM_UP_SECONDS = 3.0
CALL_INTERVAL_SECONDS = 0.05
CALL_TIMEOUT_SECONDS = 10.0
NATS_PORT = 4222
NATS_ROUTE_PORT = 6222


@dataclass(frozen=True)
class Stream:
    """`received` yields what `send` has sent. `call` makes a small call, and returns whether it succeeded."""

    send: Callable[[bytes], Awaitable[object]]
    received: AsyncIterator[bytes]
    call: Callable[[], Awaitable[bool]]


@dataclass(frozen=True)
class StreamFigures:
    """A failed call counts with its whole timeout."""

    megabits: float
    call_p50_ms: float
    call_p99_ms: float
    failed_calls: int


OpenStream = Callable[[SlowLineCluster, AsyncExitStack], Awaitable[Stream]]


class StreamMeter:
    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._received_bytes = 0
        self.figures: StreamFigures

    async def offer(self, bytes_per_second: float) -> None:
        events = [random.randbytes(EVENT_BYTES) for _ in range(500)]  # A batch of equal events would be compressed.
        started_at = time.monotonic()
        for count in itertools.count():
            await self._stream.send(events[count % len(events)])
            if asyncio.current_task().cancelling():
                return  # nats-py swallows a cancellation while it waits for its server.
            if count % 10 == 0:
                await asyncio.sleep(started_at + count * EVENT_BYTES / bytes_per_second - time.monotonic())

    async def receive(self) -> None:
        async for data in self._stream.received:
            self._received_bytes += len(data)

    async def measure(self, seconds: float) -> None:
        """The calls do not wait for each other, so a stall counts for as long as it lasts."""
        await asyncio.sleep(WARM_UP_SECONDS)
        started_at = time.monotonic()
        self._received_bytes = 0
        calls = []
        while (elapsed := time.monotonic() - started_at) < seconds:
            calls.append(asyncio.create_task(self._time_call()))
            await asyncio.sleep(CALL_INTERVAL_SECONDS)
        megabits = self._received_bytes * 8 / 1e6 / elapsed
        latencies = await asyncio.gather(*calls)
        percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
        failed = latencies.count(CALL_TIMEOUT_SECONDS)
        self.figures = StreamFigures(megabits, 1000 * percentiles[49], 1000 * percentiles[98], failed)

    async def _time_call(self) -> float:
        started_at = time.monotonic()
        if await self._stream.call():
            return time.monotonic() - started_at
        return CALL_TIMEOUT_SECONDS


async def measure_stream(open_stream: OpenStream, network: SlowLineCluster, seconds: float) -> StreamFigures:
    await asyncio.to_thread(count_bytes_once_quiet, network)
    async with AsyncExitStack() as stack:
        stream = await open_stream(network, stack)
        await wait_until(stream.call, "the first call to succeed")
        meter = StreamMeter(stream)
        offer = meter.offer(2 * network.line.bytes_per_second)
        await run_until_first_ends(meter.measure(seconds), offer, meter.receive())
        return meter.figures


async def _open_covey_calls(cluster: SlowLineCluster, stack: AsyncExitStack) -> Callable[[], Awaitable[bool]]:
    provider = await stack.enter_async_context(cluster[NEAR].connect())
    caller = await stack.enter_async_context(cluster[FAR].connect())
    await stack.enter_async_context(provider.serve("echo", {"echo": lambda text: text}))

    async def call() -> bool:
        with suppress(covey.CoveyError):
            await caller.call("echo", "echo", text="hello", node=NEAR, timeout=CALL_TIMEOUT_SECONDS)
            return True
        return False

    return call


async def covey_events(cluster: SlowLineCluster, stack: AsyncExitStack) -> Stream:
    publisher = await stack.enter_async_context(cluster[NEAR].connect())
    subscriber = await stack.enter_async_context(cluster[FAR].connect())
    events = await stack.enter_async_context(subscriber.subscribe("bench.events", node=NEAR))
    bodies = (event.body async for event in events)
    return Stream(partial(publisher.publish, "bench.events"), bodies, await _open_covey_calls(cluster, stack))


async def tcp_copy(cluster: SlowLineCluster, stack: AsyncExitStack) -> Stream:
    loop = asyncio.get_running_loop()
    with cluster.inside(FAR):
        listener = stack.enter_context(socket.create_server((cluster.host_address(FAR), 0)))
    with cluster.inside(NEAR):
        sender = stack.enter_context(socket.create_connection(listener.getsockname()))
    receiver = stack.enter_context(listener.accept()[0])
    sender.setblocking(False)
    receiver.setblocking(False)

    async def receive() -> AsyncIterator[bytes]:
        while data := await loop.sock_recv(receiver, 2**16):
            yield data

    return Stream(partial(loop.sock_sendall, sender), receive(), await _open_covey_calls(cluster, stack))


async def nats_events(network: SlowLineCluster, stack: AsyncExitStack) -> Stream:
    """Start a server at each site, with a route between them."""
    import nats

    async def connect(number: int) -> Any:
        await wait_until(lambda: network.run_script(number, f"ss -Htl sport {NATS_PORT}"), "NATS to listen")
        with network.inside(number):  # A reconnection would start outside the namespace.
            connection = await nats.connect(f"nats://{network.host_address(number)}:{NATS_PORT}", allow_reconnect=False)
        stack.push_async_callback(_close_nats_connection, connection)
        return connection

    async def echo(message: Any) -> None:
        await message.respond(message.data)

    async def call() -> bool:
        with suppress(nats.errors.Error):
            await caller.request("echo", b"hello", timeout=CALL_TIMEOUT_SECONDS)
            return True
        return False

    for number in (NEAR, FAR):
        address = network.host_address(number)
        flags = [f"--addr={address}", f"--cluster=nats://{address}:{NATS_ROUTE_PORT}", "--cluster_name=bench"]
        route = f"--routes=nats://{network.host_address(NEAR)}:{NATS_ROUTE_PORT}"
        server = network.start_program(number, "nats-server", *flags, route, stderr=subprocess.DEVNULL)
        stack.callback(server.wait)
        stack.callback(server.kill)
    publisher = await connect(NEAR)
    provider = await connect(NEAR)
    subscriber = await connect(FAR)
    caller = await connect(FAR)
    await provider.subscribe("echo", cb=echo)
    subscription = await subscriber.subscribe("bench.events")
    bodies = (message.data async for message in subscription.messages)
    return Stream(partial(publisher.publish, "bench.events"), bodies, call)


async def _close_nats_connection(connection: Any) -> None:
    """A server that is stalled by its route may never read the publisher's last events."""
    with suppress(OSError):
        await asyncio.wait_for(connection.close(), 2.0)
