"""NATS workers for bus.py, on nats-py with `request` and subscription callbacks."""

import asyncio
from typing import Any

import nats
from lib.bus_common import (
    PAYLOAD,
    Meter,
    SharedProgress,
    header_values,
    pack,
    read_commands,
    respond,
    run_client,
    run_publisher,
    run_worker,
    unpack,
    wait_for_exit,
)
from nats.aio.msg import Msg


async def service(options: dict[str, Any]) -> None:
    connection = await nats.connect(options["server"])

    async def echo(message: Msg) -> None:
        message.headers = None  # `respond` would send them back, which covey does not.
        await message.respond(pack(unpack(message.data)["text"]))

    await connection.subscribe("echo", cb=echo)
    await connection.flush()
    await wait_for_exit()
    await connection.close()


async def client(options: dict[str, Any]) -> None:
    connection = await nats.connect(options["server"])

    async def request() -> None:
        response = await connection.request("echo", pack({"text": PAYLOAD}), timeout=10)
        unpack(response.data)

    values = header_values(options.get("header", "same"))

    async def request_with_header() -> None:
        headers = {"context": next(values)}
        response = await connection.request("echo", pack({"text": PAYLOAD}), timeout=10, headers=headers)
        unpack(response.data)

    await run_client(request_with_header if "header" in options else request)
    await connection.close()


async def subscriber(options: dict[str, Any]) -> None:
    """Use a callback, because `async for message in subscription.messages` creates a task for each message."""
    connection = await nats.connect(options["server"])
    meter: Meter | None = None
    done = asyncio.Event()

    async def on_message(message: Msg) -> None:
        if meter and not done.is_set() and meter.record(unpack(message.data)["number"]):
            done.set()

    await connection.subscribe("bench.events", cb=on_message)
    await connection.flush()
    async for command in read_commands():
        done.clear()
        meter = Meter(SharedProgress(options["shared"]), command["seconds"])
        await done.wait()
        respond(**meter.result)
    await connection.close()


async def publisher(options: dict[str, Any]) -> None:
    connection = await nats.connect(options["server"])

    async def publish(numbers: range) -> None:
        for number in numbers:
            await connection.publish("bench.events", pack({"number": number, "text": PAYLOAD}))
        # This lets the client's flusher task write. `flush()` would wait for the server.
        await asyncio.sleep(0)

    await run_publisher(options["shared"], publish)
    await connection.close()


if __name__ == "__main__":
    run_worker({"service": service, "client": client, "subscriber": subscriber, "publisher": publisher})
