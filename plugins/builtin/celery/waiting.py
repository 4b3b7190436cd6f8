"""Follows any number of registry keys for a caller that blocks."""

import asyncio
import queue
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import batched
from typing import Any

import covey

KEYS_PER_REQUEST = 16
"""The registry's limit on the prefixes of a listing or a watch."""
MAX_WATCHES = 32
"""For one caller, out of the cluster's 4,000. Further keys are watched as earlier ones become final."""

NextChange = Callable[[float], covey.RegistryChange | None]
"""Waits for a change for some seconds, and returns None if there is none."""


def split_keys(keys: Sequence[str]) -> list[Sequence[str]]:
    """Return the keys in portions that fit into a request."""
    return list(batched(keys, KEYS_PER_REQUEST))


@contextmanager
def following(bus: covey.SyncConnection, keys: Sequence[str], is_final: Callable[[Any], bool]) -> Iterator[NextChange]:
    """Follow each key's values until a final one. The watches outlast any outage."""
    changes: queue.Queue[covey.RegistryChange | Exception] = queue.Queue()
    portions = iter(split_keys(keys))

    async def follow(connection: covey.Connection) -> None:
        try:
            for portion in portions:
                pending = set(portion)
                async with connection.registry.watch(portion, retry=covey.RetryDelay(0.1, 1.0)) as watch:
                    while pending:
                        change = await anext(watch)
                        if change.type == "put" and change.key in pending:
                            changes.put(change)
                            if is_final(change.value):
                                pending.remove(change.key)
        except Exception as error:
            changes.put(error)

    async def start(connection: covey.Connection) -> list[asyncio.Task[None]]:
        return [asyncio.create_task(follow(connection)) for _ in split_keys(keys)[:MAX_WATCHES]]

    def next_change(seconds: float) -> covey.RegistryChange | None:
        try:
            change = changes.get(timeout=seconds)
        except queue.Empty:
            return None
        if isinstance(change, Exception):
            raise change
        return change

    tasks = bus.run_async(start)
    try:
        yield next_change
    finally:
        # This must not block: the garbage collector may close an abandoned iteration on the connection's own thread.
        for task in tasks:
            with suppress(RuntimeError):  # The loop has been closed.
                task.get_loop().call_soon_threadsafe(task.cancel)
