"""FastStream workers on NATS, for bus.py. They keep FastStream's defaults, but do not log each message."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from faststream.nats import NatsBroker
from lib.bus_common import (
    PAYLOAD,
    WINDOW_HANDLED_EVENTS,
    HandlerMeter,
    run_client,
    run_publisher,
    run_worker,
    wait_for_exit,
)

TOPIC = "bench.events"


def make_broker(options: dict[str, Any]) -> NatsBroker:
    return NatsBroker(options["server"], logger=None)


@asynccontextmanager
async def running(broker: NatsBroker) -> AsyncIterator[NatsBroker]:
    """Run a broker, once the server has its subscriptions."""
    connection = await broker.connect()
    await broker.start()
    try:
        await connection.flush()
        yield broker
    finally:
        await broker.stop()


async def service(options: dict[str, Any]) -> None:
    broker = make_broker(options)

    @broker.subscriber("echo", queue="copies")  # Like an app's copies, the members of a queue group share the calls.
    async def echo(body: dict[str, str]) -> str:
        return body["text"]

    async with running(broker):
        await wait_for_exit()


async def client(options: dict[str, Any]) -> None:
    async with running(make_broker(options)) as broker:

        async def request() -> Any:
            response = await broker.request({"text": PAYLOAD}, "echo", timeout=10)
            return await response.decode()

        assert await request() == PAYLOAD
        await run_client(request)


async def subscriber(options: dict[str, Any]) -> None:
    broker = make_broker(options)
    meter = HandlerMeter(options["shared"])

    @broker.subscriber(TOPIC)
    async def on_event(body: dict[str, Any]) -> None:
        meter.record(body["number"])

    async with running(broker):
        await meter.run()


async def publisher(options: dict[str, Any]) -> None:
    async with running(make_broker(options)) as broker:

        async def publish(numbers: range) -> None:
            for number in numbers:
                await broker.publish({"number": number, "text": PAYLOAD}, TOPIC)
            await asyncio.sleep(0)  # This lets the client's flusher task write.

        await run_publisher(options["shared"], publish, WINDOW_HANDLED_EVENTS)


if __name__ == "__main__":
    run_worker({"service": service, "client": client, "subscriber": subscriber, "publisher": publisher})
