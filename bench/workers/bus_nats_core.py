"""NATS workers for bus.py on nats-core.

It writes at most every 5 ms, so its round trip is not measured, and its pipelined requests come in waves.
"""

import asyncio
from typing import Any

from lib.bus_common import PAYLOAD, HandlerMeter, pack, run_client, run_publisher, run_worker, unpack, wait_for_exit
from nats.client import connect

TOPIC = "bench.events"


async def service(options: dict[str, Any]) -> None:
    async with await connect(options["server"]) as connection:
        requests = await connection.subscribe("echo")

        async def serve() -> None:
            async for message in requests:
                await connection.publish(message.reply, pack(unpack(message.data)["text"]))

        serving = asyncio.create_task(serve())
        await connection.flush()
        await wait_for_exit()
        serving.cancel()


async def client(options: dict[str, Any]) -> None:
    async with await connect(options["server"]) as connection:

        async def request() -> None:
            unpack((await connection.request("echo", pack({"text": PAYLOAD}), timeout=10)).data)

        await run_client(request)


async def subscriber(options: dict[str, Any]) -> None:
    async with await connect(options["server"]) as connection:
        meter = HandlerMeter(options["shared"])
        events = await connection.subscribe(TOPIC)

        async def read() -> None:
            async for message in events:
                meter.record(unpack(message.data)["number"])

        reading = asyncio.create_task(read())
        await connection.flush()
        await meter.run()
        reading.cancel()


async def publisher(options: dict[str, Any]) -> None:
    async with await connect(options["server"]) as connection:

        async def publish(numbers: range) -> None:
            for number in numbers:
                await connection.publish(TOPIC, pack({"number": number, "text": PAYLOAD}))
            await asyncio.sleep(0)

        await run_publisher(options["shared"], publish)


if __name__ == "__main__":
    run_worker({"service": service, "client": client, "subscriber": subscriber, "publisher": publisher})
