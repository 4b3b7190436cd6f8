"""A JetStream work queue with three replicas on disk, for queues.py and queue_pause.py."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import nats
from nats.js import JetStreamContext
from nats.js.api import RetentionPolicy

from lib.bus_systems import free_port, start_server
from lib.queue_covey import AT_ONCE, QUEUE, SERVERS, make_body, repeat_concurrently

START_TIMEOUT_SECONDS = 60.0

FETCH_RETRY_SECONDS = 0.1
"""A fetch that went to a leader that has stopped is lost, so a longer timeout would prolong the measured pause."""


class JetStream:
    """Three servers with their default settings, and no encryption between them."""

    def __init__(self, stack: ExitStack, directory: Path, fetch_size: int) -> None:
        self.pids = []
        self._fetch_size = fetch_size
        self._urls = {}
        route_ports = [free_port() for _ in range(SERVERS)]
        routes = [f"nats://127.0.0.1:{port}" for port in route_ports]
        for number, route_port in enumerate(route_ports, 1):
            name = f"s{number}"
            port = free_port()
            settings = {
                "server_name": name,
                "listen": f"127.0.0.1:{port}",
                "jetstream": {"store_dir": str(directory / name)},
                "cluster": {"name": "bench", "listen": f"127.0.0.1:{route_port}", "routes": routes},
            }
            config = directory / f"{name}.conf"
            config.write_text(json.dumps(settings, indent=2))
            self.pids.append(start_server(stack, port, "nats-server", "-c", str(config)))
            self._urls[name] = f"nats://127.0.0.1:{port}"
        self._leader = asyncio.run(self._create_stream())

    @property
    def leader_pid(self) -> int:
        return self.pids[list(self._urls).index(self._leader)]

    async def _create_stream(self) -> str:
        """Create the stream and its consumer, and return the name of the server that leads both."""
        async with await nats.connect(self._urls["s1"]) as connection, asyncio.timeout(START_TIMEOUT_SECONDS):
            context = connection.jetstream(timeout=2)
            while True:
                try:
                    await context.add_stream(name=QUEUE, num_replicas=SERVERS, retention=RetentionPolicy.WORK_QUEUE)
                    await context.add_consumer(QUEUE, durable_name=QUEUE)
                    stream = await context.stream_info(QUEUE)
                    consumer = await context.consumer_info(QUEUE, QUEUE)
                    if consumer.cluster.leader == stream.cluster.leader:
                        return stream.cluster.leader
                    await context.delete_consumer(QUEUE, QUEUE)
                except nats.errors.Error:  # The servers are still electing their leaders.
                    await asyncio.sleep(0.5)

    @asynccontextmanager
    async def connect(self, on_leader: bool) -> AsyncIterator[JetStreamClient]:
        url = next(url for name, url in self._urls.items() if (name == self._leader) == on_leader)
        async with await nats.connect(url) as connection:
            yield JetStreamClient(connection.jetstream(timeout=30), self._fetch_size)


class JetStreamClient:
    def __init__(self, context: JetStreamContext, fetch_size: int) -> None:
        self._context = context
        self._fetch_size = fetch_size

    async def add(self, count: int) -> None:
        await repeat_concurrently(lambda: self._context.publish(QUEUE, make_body()), count)

    async def try_add(self) -> bool:
        """Add one job, and return whether that was confirmed."""
        try:
            await self._context.publish(QUEUE, make_body(), timeout=5)
        except nats.errors.Error:
            return False
        return True

    async def work(self, on_start: Callable[[], None]) -> None:
        """Complete jobs until cancelled."""
        subscription = await self._context.pull_subscribe_bind(QUEUE, QUEUE)
        while True:
            try:
                messages = await subscription.fetch(self._fetch_size, timeout=FETCH_RETRY_SECONDS)
            except nats.errors.Error, TimeoutError:
                await asyncio.sleep(0.005)  # While the consumer has no leader, a fetch can fail at once.
                continue
            for message in messages:
                on_start()
                await message.ack()

    async def complete(self, count: int) -> None:
        """Fetch batches, and wait until the server has confirmed each message's acknowledgement."""
        remaining = count

        async def fetch_remaining() -> None:
            nonlocal remaining
            subscription = await self._context.pull_subscribe_bind(QUEUE, QUEUE)
            while wanted := min(self._fetch_size, remaining):
                remaining -= wanted
                messages = await subscription.fetch(wanted, timeout=30)
                remaining += wanted - len(messages)
                await asyncio.gather(*(message.ack_sync(timeout=30) for message in messages))

        await asyncio.gather(*(fetch_remaining() for _ in range(AT_ONCE // self._fetch_size)))
