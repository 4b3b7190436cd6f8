"""The keys, values and measurements that the covey and etcd clients of registry.py share."""

import asyncio
import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

from lib.bus_common import PAYLOAD, measure_pipelined, measure_round_trips, read_commands, respond, run_worker

KEY_COUNT = 100_000
"""The measurements cycle through this many keys."""

VALUE = PAYLOAD
FILL_CONCURRENCY = 64


def key_name(number: int, keys: int = KEY_COUNT) -> str:
    return f"/app/bench/{number % keys:06d}"


class Store(ABC):
    """A key-value store, as its client sees it."""

    keys = KEY_COUNT

    @abstractmethod
    async def put(self, number: int) -> None:
        """Write a key. It is durable on a majority when this returns."""

    @abstractmethod
    async def get_linearizable(self, number: int) -> None:
        """Read the latest committed value of a key."""

    @abstractmethod
    async def get_stale(self, number: int) -> None:
        """Read a key from the local replica."""

    def connect(self) -> AbstractAsyncContextManager[Any]:
        """Return a context manager within which the store can be used."""
        return nullcontext()


async def fill_store(store: Store, first: int, keys: int) -> None:
    """Write a range of keys once, concurrently."""
    numbers = iter(range(first, first + keys))

    async def put_remaining() -> None:
        for number in numbers:
            await store.put(number)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(FILL_CONCURRENCY):
            tasks.create_task(put_remaining())


async def run_store_client(store: Store) -> None:
    """Run the measurements that the benchmark requests. `total` includes the requests of the warm-up."""
    counter = itertools.count()  # It continues across measurements, so that no key is hot.
    async with store.connect():
        async for command in read_commands():
            row = command["do"]
            if row == "fill":
                store.keys = command.get("modulo", KEY_COUNT)
                await fill_store(store, command.get("first", 0), command.get("keys", KEY_COUNT))
                respond(filled=True)
                continue
            operation = {
                "put": store.put,
                "puts": store.put,
                "linear": store.get_linearizable,
                "stale": store.get_stale,
            }[row]

            async def request(operation: Any = operation) -> None:
                await operation(next(counter))

            if row == "put":
                result = await measure_round_trips(request, command["seconds"])
            else:
                result = await measure_pipelined(request, command["seconds"], command["clients"])
            respond(**result)


def serve_client(create_store: Callable[[dict[str, Any]], Store]) -> None:
    """Run as a worker, with the store that `create_store` makes from the command line's options."""
    run_worker({"client": lambda options: run_store_client(create_store(options))})
