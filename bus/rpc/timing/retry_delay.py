"""Delays between retries that many nodes may make at the same moment."""

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable

from covey.bus.backoff import backoff
from covey.errors import (
    ConnectionLost,
    CoveyError,
    NoQuorum,
    NoService,
    NotOnline,
    Overloaded,
    ReadOnly,
    ServiceDied,
    Timeout,
    Unreachable,
)

OUTAGES = (ConnectionLost, NoQuorum, NoService, NotOnline, Overloaded, ReadOnly, ServiceDied, Timeout, Unreachable)
"""The errors of a node or a cluster that is unavailable. Alerts report that, so a retry need not."""

FAILURES_BEFORE_WARNING = 5


def jittered(seconds: float) -> float:
    """Return a random delay between half of `seconds` and all of it."""
    return random.uniform(seconds / 2, seconds)


class RetryDelay:
    """Exponential back-off with jitter, from `first` up to `longest` seconds.

    The retries of nodes that met the same fault spread out and become rarer, so they do not prolong an overload.
    """

    def __init__(self, first: float, longest: float) -> None:
        self._first = first
        self._longest = longest
        self._failures = 0
        self._errors = 0
        """The failures that were not outages."""

    def take(self) -> float:
        """Count a failure, and return the seconds to wait."""
        delay = backoff(self._first, self._longest, self._failures) if self._failures else self._first
        self._failures += 1
        return jittered(delay)

    async def wait(self) -> None:
        """Sleep after a failure."""
        await asyncio.sleep(self.take())

    async def wait_after(self, error: CoveyError, log: logging.Logger, activity: str) -> None:
        """Log that `activity` has failed, and sleep. An error that persists and is no outage gives one warning."""
        self._errors += not isinstance(error, OUTAGES)
        is_lasting = self._errors == FAILURES_BEFORE_WARNING and not isinstance(error, OUTAGES)
        log.log(logging.WARNING if is_lasting else logging.DEBUG, "cannot %s: %s", activity, error)
        await self.wait()

    def reset(self) -> None:
        """Start over after a success."""
        self._failures = self._errors = 0

    async def until_success[T](
        self,
        attempt: Callable[[], Awaitable[T]],
        report: Callable[[CoveyError], object] = lambda error: None,
        *,
        seconds_left: Callable[[], float] = lambda: math.inf,
    ) -> T:
        """Repeat an attempt until it raises no CoveyError, and return its result.

        `report` receives each error, may be async, and gives up by raising. No delay exceeds `seconds_left`, and once
        none are left, the last error is raised.
        """
        while True:
            try:
                result = await attempt()
            except CoveyError as error:
                if asyncio.iscoroutine(reporting := report(error)):
                    await reporting
                if (seconds := seconds_left()) <= 0:
                    raise
                await asyncio.sleep(min(self.take(), seconds))
            else:
                self.reset()
                return result
