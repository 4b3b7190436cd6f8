"""The clients of registry_pauses.py, for covey and etcd: one does the bulk work, and the other reads a key."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

import covey
from lib.bus_common import read_commands, respond, run_worker
from lib.registry_common import VALUE
from lib.registry_etcd import encode_field

PREFIX = "/app/bench/"
PROBE_KEY = "/app/probe"
KEYS_PER_REQUEST = 1000
READ_INTERVAL_SECONDS = 0.02
LOCK_TTL_SECONDS = 3.0


def key_name(number: int) -> str:
    return f"{PREFIX}{number:08d}"


class CoveyClient:
    """Bulk operations on covey's registry."""

    def __init__(self, bus: Any) -> None:
        self.bus = bus

    async def put(self, keys: list[str]) -> None:
        await self.bus.registry.txn(then=[{"op": "put", "key": key, "value": VALUE} for key in keys])

    async def delete(self, keys: list[str]) -> None:
        await self.bus.registry.txn(then=[{"op": "delete", "key": key} for key in keys])

    async def count_listed(self, keys: int) -> int:
        return len(await self.bus.registry.ls(PREFIX))

    async def get(self, key: str) -> None:
        await self.bus.registry.get(key)


class EtcdClient:
    """The same operations on etcd, over gRPC."""

    def __init__(self, channel: Any) -> None:
        self._txn = channel.unary_unary("/etcdserverpb.KV/Txn")
        self._range = channel.unary_unary("/etcdserverpb.KV/Range")

    async def put(self, keys: list[str]) -> None:
        value = encode_field(2, VALUE.encode())
        await self._txn(
            b"".join(encode_field(2, encode_field(2, encode_field(1, key.encode()) + value)) for key in keys)
        )

    async def delete(self, keys: list[str]) -> None:
        await self._txn(b"".join(encode_field(2, encode_field(3, encode_field(1, key.encode()))) for key in keys))

    async def count_listed(self, keys: int) -> int:
        count = 0
        for first in range(0, keys, KEYS_PER_REQUEST):
            start, end = key_name(first).encode(), key_name(first + KEYS_PER_REQUEST).encode()
            count += (await self._range(encode_field(1, start) + encode_field(2, end))).count(PREFIX.encode())
        return count

    async def get(self, key: str) -> None:
        await self._range(encode_field(1, key.encode()))


Client = CoveyClient | EtcdClient


@asynccontextmanager
async def _connect_to_covey(state: str) -> AsyncIterator[Client]:
    async with covey.connect(state) as bus:
        yield CoveyClient(bus)


@asynccontextmanager
async def _connect_to_etcd(port: int) -> AsyncIterator[Client]:
    from grpc import aio

    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield EtcdClient(channel)


def connect(options: dict[str, Any]) -> AbstractAsyncContextManager[Client]:
    return _connect_to_covey(options["state"]) if "state" in options else _connect_to_etcd(options["port"])


async def run_bulk_client(options: dict[str, Any]) -> None:
    """Put, list or delete the keys. A failed request ends the worker."""
    async with connect(options) as client:
        async for command in read_commands():
            keys = command["keys"]
            if command["do"] == "list":
                respond(keys=await client.count_listed(keys))
                continue
            write = client.put if command["do"] == "put" else client.delete
            for first in range(0, keys, KEYS_PER_REQUEST):
                await write([key_name(number) for number in range(first, min(first + KEYS_PER_REQUEST, keys))])
            respond(keys=keys)


async def run_reader(options: dict[str, Any]) -> None:
    """Read one key at intervals, and on covey hold a lock. Each command reports the reads since the last one."""
    latencies: list[float] = []
    reading = asyncio.Lock()

    async def read_once(client: Client) -> None:
        async with reading:
            start = time.perf_counter()
            await client.get(PROBE_KEY)
            latencies.append(time.perf_counter() - start)

    async def read_forever(client: Client) -> None:
        while True:
            await read_once(client)
            await asyncio.sleep(READ_INTERVAL_SECONDS)

    async with connect(options) as client, AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        await client.put([PROBE_KEY])
        lock = None
        if isinstance(client, CoveyClient):
            lock = client.bus.lock("bench", ttl=LOCK_TTL_SECONDS)
            await lock.acquire()
            stack.push_async_callback(lock.release)
        reader = tasks.create_task(read_forever(client))
        async for _ in read_commands():
            await read_once(client)  # This waits for a read in progress, which belongs to the phase that has ended.
            ordered = sorted(latencies)
            latencies.clear()
            p50, p99 = ordered[len(ordered) // 2], ordered[len(ordered) * 99 // 100]
            respond(reads=len(ordered), p50=p50, p99=p99, slowest=ordered[-1], lock_held=lock and lock.held)
        reader.cancel()


if __name__ == "__main__":
    run_worker({"bulk": run_bulk_client, "reader": run_reader})
