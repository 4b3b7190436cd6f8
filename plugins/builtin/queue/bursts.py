"""Lets workers' exchanges share the commits of a *burst*: puts to one queue, each soon after the last one's response.

A caller who waits for each put would otherwise find a worker's commit in progress every time, and wait for two. And a
worker that keeps up would make a poll and an exchange for each single job.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

GAP_SECONDS = 0.003
"""A burst ends when its queue has had no open put for this long."""
MIN_PUTS = 4  # Shorter bursts delay no exchange.
GATHER_SECONDS = 0.02


class Burst:
    """The puts to one queue since the last gap. Only they and their timer keep this object alive."""

    def __init__(self) -> None:
        self._puts = 0
        self._open_puts = 0
        self._gap_timer: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()

    @contextmanager
    def putting(self) -> Iterator[None]:
        """Count a put. The waiting exchanges resume before the dispatcher does, so that they get into its commit."""
        if self._gap_timer:
            self._gap_timer.cancel()
        self._open_puts += 1
        self._set_puts(self._puts + 1)
        try:
            yield
        finally:
            self._open_puts -= 1
            if not self._open_puts:
                self._gap_timer = asyncio.get_running_loop().call_later(GAP_SECONDS, self.end)

    def end(self) -> None:
        """Let all exchanges go ahead, and count the puts from 0 again."""
        self._set_puts(0)

    async def gather(self, has_enough_jobs: Callable[[], bool]) -> None:
        """Wait up to `GATHER_SECONDS` for the put that brings enough jobs, or for the burst's end."""
        with suppress(TimeoutError):
            async with asyncio.timeout(GATHER_SECONDS):
                while self._puts >= MIN_PUTS and not has_enough_jobs():
                    await self._changed.wait()

    def _set_puts(self, count: int) -> None:
        self._puts = count
        self._changed.set()
        self._changed.clear()
