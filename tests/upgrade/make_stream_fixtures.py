"""Record the calls with which a stream is read, and their results. See make_fixtures.py."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import covey
from covey.testing import running_cluster
from upgrade.recording import write_json

ITEMS = ("grüße, 世界", {"list": [1, 2.5, None]})


async def read_with_plain_calls(bus: covey.Connection) -> list[dict[str, Any]]:
    """Serve a stream, and read it as the wire protocol says. Return each call without its token, and its result."""
    permits = asyncio.Semaphore(0)  # Each pull gets one item, so that the batches are the same in every run.

    async def items() -> AsyncIterator[Any]:
        for item in ITEMS:
            await permits.acquire()
            yield item
        await permits.acquire()

    calls = []

    async def call(started: dict[str, Any], method: str, **arguments: Any) -> None:
        result = await bus.call(started["service"], method, node=started["node"], token=started["token"], **arguments)
        calls.append({"method": method, "arguments": arguments, "result": result})

    async with bus.serve("shop", {"items": items}):
        started = await bus.call("shop", "items/stream")
        await call(started, "renew")
        for position in range(len(ITEMS) + 1):
            permits.release()
            await call(started, "next_part", position=position)
        await call(await bus.call("shop", "items/stream"), "close")
    return calls


def record_stream(file: Path) -> None:
    async def read(state: Path) -> list[dict[str, Any]]:
        async with covey.connect(state) as bus:
            return await read_with_plain_calls(bus)

    with running_cluster() as (node,):
        write_json(file, asyncio.run(read(node.state)))
