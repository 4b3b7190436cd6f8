"""Ends a streaming command when the reader of its output has gone, even if there is nothing to print."""

import asyncio
import os
import select
import stat
import sys
from collections.abc import Awaitable

from .options import Settings

GRACE_SECONDS = 0.5
"""Seconds to wait first, so that a command that has printed its last line ends with its own exit code."""


async def until_stdout_closes[T](work: Awaitable[T], settings: Settings) -> T:
    """Await `work`. If it streams and standard output is closed, cancel it and raise BrokenPipeError."""
    pipe = _output_pipe()
    if pipe is None:
        return await work
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    timer: asyncio.TimerHandle | None = None
    cancelled = False

    def on_closed() -> None:
        nonlocal timer
        loop.remove_reader(poller.fileno())
        timer = loop.call_later(GRACE_SECONDS, cancel)

    def cancel() -> None:
        nonlocal cancelled
        cancelled = settings.streaming and task.cancel()

    with select.epoll() as poller:
        poller.register(pipe, 0)  # epoll always reports errors and hang-ups.
        loop.add_reader(poller.fileno(), on_closed)
        try:
            return await work
        except asyncio.CancelledError:
            if cancelled:
                raise BrokenPipeError from None
            raise
        finally:
            loop.remove_reader(poller.fileno())
            if timer is not None:
                timer.cancel()


def _output_pipe() -> int | None:
    """Return the descriptor of standard output if it is a pipe or a socket."""
    try:
        descriptor = sys.stdout.fileno()
        mode = os.fstat(descriptor).st_mode
    except OSError, ValueError:
        return None
    return descriptor if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) else None
