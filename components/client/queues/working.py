"""The block in which a worker runs, and the drain at its end."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import partial

from ....bus.rpc.services.exit_signal import draining_before_exit
from .worker import Worker


@asynccontextmanager
async def working(make_worker: Callable[[], Worker], drain: float) -> AsyncIterator[None]:
    """Run a worker for the duration of the context. At its end, running jobs have `drain` seconds to finish."""
    with closing(make_worker()) as worker:
        await worker.start()
        with draining_before_exit(partial(worker.drain, drain)):  # Also drain if a SIGTERM handler calls `sys.exit`.
            try:
                yield
            finally:
                await worker.drain(drain)
