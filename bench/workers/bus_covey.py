"""covey workers for bus.py and soak.py: broker, service, client, subscriber, publisher and tap holder."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

from covey import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from lib.bus_common import TEXT, Meter, Shared, answer, ask_as_told, commands, publish_as_told, run, until_ended

TOPIC = "bench.events"


def cpu(pid: int) -> float:
    """Return the CPU seconds that all threads of a process have used, as the scheduler counts them."""
    spent = 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # a thread may end meanwhile
            spent += int((task / "schedstat").read_text().split()[0])
    return spent / 1e9


async def broker(said: dict[str, Any]) -> None:
    """Run a broker without the rest of a node, for soak.py."""
    async with run_broker(BrokerSettings(f"{said['state']}/run", (), 0)):
        await until_ended()


def echo(*, text: str) -> str:
    return text


async def echo_async(*, text: str) -> str:
    return text


async def service(said: dict[str, Any]) -> None:
    handler = echo_async if said.get("async") else echo
    async with connect(said["state"]) as bus, bus.serve(said.get("name", "echo"), {"echo": handler}):
        await until_ended()


async def client(said: dict[str, Any]) -> None:
    async with connect(said["state"]) as bus:
        node = said.get("node")
        await bus.wait_for_service("echo", node=node)

        async def ask() -> None:
            await bus.call("echo", "echo", node=node, text=TEXT)

        assert await bus.call("echo", "echo", node=node, text=TEXT) == TEXT
        await ask_as_told(ask)


async def subscriber(said: dict[str, Any]) -> None:
    async with connect(said["state"]) as bus:
        # `node` is only given for the events of another node
        where = {"node": said["node"]} if "node" in said else {}
        async with bus.subscribe(TOPIC, **where) as events:
            async for command in commands():
                meter = Meter(Shared(said["shared"]), command["seconds"])
                async for event in events:
                    if meter.seen(event.body["number"]):
                        break
                answer(**meter.found)


async def publisher(said: dict[str, Any]) -> None:
    async with connect(said["state"]) as bus:

        async def publish(numbers: range) -> None:
            for number in numbers:
                await bus.publish(TOPIC, {"number": number, "text": TEXT})
            await asyncio.sleep(0)

        await publish_as_told(said["shared"], publish)


async def tapper(said: dict[str, Any]) -> None:
    """Hold a tap as the bench says: none, one that nothing matches and that is read, one that is never read."""
    async with connect(said["state"]) as bus:
        reading: asyncio.Task[None] | None = None
        tap: int | None = None

        async def read(number: int) -> None:
            while True:
                await bus.call("bus", "tap_next", tap=number, wait=1.0)

        async for command in commands():
            counters: dict[str, int] = {}
            if reading is not None:
                reading.cancel()
                reading = None
            if tap is not None:
                counters = (await bus.call("bus", "tap_detach", tap=tap))["counters"]
                tap = None
            if command["tap"] != "none":
                rule = 'topic == "nobody.says.this"' if command["tap"] == "no match" else ""
                tap = (await bus.call("bus", "tap_attach", filter=rule))["tap"]
                if command["tap"] == "no match":
                    reading = asyncio.create_task(read(tap))
            answer(**counters)
        if reading is not None:
            reading.cancel()


if __name__ == "__main__":
    run(
        {
            "broker": broker,
            "service": service,
            "client": client,
            "subscriber": subscriber,
            "publisher": publisher,
            "tapper": tapper,
        }
    )
