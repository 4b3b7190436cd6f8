"""Work that an event loop hands to threads, and the policy for it. A test harness injects its own policy."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import NamedTuple

THREAD_RETRY_SECONDS = 0.5


class ThreadPolicy(NamedTuple):
    """`waiting()` wraps a wait for a thread. An executor job that expects more work waits for `linger_seconds`.

    Threads measure durations with `clock`, because uvloop's own counts whole milliseconds and is not thread-safe.
    `connected()` wraps a client's connection whose messages pass ZeroMQ's threads.
    """

    waiting: Callable[[], AbstractContextManager[None]] = nullcontext
    linger_seconds: float = 0.25
    clock: Callable[[], float] = time.monotonic
    connected: Callable[[], AbstractContextManager[None]] = nullcontext


_DEFAULT = ThreadPolicy()
thread_policy: ContextVar[ThreadPolicy] = ContextVar("thread_policy", default=_DEFAULT)


def run_on_daemon_thread[T](work: Callable[[], T], name: str) -> Future[T]:
    """Run a function on a thread that does not keep the process from exiting."""
    result: Future[T] = Future()
    # A running future cannot be cancelled, so the thread can still set its result after the caller has timed out.
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:
            # A plugin's SystemExit or KeyboardInterrupt must not be raised again in the caller's event loop.
            result.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))

    threading.Thread(target=run, name=name, daemon=True).start()
    return result


async def run_detached[T](work: Callable[[], T], name: str) -> T:
    """Run blocking `work` on a thread that nothing waits for once the caller is cancelled.

    At a limit of tasks, this waits until a thread can be started. The work may hang, so it cannot share one.
    """
    while True:
        try:
            result = run_on_daemon_thread(work, name)
        except RuntimeError:
            await asyncio.sleep(THREAD_RETRY_SECONDS)
        else:
            return await asyncio.wrap_future(result)
