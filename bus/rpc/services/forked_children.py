"""Ends a process that a handler has forked, as soon as that process leaves the handler.

The child has a copy of the code that called the handler. If it returned there, it would wait for ever for the next job,
or run the parent's other handlers and take the events of the parent's loop. So each caller of a handler checks whether
it is still in the same process. Like a child of `multiprocessing`, the child runs none of the parent's exit hooks.
"""

import os
import signal
import sys
import traceback
import types
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from typing import Any, NoReturn

from . import child_signals  # noqa: F401  # Its hooks must be in place wherever a handler runs.

before_child_exits: list[Callable[[], None]] = []
"""Functions that such a child calls before it ends."""

_pid = os.getpid()
"""Saves two system calls for each request."""


def _update_pid() -> None:
    global _pid
    _pid = os.getpid()


os.register_at_fork(after_in_child=_update_pid)


def call_ending_children[T](function: Callable[..., T], *arguments: Any) -> T:
    """Call a handler. Only the calling process returns or raises."""
    pid = _pid
    try:
        result = function(*arguments)
    except BaseException as error:
        if _pid != pid:
            _exit(error)
        raise
    if _pid != pid:
        _exit(None)
    return result


@types.coroutine
def await_ending_children[T](awaitable: Awaitable[T]) -> Generator[Any, Any, T]:
    """Await a handler. Only the calling process returns, raises, or suspends to the event loop."""
    steps = awaitable if isinstance(awaitable, types.CoroutineType) else _await(awaitable)
    resume: Callable[[Any], Any] = steps.send
    value = None
    while True:
        pid = _pid  # A fork between two steps is not the handler's.
        try:
            awaited = resume(value)
            while _pid != pid:
                steps.throw(RuntimeError("a forked child cannot wait on its parent's event loop"))
        except StopIteration as end:
            if _pid != pid:
                _exit(None)
            result: T = end.value
            return result
        except BaseException as error:
            if _pid != pid:
                _exit(error)
            raise
        try:
            value = yield awaited
            resume = steps.send
        except BaseException as error:
            value = error
            resume = steps.throw


async def _await[T](awaitable: Awaitable[T]) -> T:
    return await awaitable


def _exit(error: BaseException | None) -> NoReturn:
    """End this process as Python ends a program that has returned, or has raised `error`."""
    status = 1
    try:
        status = _report(error)
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):  # The stream may be closed, or None.
                stream.flush()
        for function in before_child_exits:
            function()
    finally:
        os._exit(status)


def _report(error: BaseException | None) -> int:
    """Print what Python would print for an uncaught exception, and return the exit status."""
    if error is None:
        return 0
    if not isinstance(error, SystemExit):
        traceback.print_exception(error)
        return 128 + signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    if error.code is None:
        return 0
    if isinstance(error.code, int):
        return error.code & 0xFF
    print(error.code, file=sys.stderr)
    return 1
