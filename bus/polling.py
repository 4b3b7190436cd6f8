"""The loop that repeats a check at an interval until a deadline, for coroutines and for blocking code."""

import math
import time
from collections.abc import Callable
from typing import Self


class Poll:
    """Runs the body of a `for` or an `async for` at once, and again after each pause of `interval` seconds.

    The last round begins at the deadline, `timeout` seconds after the first, so that it sees all that happened in time.
    The code after the loop therefore handles the timeout. A round that is running is not interrupted.

        async for _ in Poll(0.1, timeout=5):
            if await is_ready():
                return
        raise Timeout("it is not ready")

    Use `RetryDelay` instead if many nodes may repeat a request at the same moment.
    """

    def __init__(self, interval: float, *, timeout: float = math.inf) -> None:
        self._interval = interval
        self._timeout = timeout
        self._clock: Callable[[], float] = time.monotonic
        self._deadline: float | None = None
        self._is_last_round = False

    @property
    def seconds_left(self) -> float:
        """The time until the deadline. Once it is 0, no further round follows, so the body may raise its own error."""
        if self._deadline is None:
            return self._timeout
        return 0.0 if self._is_last_round else max(self._deadline - self._clock(), 0.0)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Self:
        if self._deadline is None:
            self._deadline = self._clock() + self._timeout
        elif pause := self._take_pause():
            time.sleep(pause)
        else:
            raise StopIteration
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Self:
        import asyncio  # Commands that only block would take longer to start.

        if self._deadline is None:
            self._clock = asyncio.get_running_loop().time
            self._deadline = self._clock() + self._timeout
        elif pause := self._take_pause():
            await asyncio.sleep(pause)
        else:
            raise StopAsyncIteration
        return self

    def _take_pause(self) -> float:
        """Return the seconds until the next round, or 0 if there is none."""
        seconds_left = self.seconds_left
        # A timer may fire slightly early, which must not add another round.
        self._is_last_round = seconds_left <= self._interval
        return min(self._interval, seconds_left)
