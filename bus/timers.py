"""Periodic timers that fire together, because waking an idle process costs more than its periodic work."""

import asyncio
from collections.abc import Callable


def call_aligned(interval: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
    """Call back at the multiple of `interval` on the loop's clock that is nearest to one interval from now."""
    loop = asyncio.get_running_loop()
    return loop.call_at((round(loop.time() / interval) + 1) * interval, callback)
