"""Postpones the exit that a program's SIGTERM handler asks for, until its asyncio services have drained.

`sys.exit()` in a signal handler stops the event loop wherever it is, and `asyncio.run` then cancels every task,
including those of the requests that should finish.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

Drain = Callable[[], Awaitable[None]]
SignalHandler = Callable[[int, FrameType | None], object]

_drains: dict[Drain, asyncio.AbstractEventLoop] = {}
"""The drain of each service in the main thread, with its loop."""

os.register_at_fork(after_in_child=_drains.clear)


class _ExitAfterDrain:
    """A signal handler that calls the program's own. A second signal exits at once."""

    def __init__(self, handler: SignalHandler) -> None:
        self.handler = handler
        self._has_postponed = False
        self._task: asyncio.Task[None] | None = None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self.handler(number, frame)
        except SystemExit as request:
            loop = next((loop for loop in _drains.values() if loop.is_running()), None)
            if loop is None or self._has_postponed:
                raise
            self._has_postponed = True
            loop.call_soon_threadsafe(self._start, request)

    def _start(self, request: SystemExit) -> None:
        self._task = asyncio.create_task(_drain_and_exit(request), name="drain before exit")


async def _drain_and_exit(request: SystemExit) -> None:
    def raise_request() -> NoReturn:
        raise request

    running = asyncio.get_running_loop()
    await asyncio.gather(*(drain() for drain, loop in _drains.items() if loop is running), return_exceptions=True)
    running.call_soon(raise_request)  # Raised in a task, it would also be logged as that task's failure.


def _wrap_handler() -> None:
    handler = signal.getsignal(signal.SIGTERM)
    if callable(handler) and not isinstance(handler, _ExitAfterDrain):
        signal.signal(signal.SIGTERM, _ExitAfterDrain(handler))


@contextmanager
def draining_before_exit(drain: Drain) -> Iterator[None]:
    """Await `drain` before a SIGTERM handler's `sys.exit()` takes effect. Signals reach only the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    loop = _drains[drain] = asyncio.get_running_loop()
    _wrap_handler()
    wrapping = loop.call_soon(_wrap_handler)  # The block may begin by setting the handler.
    try:
        yield
    finally:
        wrapping.cancel()
        _drains.pop(drain, None)
        if not _drains and isinstance(current := signal.getsignal(signal.SIGTERM), _ExitAfterDrain):
            signal.signal(signal.SIGTERM, current.handler)
