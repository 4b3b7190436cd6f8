"""A steady load on the app `shop`, as a program for each host. It appends each outcome to the file in its argument."""

import asyncio
import json
import socket
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import covey

PAUSE_SECONDS = 0.5


def record(outcome: dict[str, Any]) -> None:
    with Path(sys.argv[1]).open("a") as file:
        file.write(json.dumps(outcome) + "\n")


async def repeat(kind: str, attempt: Callable[[], Awaitable[Any]], pause: float) -> None:
    while True:
        outcome = {"kind": kind, "host": socket.gethostname(), "began": time.monotonic()}
        try:
            outcome["result"] = await attempt()
        except covey.CoveyError as error:
            outcome["error"] = repr(error)
            await asyncio.sleep(PAUSE_SECONDS)
        record(outcome | {"ended": time.monotonic()})
        await asyncio.sleep(pause)


async def main() -> None:
    async with covey.connect() as bus:

        async def put_job() -> str:
            order = uuid.uuid4().hex
            await bus.queue("shop.mail").put(order)
            return order

        async def publish_event() -> str:
            order = uuid.uuid4().hex
            await bus.publish("shop.ordered", order, durable=True)
            return order

        await asyncio.gather(
            repeat("any", lambda: bus.call("shop", "describe", node="any", timeout=30), 0),
            repeat("local", lambda: bus.call("shop", "describe", timeout=30), 0),
            repeat("job", put_job, PAUSE_SECONDS),
            repeat("event", publish_event, PAUSE_SECONDS),
        )


if __name__ == "__main__":
    asyncio.run(main())
