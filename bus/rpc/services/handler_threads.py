"""Threads for handlers that block."""

import asyncio
import contextvars
import inspect
import logging
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from covey.bus.rpc.calls.summed_log import SummedLog
from covey.bus.rpc.contexts import adopt_context
from covey.bus.stacks import format_location, lines_of_thread
from covey.errors import CoveyError, Timeout

from .execution import executions, thread_execution, thread_ids
from .forked_children import call_ending_children

log = logging.getLogger(__name__)

HUNG_SECONDS = 2.0
"""How long a handler may run on after its caller has given up, before its source line is logged."""


class _Job(NamedTuple):
    """A function for a thread. `outcome` gets its result, and `wake` then resumes the task that waits for it."""

    function: Callable[[], Any]
    outcome: Future[Any]
    wake: Callable[[], object]


class HandlerThreads:
    """Daemon threads that run blocking functions in order. A ThreadPoolExecutor would be joined at exit.

    Awaited in a handler, `run` passes that handler's deadline on to the calls that the function makes.
    """

    def __init__(self, name: str, count: int = 1) -> None:
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._name = name
        self._count = count
        self._cancelled_at: dict[Future[Any], float] = {}  # For each function that runs on after its cancellation.
        self._hung = SummedLog(log, "handlers that run on after their cancellation")
        for _ in range(count):
            threading.Thread(target=self._main, name=f"covey-{name}", daemon=True).start()

    @property
    def stuck_seconds(self) -> float:
        """For how long cancelled functions have held all threads, or 0."""
        times = list(self._cancelled_at.values())
        return time.monotonic() - max(times) if times and len(times) == self._count else 0.0

    def _main(self) -> None:
        while job := self._jobs.get():
            function, outcome, wake = job
            if outcome.set_running_or_notify_cancel():
                thread_ids[outcome] = threading.get_ident()
                try:
                    outcome.set_result(call_ending_children(function))
                except BaseException as error:
                    outcome.set_exception(make_harmless(error))
                del thread_ids[outcome]
                with suppress(RuntimeError):  # The loop is closed.
                    wake()

    async def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function on a thread. If this is cancelled before the function has started, it never does."""
        loop = asyncio.get_running_loop()
        outcome: Future[Any] = Future()
        context = contextvars.copy_context()
        if execution := executions.get(asyncio.current_task(loop)):
            execution.thread_job = outcome
        context.run(thread_execution.set, execution)
        # This does less than `asyncio.wrap_future`, which would add a third to the cost of the round trip.
        ended = loop.create_future()
        wake = partial(loop.call_soon_threadsafe, _set_done, ended)
        self._jobs.put(_Job(partial(context.run, function, *arguments), outcome, wake))
        try:
            await ended
        except asyncio.CancelledError:
            outcome.cancel()
            self._cancelled_at[outcome] = time.monotonic()
            outcome.add_done_callback(self._cancelled_at.pop)
            outcome.add_done_callback(partial(self._log_late_failure, context))
            loop.call_later(HUNG_SECONDS, self._log_if_hung, outcome)
            raise
        adopt_context(context)  # The task logs any failure, which must show the variables that the function has set.
        if (error := outcome.exception()) is not None:
            raise error
        result = outcome.result()
        if not inspect.isawaitable(result):
            return result
        # The function was a plain decorator around an async handler, which from here on runs as any other does.
        thread_execution.set(None)
        if execution:
            execution.thread_job = None
        return await result

    def _log_if_hung(self, outcome: Future[Any]) -> None:
        if thread := thread_ids.get(outcome):
            self._hung.add(1, self._name, f"it still runs{format_location(lines_of_thread(thread))}")

    def _log_late_failure(self, context: contextvars.Context, future: Future[Any]) -> None:
        """Log the exception of a function for which nobody waits. A CoveyError is how it learns of its cancellation."""
        error = None if future.cancelled() else future.exception()
        execution = context.get(thread_execution)
        is_meant_to_finish = execution is not None and execution.control is not None
        # The dispatcher sums up the timeouts.
        if is_meant_to_finish and isinstance(error, CoveyError) and not isinstance(error, Timeout):
            context.copy().run(log.warning, "a method of '%s' failed after its cancellation: %s", self._name, error)
        elif error is not None:
            level = logging.DEBUG if isinstance(error, CoveyError) else logging.ERROR
            message = "a handler of '%s' failed after its cancellation"
            context.copy().run(log.log, level, message, self._name, exc_info=error)

    def close(self) -> None:
        """End the threads after the functions that were already submitted."""
        for _ in range(self._count):
            self._jobs.put(None)


def make_harmless(error: BaseException) -> BaseException:
    """Replace a handler's exception if it would break the event loop. The traceback still ends in the handler."""
    if isinstance(error, SystemExit | KeyboardInterrupt | StopIteration):
        return RuntimeError(f"the handler raised {error!r}").with_traceback(error.__traceback__)
    return error


def result_after(job: Future[Any], error: CoveyError) -> asyncio.Future[Any]:
    """Return a future for the result of a cancelled function, or `error` if it fails. Its failure is logged already."""

    async def wait() -> Any:
        try:
            return await asyncio.wrap_future(job)
        except Exception:
            return error

    return asyncio.create_task(wait())


def _set_done(future: asyncio.Future[None]) -> None:
    if not future.cancelled():
        future.set_result(None)
