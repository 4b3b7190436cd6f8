"""A function that runs on the connection's loop while a thread waits for it.

The thread waits for a plain lock, which Ctrl-C interrupts. Handing over a concurrent Future would take longer.
"""

import asyncio
import inspect
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any


async def resolve(function: Callable[[], Any]) -> Any:
    """Call a function, and await its result if it is awaitable."""
    result = function()
    return await result if inspect.isawaitable(result) else result


class LoopJob(ABC):
    """Only `wait` is for the waiting thread. The job is in the set `running` from its start to its end."""

    def __init__(self, function: Callable[[], Any], running: set[LoopJob]) -> None:
        self.is_finished = False
        self._function = function
        self._running = running
        self._awaited: asyncio.Future[Any] | None = None
        self._result: Any = None
        self._error: BaseException | None = None
        self._unfinished = threading.Lock()
        self._unfinished.acquire()

    @abstractmethod
    def start(self) -> None:
        """Call the function."""

    def cancel(self) -> None:
        """Cancel the function, if it is running."""
        if self._awaited is not None:
            self._awaited.cancel()

    def wait(self) -> Any:
        """Return the function's result, or raise its exception."""
        self._unfinished.acquire()
        if self._error is not None:
            raise self._error
        return self._result

    def _await(
        self,
        future: asyncio.Future[Any],
        on_done: Callable[[asyncio.Future[Any]], None],
        context: Context | None = None,
    ) -> None:
        self._running.add(self)
        self._awaited = future
        future.add_done_callback(on_done, context=context)

    def _finish(self, result: Any = None, error: BaseException | None = None) -> None:
        self._running.discard(self)
        self._result = result
        self._error = error
        self.is_finished = True
        self._unfinished.release()


class TaskJob(LoopJob):
    """Runs any function or coroutine function, in a task."""

    def start(self) -> None:
        self._await(asyncio.create_task(resolve(self._function)), self._on_done)

    def _on_done(self, task: asyncio.Future[Any]) -> None:
        if task.cancelled():
            self._finish(error=asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            self._finish(error=error)
        else:
            self._finish(task.result())


class CallJob(LoopJob):
    """Runs a plain call without a task, whose start and end would each take an iteration of the loop.

    The coroutine must await only futures, and need no task, as `asyncio.timeout` and a handler's deadline do.
    """

    def start(self) -> None:
        self._context = copy_context()  # As in a task, all steps share it, so that one can reset what another has set.
        self._context.run(self._resume)

    def _resume(self, awaited: asyncio.Future[Any] | None = None) -> None:
        try:
            if awaited is None:
                self._coroutine = self._function()
            self._await(self._coroutine.send(None), self._resume, self._context)
        except StopIteration as end:
            self._finish(end.value)
        except BaseException as error:
            self._finish(error=error)
