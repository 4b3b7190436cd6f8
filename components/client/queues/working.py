"""The block in which a worker runs, and the drain at its end."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import partial

from ....bus.rpc.services.exit_signal import draining_before_exit, draining_workers_on_exit
from ....bus.rpc.services.running_workers import running_worker
from .worker import Worker


@asynccontextmanager
async def working(make_worker: Callable[[], Worker], drain: float) -> AsyncIterator[None]:
    """Run a worker for the duration of the context. At its end, running jobs have `drain` seconds to finish."""
    with closing(make_worker()) as worker:
        await worker.start()
        drain_worker = partial(worker.drain, drain)
        with running_worker(drain_worker), draining_before_exit(drain_worker):
            try:
                async with draining_workers_on_exit():
                    yield
            finally:
                await drain_worker()
