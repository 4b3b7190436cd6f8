"""The blocking forms of a queue and a job. They look up their connection on each use, so they work after a fork."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, contextmanager, suppress
from datetime import timedelta

from ....bus.rpc.client import DEFAULT_DRAIN_SECONDS
from ....errors import ConnectionLost
from ...interfaces.queue import DEFAULT_ATTEMPTS
from ..queues.api import Job, Queue
from .loop_thread import LoopThread
from .methods import CurrentConnection, SyncPart, make_blocking


class SyncJob(SyncPart):
    """The blocking form of `covey.Job`."""

    result = make_blocking(Job.result)
    result_as = make_blocking(Job.result_as)

    def __init__(self, current: CurrentConnection, queue: str, id: str) -> None:
        super().__init__(current, lambda bus: Job(bus, queue, id))
        self.queue = queue
        self.id = id

    def __repr__(self) -> str:
        return f"SyncJob({self.queue!r}, {self.id!r})"


class SyncQueue(SyncPart):
    """The blocking form of `covey.Queue`, which documents the options."""

    def __init__(self, current: CurrentConnection, name: str) -> None:
        super().__init__(current, lambda bus: Queue(bus, name))
        self.name = name

    def put(
        self,
        body: object = None,
        *,
        id: str | None = None,
        delay: float | timedelta = 0.0,
        attempts: int = DEFAULT_ATTEMPTS,
        timeout: float | timedelta | None = None,
    ) -> SyncJob:
        """Add a job, and return once it is durable."""
        loop, queue = self._resolve()
        job = loop.run(queue.put, body, id=id, delay=delay, attempts=attempts, timeout=timeout)
        return self.job(job.id)

    def job(self, id: str) -> SyncJob:
        """Return the job with this id, without checking that it exists."""
        return SyncJob(self._current, self.name, id)

    def work(
        self, handler: Callable[..., object], *, concurrency: int = 1, drain: float = DEFAULT_DRAIN_SECONDS
    ) -> AbstractContextManager[None]:
        """Run jobs in the background for the duration of the context."""
        loop, queue = self._resolve()
        return _working(loop, queue.work(handler, concurrency=concurrency, drain=drain))


@contextmanager
def _working(loop: LoopThread, worker: AbstractAsyncContextManager[None]) -> Iterator[None]:
    """Run an async worker on the loop's thread for the duration of the block. Then let its running jobs finish."""
    stack = AsyncExitStack()
    draining = asyncio.Lock()

    async def drain() -> None:
        async with draining:
            await stack.aclose()

    try:
        loop.run(stack.enter_async_context, worker)  # A job may already run when a signal interrupts this wait.
        yield
    finally:
        try:
            with suppress(ConnectionLost):
                loop.run(drain)
        finally:
            # Ctrl-C ends the wait above while `drain` is still returning the unfinished jobs to the queue. Acquiring
            # its lock waits for that cleanup, which the general helper `loop.entered` would not do.
            with suppress(ConnectionLost):
                loop.run(draining.acquire)
