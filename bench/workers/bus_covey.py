"""covey workers for bus.py and soak.py: broker, service, client, subscriber, publisher and tap holder."""

import asyncio
from functools import partial
from typing import Any

import covey
from covey import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from lib.bus_common import (
    PAYLOAD,
    WINDOW_EVENTS,
    Meter,
    SharedProgress,
    header_values,
    read_commands,
    respond,
    run_client,
    run_publisher,
    run_worker,
    wait_for_exit,
)

TOPIC = "bench.events"


async def broker(options: dict[str, Any]) -> None:
    """Run a broker without the rest of a node, for soak.py and headers.py."""
    async with run_broker(BrokerSettings(f"{options['state']}/run", (), 0)):
        await wait_for_exit()


def echo(*, text: str) -> str:
    return text


async def echo_async(*, text: str) -> str:
    return text


async def service(options: dict[str, Any]) -> None:
    handler = echo_async if options.get("async") else echo
    async with connect(options["state"]) as bus, bus.serve(options.get("name", "echo"), {"echo": handler}):
        await wait_for_exit()


async def client(options: dict[str, Any]) -> None:
    async with connect(options["state"]) as bus:
        node = options.get("node")
        name = options.get("name", "echo")
        await bus.wait_for_service(name, node=node)

        async def request() -> None:
            await bus.call(name, "echo", node=node, text=PAYLOAD)

        values = header_values(options.get("header", "same"))

        async def request_with_header() -> None:
            with covey.headers({"context": next(values)}):
                await bus.call(name, "echo", node=node, text=PAYLOAD)

        assert await bus.call(name, "echo", node=node, text=PAYLOAD) == PAYLOAD
        measure = partial(run_client, request_with_header if "header" in options else request)
        if not options.get("in_handler"):
            await measure()
            return

        async def measure_in_handler() -> None:
            await measure()  # Each call inherits this handler's trace id and deadline.

        async with bus.serve("caller", {"measure": measure_in_handler}):
            await bus.call("caller", "measure", timeout=None)


async def subscriber(options: dict[str, Any]) -> None:
    async with connect(options["state"]) as bus:
        # `node` is present only when the publisher is on another node.
        scope = {"node": options["node"]} if "node" in options else {}
        async with bus.subscribe(TOPIC, **scope) as events:
            async for command in read_commands():
                meter = Meter(SharedProgress(options["shared"]), command["seconds"])
                async for event in events:
                    if meter.record(event.body["number"]):
                        break
                respond(**meter.result)


async def publisher(options: dict[str, Any], window: int = WINDOW_EVENTS) -> None:
    async with connect(options["state"]) as bus:

        async def publish(numbers: range) -> None:
            for number in numbers:
                await bus.publish(TOPIC, {"number": number, "text": PAYLOAD})
            await asyncio.sleep(0)

        await run_publisher(options["shared"], publish, window)


async def tapper(options: dict[str, Any]) -> None:
    """Attach the tap that each command names: none, one that matches nothing and is read, or one that is never read."""
    async with connect(options["state"]) as bus:
        reader_task: asyncio.Task[None] | None = None
        tap: int | None = None

        async def read_tap(number: int) -> None:
            while True:
                await bus.call("bus", "tap_next", tap=number, wait=1.0)

        async for command in read_commands():
            counters: dict[str, int] = {}
            if reader_task is not None:
                reader_task.cancel()
                reader_task = None
            if tap is not None:
                counters = (await bus.call("bus", "tap_detach", tap=tap))["counters"]
                tap = None
            if command["tap"] != "none":
                tap_filter = 'topic == "nobody.says.this"' if command["tap"] == "no match" else ""
                tap = (await bus.call("bus", "tap_attach", filter=tap_filter))["tap"]
                if command["tap"] == "no match":
                    reader_task = asyncio.create_task(read_tap(tap))
            respond(**counters)
        if reader_task is not None:
            reader_task.cancel()


if __name__ == "__main__":
    run_worker(
        {
            "broker": broker,
            "service": service,
            "client": client,
            "subscriber": subscriber,
            "publisher": publisher,
            "tapper": tapper,
        }
    )
