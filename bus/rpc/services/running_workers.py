"""The queue workers of this process, which all drain at once when the program exits.

Each `with` block knows only its own worker, so nested blocks would drain in turn while the outer workers take more
jobs. Instead, the first block of a worker or a service that an exit leaves drains all workers, on all event loops, and
waits for them. Their jobs can therefore use every service until they end.
"""

import asyncio
import concurrent.futures
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any

Drain = Callable[[], Coroutine[Any, Any, None]]


class _RunningWorker:
    """Lets any thread begin or interrupt the drain of a worker."""

    def __init__(self, drain: Drain) -> None:
        self.loop = asyncio.get_running_loop()
        self.thread = threading.current_thread()
        self.stopped: concurrent.futures.Future[None] = concurrent.futures.Future()
        self.stopped.set_running_or_notify_cancel()  # One cancelled waiter must not cancel it for the others.
        self._drain = drain
        self._task: asyncio.Task[None] | None = None

    def begin_drain(self) -> None:
        """Make the worker take no more jobs, and finish those that it has."""
        self._call_on_loop(self._start_task)

    def interrupt_drain(self) -> None:
        """Make the worker give its unfinished jobs back now."""
        self._call_on_loop(self._cancel_task)

    def mark_stopped(self) -> None:
        """Release those who wait for the worker."""
        if not self.stopped.done():
            self.stopped.set_result(None)

    def _call_on_loop(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The loop is closed.
            self.loop.call_soon_threadsafe(callback)

    def _start_task(self) -> None:
        if self._task is None:
            self._task = self.loop.create_task(self._drain(), name="drain a worker before exit")
            self._task.add_done_callback(lambda _: self.mark_stopped())

    def _cancel_task(self) -> None:
        # A cancelled drain is giving its jobs back, which a second cancellation would prevent.
        if self._task and not self._task.cancelling():
            self._task.cancel()


_workers: set[_RunningWorker] = set()

os.register_at_fork(after_in_child=_workers.clear)


@contextmanager
def running_worker(drain: Drain) -> Iterator[None]:
    """Include a worker of the running loop in `drain_workers`, for the duration of the context."""
    worker = _RunningWorker(drain)
    _workers.add(worker)
    try:
        yield
    finally:
        _workers.discard(worker)
        worker.mark_stopped()


@contextmanager
def _draining() -> Iterator[list[_RunningWorker]]:
    """Begin all drains, and yield the workers that can finish theirs. An exception, as from a signal, ends them all."""
    workers = list(_workers)
    try:
        for worker in workers:
            worker.begin_drain()
        yield [worker for worker in workers if worker.loop.is_running()]
    except BaseException:
        for worker in workers:
            worker.interrupt_drain()
        raise


async def drain_workers() -> None:
    """Drain all workers at once, and wait for them."""
    with _draining() as workers:
        await asyncio.gather(*(asyncio.wrap_future(worker.stopped) for worker in workers))


def drain_workers_blocking() -> None:
    """Like `drain_workers`, but do not wait for those whose loop this call blocks."""
    with _draining() as workers:
        this_thread = threading.current_thread()
        concurrent.futures.wait([worker.stopped for worker in workers if worker.thread is not this_thread])
