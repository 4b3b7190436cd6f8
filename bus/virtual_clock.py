"""An event loop with a virtual clock, for tests.

Time stands still while any callback is ready, then jumps to the next timer. It runs at real speed while the loop waits
for a thread, so timeouts keep their meaning, unless the clock is `suspended`. Tests that wait for other processes
or for links between nodes must set `fastest`. While a client is connected to a broker's socket, the speed has no
limit, but the clock waits for ZeroMQ's threads at least once in `MAX_UNCHECKED_SKIP_SECONDS`.
"""

import asyncio
import math
import os
import selectors
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from typing import Any

from .threads import ThreadPolicy, thread_policy

POLL_INTERVAL_ITERATIONS = 8
"""While callbacks are ready, sockets are polled once in this many iterations."""

MAX_REAL_WAIT_SECONDS = 0.1
"""The most that one wait for a thread adds to the clock, so that a stop of the whole process does not count."""

MAX_UNCHECKED_SKIP_SECONDS = 0.25
"""With `fastest` or a connection, the time that may be skipped between two checks that ZeroMQ's threads are idle."""

MAX_ITERATIONS_PER_INSTANT = 10_000
NUDGE_SECONDS = 1e-9
"""After that many iterations at one instant, the clock advances by this much.

Rounding can leave a remainder of a timeout that is too small to add to the time. A loop that waits for it would spin.
"""

suspended = threading.Event()
"""While this is set, waiting for a thread does not advance any clock. Set it while a debugger holds a thread."""


def _is_zeromq_busy() -> bool:
    """Whether one of libzmq's threads is running or waiting for a CPU.

    This runs four times in each virtual second, and pathlib would take twice as long as the system calls.
    """
    for task in os.listdir("/proc/self/task"):  # noqa: PTH208
        # The file is missing if the thread has just ended.
        with suppress(OSError), open(f"/proc/self/task/{task}/stat", "rb", buffering=0) as file:  # noqa: PTH123
            name, _, fields = file.read().rpartition(b") ")
            if b"(ZMQbg/" in name and fields.startswith(b"R"):
                return True
    return False


class _Selector(selectors.DefaultSelector):
    """Advance the loop's clock instead of sleeping."""

    loop: VirtualClockLoop
    iteration = 0
    checked_at = 0.0
    instant = 0.0
    iterations_at_instant = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Poll for I/O, and advance the virtual clock by `timeout` instead of waiting, where that is possible.

        The wait is real if no timer is set or a thread is awaited. `fastest` limits the speed-up over real time.
        """
        self._nudge_if_stuck()
        if timeout is not None and timeout <= 0:
            self.iteration = (self.iteration + 1) % POLL_INTERVAL_ITERATIONS
            if self.iteration:
                return []
        ready = super().select(0)
        if ready or (timeout is not None and timeout <= 0):
            return ready
        fastest = self.loop.fastest or (math.inf if self.loop.connections else 0.0)
        if fastest and timeout is not None and not self.loop.awaited_threads:
            ready = super().select(timeout / fastest)
            if not ready and self.loop.now + timeout > self.checked_at + MAX_UNCHECKED_SKIP_SECONDS:
                if _is_zeromq_busy():
                    return []  # On a loaded host, the wait for a CPU would count `fastest` times as network delay.
                ready, self.checked_at = super().select(0), self.loop.now
            if ready:
                return ready
        elif timeout is None or self.loop.awaited_threads:
            started_at = time.monotonic()
            ready = super().select(None if timeout is None else min(timeout, MAX_REAL_WAIT_SECONDS))
            timeout = 0.0 if suspended.is_set() else min(time.monotonic() - started_at, MAX_REAL_WAIT_SECONDS)
        self.loop.now += timeout
        return ready

    def _nudge_if_stuck(self) -> None:
        if self.instant != self.loop.now:
            self.instant, self.iterations_at_instant = self.loop.now, 0
        self.iterations_at_instant += 1
        if self.iterations_at_instant > MAX_ITERATIONS_PER_INSTANT:
            self.loop.now += NUDGE_SECONDS


class VirtualClockLoop(asyncio.SelectorEventLoop):
    """`now` is the virtual time in seconds, and `awaited_threads` counts the threads being waited for.

    `fastest` limits virtual seconds per real second (0: no limit). `connections` counts the connected clients.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.awaited_threads = 0
        self.connections = 0
        self.fastest = 0.0
        # A lingering job keeps the clock at real speed.
        self._thread_policy = ThreadPolicy(
            self._real_time, linger_seconds=0.002, clock=self.time, connected=self._connected
        )
        selector = _Selector()
        selector.loop = self
        super().__init__(selector)

    def time(self) -> float:
        return self.now

    def run_until_complete[T](self, future: Awaitable[T]) -> T:
        """Run an awaitable, with this loop's thread policy injected into every task that it starts."""
        with thread_policy.set(self._thread_policy):
            return super().run_until_complete(future)

    def call_soon_threadsafe[*Arguments](
        self, callback: Callable[[*Arguments], object], *args: *Arguments, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback with this loop's thread policy, which the context of another thread lacks.

        The tasks that follow from the callback inherit its context, and the clock must wait for their threads too.
        """
        if context is None:
            context = copy_context()
            context.run(thread_policy.set, self._thread_policy)
        return super().call_soon_threadsafe(callback, *args, context=context)

    def run_in_executor(  # type: ignore[override]  # the base signature is variadic
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """Run a function in a thread in real time."""
        future: asyncio.Future[Any] = super().run_in_executor(executor, func, *args)
        self.awaited_threads += 1
        future.add_done_callback(self._on_thread_done)
        return future

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Join the executor's threads in real time. `timeout` is ignored."""
        with self._real_time():
            await super().shutdown_default_executor()

    @contextmanager
    def _real_time(self) -> Iterator[None]:
        self.awaited_threads += 1
        try:
            yield
        finally:
            self.awaited_threads -= 1

    @contextmanager
    def _connected(self) -> Iterator[None]:
        self.connections += 1
        try:
            yield
        finally:
            self.connections -= 1

    def _on_thread_done(self, _: object) -> None:
        self.awaited_threads -= 1


def run_in_real_time[T](main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but the loop's clock stands still while it is `suspended`."""
    loop = VirtualClockLoop()
    # A count that never returns to 0 makes every wait a real one.
    loop.awaited_threads = 1
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(main)
