"""A covey cluster with one job queue, for queues.py, queue_pause.py and checks/queue_*.py."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager

import covey

from lib.registry_covey import start_cluster

QUEUE = "jobs"
TOPIC = "order.placed"
BODY_BYTES = 256
AT_ONCE = 64
SERVERS = 3


def make_body() -> bytes:
    """Return random bytes, since a batch of equal bodies would compress to almost nothing."""
    return random.randbytes(BODY_BYTES)


async def repeat_concurrently(operation: Callable[[], Awaitable[object]], count: int) -> None:
    """Run an operation `count` times, with `AT_ONCE` of them in flight."""
    turns = iter(range(count))

    async def run_remaining() -> None:
        for _ in turns:
            await operation()

    await asyncio.gather(*(run_remaining() for _ in range(AT_ONCE)))


class Covey:
    """Three registry servers with process isolation and CURVE."""

    def __init__(self, stack: ExitStack) -> None:
        self.cluster = start_cluster(stack, SERVERS)
        self._primary = self.cluster[1].call("registry", "status")["primary"]

    @property
    def pids(self) -> list[int]:
        return [pid for node in self.cluster for pid in node.processes()]

    @property
    def leader_pid(self) -> int:
        return self.cluster[self._primary].pid

    async def add_backlog(self, count: int) -> None:
        """Add small jobs to another queue, which has no worker."""
        async with self.cluster[self._primary].connect() as bus:
            await repeat_concurrently(bus.queue("backlog").put, count)

    @asynccontextmanager
    async def connect(self, on_leader: bool) -> AsyncIterator[CoveyClient]:
        node = next(node for node in self.cluster if (node.number == self._primary) == on_leader)
        async with node.connect() as bus:
            yield CoveyClient(bus)


class CoveyClient:
    def __init__(self, bus: covey.Connection, queue: str = QUEUE) -> None:
        self._bus = bus
        self._queue = bus.queue(queue)

    async def add(self, count: int) -> None:
        await repeat_concurrently(lambda: self._queue.put(make_body()), count)

    async def try_add(self) -> bool:
        """Add one job, and return whether that was confirmed."""
        try:
            await self._queue.put(make_body())
        except covey.CoveyError:
            return False
        return True

    async def work(self, on_start: Callable[[], None]) -> None:
        """Complete jobs until cancelled. None may run twice."""
        runs: Counter[bytes] = Counter()

        async def handle(body: bytes) -> None:
            runs[body] += 1
            on_start()

        try:
            async with self._queue.work(handle, concurrency=AT_ONCE):
                await asyncio.Event().wait()
        finally:
            assert runs.total() == len(runs), f"{len(runs)} jobs ran {runs.total()} times"

    async def publish(self, count: int) -> None:
        """Add `count` jobs as durable events."""
        await self._queue.subscribe(TOPIC)
        await repeat_concurrently(lambda: self._bus.publish(TOPIC, make_body(), durable=True), count)

    async def complete(self, count: int) -> None:
        """Run the `count` jobs that the queue has. Leaving `work` waits until their completions are committed."""
        runs = 0
        all_ran = asyncio.Event()

        async def handle(body: bytes) -> None:
            nonlocal runs
            runs += 1
            if runs == count:
                all_ran.set()

        async with self._queue.work(handle, concurrency=AT_ONCE):
            await all_ran.wait()
        assert runs == count, f"{count} jobs ran {runs} times"
