"""Limits the bytes that each sender has in flight, so that a flood waits in its own line and delays nobody else."""

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from covey.errors import Overloaded, declined, not_run


@dataclass
class _Line:
    """The requests of one sender. Of those that wait, only the first has the lock `front`."""

    requests: int = 0
    waiting_bytes: int = 0
    held_bytes: int = 0
    front: asyncio.Lock = field(default_factory=asyncio.Lock)
    released: asyncio.Event = field(default_factory=asyncio.Event)


class ByteSemaphore:
    """Starts each sender's requests in their order, while those that it has in flight hold less than `limit` bytes."""

    def __init__(self, limit: int, max_waiting_bytes: float = math.inf) -> None:
        self._limit = limit
        self._max_waiting_bytes = max_waiting_bytes
        self._lines: defaultdict[Hashable, _Line] = defaultdict(_Line)

    @asynccontextmanager
    async def hold(self, sender: Hashable, size: int, timeout: float | None = None) -> AsyncIterator[None]:
        """Wait for the sender's turn, and count `size` as in flight until the context ends.

        Raises Overloaded if too many bytes of this sender wait already, or if its turn does not come within `timeout`.
        """
        line = self._lines[sender]
        line.requests += 1
        try:
            if line.waiting_bytes or line.held_bytes >= self._limit:
                await self._wait_for_turn(line, size, timeout)
            line.held_bytes += size
            try:
                yield
            finally:
                line.held_bytes -= size
                line.released.set()
        finally:
            line.requests -= 1
            if not line.requests:
                del self._lines[sender]

    async def _wait_for_turn(self, line: _Line, size: int, timeout: float | None) -> None:
        if line.waiting_bytes >= self._max_waiting_bytes:
            raise _overloaded_error(line)
        line.waiting_bytes += size
        try:
            async with asyncio.timeout(timeout), line.front:
                while line.held_bytes >= self._limit:
                    line.released.clear()
                    await line.released.wait()
        except TimeoutError:
            raise _overloaded_error(line) from None
        finally:
            line.waiting_bytes -= size


def _overloaded_error(line: _Line) -> Overloaded:
    message = f"this connection has {line.held_bytes + line.waiting_bytes:,} bytes that wait to be stored"
    return declined(not_run(Overloaded(message, "reduce concurrency")))
