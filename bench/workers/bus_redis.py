"""Redis workers for bus.py, on redis-py and hiredis.

Requests and replies both use pub/sub; a request carries a number and its reply channel. Messages from one event loop
iteration are sent as one pipeline.
"""

import asyncio
from typing import Any

import redis.asyncio as redis
from lib.bus_common import (
    PAYLOAD,
    Meter,
    SharedProgress,
    pack,
    read_commands,
    respond,
    run_client,
    run_publisher,
    run_worker,
    unpack,
    wait_for_exit,
)


class Sender:
    """Batches messages into the next pipeline while one is in flight."""

    def __init__(self, connection: redis.Redis) -> None:
        self._connection = connection
        self._queued: list[tuple[str, bytes]] = []
        self._has_messages = asyncio.Event()
        self._task = asyncio.create_task(self._send())

    def publish(self, channel: str, data: bytes) -> None:
        """Queue a message for the next pipeline."""
        self._queued.append((channel, data))
        self._has_messages.set()

    async def _send(self) -> None:
        while True:
            await self._has_messages.wait()
            self._has_messages.clear()
            batch, self._queued = self._queued, []
            if len(batch) == 1:
                await self._connection.publish(*batch[0])
                continue
            pipeline = self._connection.pipeline(transaction=False)
            for channel, data in batch:
                pipeline.publish(channel, data)
            await pipeline.execute()

    def close(self) -> None:
        self._task.cancel()


async def subscribe(connection: redis.Redis, channel: str) -> Any:
    """Return a pub/sub object once the server has confirmed its subscription."""
    pubsub = connection.pubsub(ignore_subscribe_messages=False)
    await pubsub.subscribe(channel)
    while (message := await pubsub.get_message(timeout=5)) is None or message["type"] != "subscribe":
        pass
    return pubsub


async def service(options: dict[str, Any]) -> None:
    connection = redis.from_url(options["server"])
    pubsub = await subscribe(connection, "echo")
    sender = Sender(connection)

    async def serve() -> None:
        async for message in pubsub.listen():
            request = unpack(message["data"])
            sender.publish(request["to"], pack({"id": request["id"], "text": request["text"]}))

    server_task = asyncio.create_task(serve())
    await wait_for_exit()
    server_task.cancel()
    sender.close()


async def client(options: dict[str, Any]) -> None:
    connection = redis.from_url(options["server"])
    pubsub = await subscribe(connection, "answers")
    sender = Sender(connection)
    pending: dict[int, asyncio.Future[str]] = {}
    last_id = 0
    loop = asyncio.get_running_loop()

    async def read_responses() -> None:
        async for message in pubsub.listen():
            response = unpack(message["data"])
            pending.pop(response["id"]).set_result(response["text"])

    reader_task = asyncio.create_task(read_responses())

    async def request() -> None:
        nonlocal last_id
        last_id += 1
        future = pending[last_id] = loop.create_future()
        sender.publish("echo", pack({"id": last_id, "to": "answers", "text": PAYLOAD}))
        await future

    await run_client(request)
    reader_task.cancel()
    sender.close()


async def subscriber(options: dict[str, Any]) -> None:
    connection = redis.from_url(options["server"])
    pubsub = await subscribe(connection, "bench.events")
    async for command in read_commands():
        meter = Meter(SharedProgress(options["shared"]), command["seconds"])
        async for message in pubsub.listen():
            if meter.record(unpack(message["data"])["number"]):
                break
        respond(**meter.result)


async def publisher(options: dict[str, Any]) -> None:
    connection = redis.from_url(options["server"])
    pipeline = connection.pipeline(transaction=False)

    async def publish(numbers: range) -> None:
        for number in numbers:
            pipeline.publish("bench.events", pack({"number": number, "text": PAYLOAD}))
        await pipeline.execute()

    await run_publisher(options["shared"], publish)


if __name__ == "__main__":
    run_worker({"service": service, "client": client, "subscriber": subscriber, "publisher": publisher})
