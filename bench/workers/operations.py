"""The provider and the callers for operations.py. Each operation is written once for both of covey's clients."""

import asyncio
import inspect
import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

import covey
from lib.bus_common import PAYLOAD, measure_round_trips, read_commands, read_commands_sync, respond, run_worker
from pydantic import BaseModel

LARGE = PAYLOAD * 400
"""About 100 kB."""

MODELS, STREAM_ITEMS, LISTED_KEYS, THREADS, CALLS_PER_THREAD = 10_000, 50_000, 5_000, 16, 50


class Line(BaseModel):
    id: int
    name: str
    price: float
    tags: list[str]


class Patch(Line):
    note: str | None = None
    count: int = 1


LINES, PATCHES = (
    [cls(id=number, name=f"item {number}", price=number / 3, tags=["new", "sale"]) for number in range(MODELS)]
    for cls in (Line, Patch)
)


def count_lines(lines: list[Line]) -> int:
    return len(lines)


def count_patches(lines: list[Patch]) -> int:
    return len(lines)


def list_items(count: int, size: int) -> Iterator[bytes]:
    yield from itertools.repeat(os.urandom(size), count)


async def provider(options: dict[str, Any]) -> None:
    """Answer calls on the event loop, run a plain generator on a thread, and work on a queue."""
    methods = {"echo": lambda text: text, "lines": count_lines, "patches": count_patches}
    with covey.connect_sync(options["state"]) as blocking, blocking.serve("source", {"items": list_items}):
        async with covey.connect(options["state"]) as bus, bus.serve("echo", methods):
            for first in range(0, LISTED_KEYS, 100):
                keys = (f"/app/listed/{number}" for number in range(first, first + 100))
                await bus.registry.txn(then=[{"op": "put", "key": key, "value": PAYLOAD} for key in keys])
            for key, value in (("/app/small", PAYLOAD), ("/app/flags/flag", PAYLOAD), ("/app/large", LARGE)):
                await bus.registry.put(key, value)
            async with bus.queue("echo").work(len):
                async for _ in read_commands():
                    pass


