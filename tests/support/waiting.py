"""Polling for a state that has no event to wait for."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

TIMEOUT_SECONDS = 90.0
"""Generous, because test hosts are busy, but shorter than the timeout of a whole async test."""

MIN_POLL_SECONDS, MAX_POLL_SECONDS = 0.001, 0.05

MAX_SLOW_POLL_SECONDS = 2.0
"""The longest delay for a condition that itself takes long, for example because it runs a command."""


async def wait_until(
    condition: Callable[[], Any], what: str = "the condition", timeout: float = TIMEOUT_SECONDS
) -> Any:
    """Call `condition`, which may be async, until its result is true, and return that result."""
    delays = _poll_delays(asyncio.get_running_loop().time, what, timeout)
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        await asyncio.sleep(next(delays))


def block_until(condition: Callable[[], Any], what: str = "the condition", timeout: float = TIMEOUT_SECONDS) -> Any:
    """Like `wait_until`, for tests without an event loop."""
    delays = _poll_delays(time.monotonic, what, timeout)
    while not (result := condition()):
        time.sleep(next(delays))
    return result


def wait_for_log(log: Path, text: str, offset: int = 0) -> None:
    """Wait for a text after `offset` bytes of a log. A daemon queues its lines, so they may follow their event."""
    block_until(lambda: text.encode() in log.read_bytes()[offset:], f"{text!r} in {log}")


async def once_hung(call: Awaitable[Any], is_hung: Callable[[], Any]) -> Any:
    """Await a call that starts work in a thread, and block the loop so that it cannot time out before `is_hung`."""
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0)
    block_until(is_hung, "the call to hang")
    return await task


def _poll_delays(clock: Callable[[], float], what: str, timeout: float) -> Iterator[float]:
    """Yield a fifth of the time waited so far, so that short waits end promptly and long ones use little CPU."""
    started_at = woken_at = clock()
    while (elapsed := clock() - started_at) < timeout:
        longest = min(max(5 * (clock() - woken_at), MAX_POLL_SECONDS), MAX_SLOW_POLL_SECONDS)
        delay = min(max(elapsed / 5, MIN_POLL_SECONDS), longest)
        woken_at = clock() + delay
        yield delay
    raise AssertionError(f"timed out after {timeout:g} s waiting for {what}")
