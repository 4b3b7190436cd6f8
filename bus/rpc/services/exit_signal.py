"""Recognizes that the program exits, and stops in order: all workers at once, then the services, innermost first.

An exit usually leaves each block as SystemExit or KeyboardInterrupt. Under asyncio, two kinds of exit do not, so the
program's signal handlers are wrapped while the main thread has something to drain:

- `sys.exit()` in a signal handler stops the event loop wherever it is, and `asyncio.run` then cancels every task,
  including those of the handlers that should finish. That exit is postponed until everything has drained.
- `asyncio.run` turns Ctrl-C into a cancellation of the main task, which looks like any other cancellation.
"""

import asyncio
import inspect
import os
import signal
import sys
import threading
import traceback
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from types import FrameType
from typing import Any, NoReturn

from .running_workers import Drain, drain_workers, drain_workers_blocking

SignalHandler = Callable[[int, FrameType | None], object]

EXIT_SIGNALS = (signal.SIGTERM, signal.SIGINT)

_drains: dict[Drain, asyncio.AbstractEventLoop] = {}
"""The drain of each service and worker in the main thread, with its loop, from the outermost to the innermost."""

_interrupted_tasks: weakref.WeakSet[asyncio.Task[Any]] = weakref.WeakSet()
"""The tasks that a signal handler has cancelled."""

os.register_at_fork(after_in_child=_drains.clear)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _is_exit(error: BaseException) -> bool:
    """Whether an exception means that the program exits. In another thread, `sys.exit()` ends only that thread."""
    if not _is_main_thread():
        return False
    if isinstance(error, asyncio.CancelledError):
        return any(task.cancelling() and not task.done() for task in list(_interrupted_tasks))
    return isinstance(error, SystemExit | KeyboardInterrupt)


def is_from_signal(error: BaseException) -> bool:
    """Whether a signal handler has raised an exception, rather than the code that the signal interrupted."""
    if not _is_main_thread():
        return False
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    if isinstance(error, KeyboardInterrupt) and signal.default_int_handler in handlers:
        return True  # Python's own handler leaves no frame, so this cannot be ruled out.
    codes = {getattr(handler, "__code__", None) for handler in (*handlers, _ExitAfterDrain.__call__)}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


def find_task_exit() -> BaseException | None:
    """In a loop's callback, return the SystemExit or KeyboardInterrupt with which a task has ended the loop, if any.

    While `asyncio.run` handles that exception, it cancels the other tasks and runs the loop until they have ended.
    """
    error = sys.exception()
    if not isinstance(error, SystemExit | KeyboardInterrupt) or is_from_signal(error):
        return None
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return error if any(frame.f_code.co_flags & inspect.CO_COROUTINE for frame in frames) else None


@asynccontextmanager
async def draining_workers_on_exit() -> AsyncIterator[None]:
    """Drain all workers of the process if the program's exit leaves the context."""
    try:
        yield
    except BaseException as error:
        if _is_exit(error):
            await drain_workers()
        raise


@contextmanager
def draining_workers_on_exit_blocking() -> Iterator[None]:
    """The blocking form of `draining_workers_on_exit`."""
    try:
        yield
    except BaseException as error:
        if _is_exit(error):
            drain_workers_blocking()
        raise


class _ExitAfterDrain:
    """A signal handler that calls the program's own. It postpones only the first exit, so a second signal ends that."""

    def __init__(self, handler: SignalHandler) -> None:
        self.__wrapped__ = handler
        self._has_postponed = False
        self._task: asyncio.Task[None] | None = None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        loop = next((loop for loop in _drains.values() if loop.is_running()), None)
        if loop is None:
            self.__wrapped__(number, frame)
            return
        uncancelled = [task for task in asyncio.all_tasks(loop) if not task.cancelling()]
        try:
            self.__wrapped__(number, frame)
        except SystemExit as request:
            if self._has_postponed or any(other._has_postponed for other in _installed_wrappers().values()):
                raise
            self._has_postponed = True
            loop.call_soon_threadsafe(self._start, request)
        _interrupted_tasks.update(task for task in uncancelled if task.cancelling())

    def _start(self, request: SystemExit) -> None:
        self._task = asyncio.create_task(_drain_and_exit(request), name="drain before exit")


async def _drain_and_exit(request: SystemExit) -> None:
    def raise_request() -> NoReturn:
        raise request

    running = asyncio.get_running_loop()
    await drain_workers()
    for drain, loop in reversed(list(_drains.items())):
        if loop is running and drain in _drains:
            await asyncio.gather(drain(), return_exceptions=True)  # One failure must not prevent the exit.
    running.call_soon(raise_request)  # Raised in a task, it would also be logged as that task's failure.


def _installed_wrappers() -> dict[signal.Signals, _ExitAfterDrain]:
    handlers = {number: signal.getsignal(number) for number in EXIT_SIGNALS}
    return {number: handler for number, handler in handlers.items() if isinstance(handler, _ExitAfterDrain)}


def _wrap_handlers() -> None:
    for number in EXIT_SIGNALS:
        handler = signal.getsignal(number)
        # Python's own handler only raises KeyboardInterrupt, and libraries check whether it is still installed.
        if callable(handler) and handler is not signal.default_int_handler and not isinstance(handler, _ExitAfterDrain):
            signal.signal(number, _ExitAfterDrain(handler))


@contextmanager
def draining_before_exit(drain: Drain) -> Iterator[None]:
    """Await `drain` before a signal handler's `sys.exit()` takes effect. Signals reach only the main thread."""
    if not _is_main_thread():
        yield
        return
    loop = _drains[drain] = asyncio.get_running_loop()
    _wrap_handlers()
    wrapping = loop.call_soon(_wrap_handlers)  # The block may begin by setting a handler.
    try:
        yield
    finally:
        wrapping.cancel()
        _drains.pop(drain, None)
        if not _drains:
            for number, wrapper in _installed_wrappers().items():
                signal.signal(number, wrapper.__wrapped__)
