"""A log line about requests that can fail by the thousand."""

import asyncio
import logging

QUIET_SECONDS = 10.0
"""Seconds after a line during which further requests are only counted."""


class SummedLog:
    """Logs the first request at once, and then a sum for each quiet period. Each line begins with `subject`."""

    def __init__(self, log: logging.Logger, subject: str, level: int = logging.WARNING) -> None:
        self._level = level
        self._logger = log
        # The sender has chosen the names in both texts, so they are quoted and cut.
        self._format = f"{subject}: %d; the last was for %.100r: %.300r"
        self._count = 0
        self._last = ("", "")  # The topic and the reason.
        self._timer: asyncio.TimerHandle | None = None

    def add(self, count: int, topic: str, reason: str) -> None:
        """Record requests that have failed."""
        self._count += count
        self._last = (topic, reason)
        if self._timer is None:
            self._report()

    def close(self) -> None:
        """Log the requests that have only been counted."""
        if self._timer:
            self._timer.cancel()
            self._timer = None
        if self._count:
            self._log()

    def _report(self) -> None:
        self._timer = None
        if self._count:
            self._log()
            self._timer = asyncio.get_running_loop().call_later(QUIET_SECONDS, self._report)

    def _log(self) -> None:
        self._logger.log(self._level, self._format, self._count, *self._last)
        self._count = 0
