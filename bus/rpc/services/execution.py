"""The deadlines of running handlers, which the calls that they await inherit.

A deadline belongs to the handler's task rather than to its context, so a task that the handler starts in the background
has none. Tasks that it waits for are cancelled with it, and so are their calls.
"""

import asyncio
import inspect
import math
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import ContextVar
from functools import partial
from typing import Any

import msgspec
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.stacks import format_location, lines_of_awaitable, lines_of_thread
from covey.errors import Timeout

from .control import Control

CANCELLED_DEADLINE = -math.inf
"""The deadline of a handler that runs on after its cancellation, so that its further calls fail."""

CALLER_CHECK_SECONDS = 0.1
"""Seconds between a waiting blocking handler's checks of its deadline, which a cancellation changes."""


class Execution(msgspec.Struct):
    """One run of a handler. `deadline` is on the loop's clock. `thread_job` is set for a blocking handler.

    `is_method` is false for the handler of a job. `control` is set for a method that runs to its end.
    """

    deadline: float
    thread_job: Future[Any] | None = None
    waits_for_slot: bool = False
    is_method: bool = False
    control: Control | None = None
    awaitable: object = None
    """What an async handler has returned."""

    def locate(self) -> str:
        """Return the handler's source line, as a suffix for a message."""
        thread = thread_ids.get(self.thread_job)
        return format_location(lines_of_thread(thread) if thread else lines_of_awaitable(self.awaitable))

    @property
    def outlives_caller(self) -> bool:
        """Whether the handler runs on after its caller has given up."""
        return self.thread_job is not None or self.control is not None

    def withdraw(self) -> bool:
        """Return whether the handler has not started. It then never does, if the caller cancels its task now."""
        return self.thread_job.cancel() if self.thread_job else self.waits_for_slot

    def next_wait_seconds(self, now: float) -> float:
        """Return how long a blocking handler may wait before it must ask again; raises Timeout after the deadline."""
        if now >= self.deadline:
            raise Timeout("the wait has ended: the caller of this handler has given up")
        return min(self.deadline - now, CALLER_CHECK_SECONDS)


executions: dict[asyncio.Future[Any] | None, Execution] = {}
"""The execution of each task that runs a handler, or a call of a blocking one."""

thread_ids: dict[Future[Any] | None, int] = {}
"""The thread of each blocking function that is running."""

thread_execution: ContextVar[Execution | None] = ContextVar("thread_execution", default=None)
"""Set on the thread of a blocking handler."""


_cleanups: set[asyncio.Task[None]] = set()
"""Keeps these tasks from being garbage-collected."""


async def run_cleanup(cleanup: Coroutine[Any, Any, None]) -> None:
    """Run a clean-up in a task of its own, which has no handler's deadline and outlasts the caller's cancellation."""
    task = asyncio.create_task(cleanup)
    _cleanups.add(task)
    task.add_done_callback(_cleanups.discard)
    await asyncio.shield(task)


def remaining_seconds() -> float:
    """Return the time until the deadline of the current task's handler, which is infinite outside a handler."""
    execution = executions.get(asyncio.current_task())
    return execution.deadline - asyncio.get_running_loop().time() if execution else math.inf


async def take_slot(slots: asyncio.Semaphore) -> None:
    """Acquire a slot for the current task's handler, which counts as not started until then."""
    execution = executions.get(asyncio.current_task()) or Execution(math.inf)
    execution.waits_for_slot = True
    await slots.acquire()
    execution.waits_for_slot = False


async def wait_within_deadline(event: asyncio.Event) -> None:
    """Wait for an event. In a handler that outlives its caller, raise Timeout once that caller gives up."""
    execution = executions.get(asyncio.current_task())
    if execution is None or not execution.outlives_caller:
        await event.wait()
        return
    while not event.is_set():
        await wait_for_event(event, execution.next_wait_seconds(asyncio.get_running_loop().time()))


def with_thread_deadline(function: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a function that this thread submits to a loop, so that its calls inherit its handler's deadline."""
    execution = thread_execution.get()
    return function if execution is None else partial(_run_as, execution, function)


async def _run_as(execution: Execution, function: Callable[[], Any]) -> Any:
    task = asyncio.current_task()
    executions[task] = execution
    try:
        result = function()
        return await result if inspect.isawaitable(result) else result
    finally:
        del executions[task]
