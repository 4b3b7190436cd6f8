"""The blocking form of the block in which a worker runs."""

import asyncio
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager

from covey.bus.rpc.services.exit_signal import draining_workers_on_exit_blocking

from .loop_thread import LoopThread


@contextmanager
def working(loop: LoopThread, worker: AbstractAsyncContextManager[None]) -> Iterator[None]:
    """Run an async worker on the loop's thread for the duration of the block. Then let its running jobs finish."""
    stack = AsyncExitStack()
    draining = asyncio.Lock()

    async def drain() -> None:
        async with draining:
            await stack.aclose()

    try:
        with draining_workers_on_exit_blocking():
            loop.run(stack.enter_async_context, worker)  # A job may already run when a signal interrupts this wait.
            yield
    finally:
        try:
            loop.clean_up(drain)
        finally:
            # Ctrl-C ends the wait above while `drain` is still returning the unfinished jobs to the queue. Acquiring
            # its lock waits for that cleanup, which the general helper `loop.entered` would not do.
            loop.clean_up(draining.acquire)