async def result_of(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


@asynccontextmanager
async def entered(context: Any) -> AsyncIterator[Any]:
    if hasattr(context, "__aenter__"):
        async with context as value:
            yield value
    else:
        with context as value:
            yield value


async def enter_and_leave(context: Any) -> None:
    async with entered(context):
        pass


async def read_stream(bus: Any, count: int, size: int) -> None:
    async with entered(bus.stream("source", "items", count=count, size=size)) as stream:
        items = [item async for item in stream] if hasattr(stream, "__anext__") else list(stream)
    assert len(items) == count


async def take_next(iterator: Any) -> Any:
    return await anext(iterator) if hasattr(iterator, "__anext__") else next(iterator)


async def receive_event(bus: Any, body: str) -> None:
    async with entered(bus.subscribe("bench.event")) as events:
        await result_of(bus.publish("bench.event", body))
        while (await take_next(events)).welcome:
            pass


async def watch_key(bus: Any) -> None:
    async with entered(bus.registry.watch("/app/small")) as changes:
        await take_next(changes)


async def run_job(bus: Any, body: str) -> None:
    job = await result_of(bus.queue("echo").put(body))
    await result_of(job.result())


def call_from_threads(bus: Any) -> Any:
    def call_often(_: int) -> None:
        for _ in range(CALLS_PER_THREAD):
            bus.call("echo", "echo", text=PAYLOAD)

    async def await_often() -> None:
        for _ in range(CALLS_PER_THREAD):
            await bus.call("echo", "echo", text=PAYLOAD)

    if isinstance(bus, covey.Connection):
        return asyncio.gather(*(await_often() for _ in range(THREADS)))
    with ThreadPoolExecutor(THREADS) as threads:
        return list(threads.map(call_often, range(THREADS)))


mirrors: list[Mapping[str, str]] = []
"""The caller's open mirror."""

OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "call": lambda bus: bus.call("echo", "echo", text=PAYLOAD),
    "call-large": lambda bus: bus.call("echo", "echo", text=LARGE),
    "call-threads": call_from_threads,
    "call-all": lambda bus: bus.call_all("echo", "echo", text=PAYLOAD),
    "models": lambda bus: bus.call("echo", "lines", lines=LINES),
    "models-unset": lambda bus: bus.call("echo", "patches", lines=PATCHES),
    "stream": partial(read_stream, count=STREAM_ITEMS, size=100),
    "stream-short": partial(read_stream, count=1, size=100),
    "get": lambda bus: bus.registry.get("/app/small"),
    "mirror": lambda bus: mirrors[0]["flag"],
    "get-large": lambda bus: bus.registry.get("/app/large"),
    "put": lambda bus: bus.registry.put("/app/written", PAYLOAD),
    "put-large": lambda bus: bus.registry.put("/app/written", LARGE),
    "put-ttl": lambda bus: bus.registry.put("/app/expiring", PAYLOAD, ttl=2),
    "ls": lambda bus: bus.registry.ls("/app/small"),
    "ls-large": lambda bus: bus.registry.ls("/app/listed/"),
    "watch": watch_key,
    "lock": lambda bus: enter_and_leave(bus.lock("bench")),
    "lock-holder": lambda bus: bus.lock_holder("bench"),
    "lease": lambda bus: enter_and_leave(bus.lease()),
    "group": lambda bus: enter_and_leave(bus.group("bench")),
    "event": partial(receive_event, body=PAYLOAD),
    "event-large": partial(receive_event, body=LARGE),
    "job": partial(run_job, body=PAYLOAD),
    "job-large": partial(run_job, body=LARGE),
    "job-count": lambda bus: bus.queue("echo").count(),
    "resources": lambda bus: bus.resources.ls("Host"),
    "status": lambda bus: bus.cluster.status(),
}


async def measure(operation: Callable[[], Any], seconds: float) -> None:
    def request() -> Awaitable[Any]:
        return result_of(operation())

    respond(**await measure_round_trips(request, seconds))


async def measure_covey(bus: Any, operation: str, seconds: float) -> None:
    async with AsyncExitStack() as stack:
        if operation == "mirror":
            mirrors[:] = [await stack.enter_async_context(entered(bus.registry.mirror("/app/flags/", str)))]
        await measure(partial(OPERATIONS[operation], bus), seconds)


async def asyncio_caller(options: dict[str, Any]) -> None:
    async with covey.connect(options["state"]) as bus:
        async for command in read_commands():
            await measure_covey(bus, command["do"], command["seconds"])


def blocking_caller(options: dict[str, Any]) -> None:
    with covey.connect_sync(options["state"]) as bus:
        for command in read_commands_sync():
            asyncio.run(measure_covey(bus, command["do"], command["seconds"]))


REDIS_OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "get": lambda client: client.get("small"),
    "mirror": lambda client: client.get("small"),
    "get-large": lambda client: client.get("large"),
    "put": lambda client: client.set("written", PAYLOAD),
    "put-large": lambda client: client.set("written", LARGE),
    "put-ttl": lambda client: client.set("expiring", PAYLOAD, ex=2),
    "lock": lambda client: enter_and_leave(client.lock("bench", timeout=10)),
}


def redis_caller(options: dict[str, Any]) -> None:
    import redis  # The other installation need not have it.

    client = redis.Redis("127.0.0.1", options["port"])
    client.mset({"small": PAYLOAD, "large": LARGE})
    for command in read_commands_sync():
        asyncio.run(measure(partial(REDIS_OPERATIONS[command["do"]], client), command["seconds"]))


if __name__ == "__main__":
    run_worker({role.__name__: role for role in (provider, asyncio_caller, blocking_caller, redis_caller)})
