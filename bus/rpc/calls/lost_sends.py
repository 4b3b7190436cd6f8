"""The log of one-way requests that were lost. Their senders get no error, so nothing else would tell."""

from __future__ import annotations

import asyncio
import logging

from ...messages import CANCEL_METHOD

log = logging.getLogger(__name__)

QUIET_SECONDS = 10.0
"""Seconds after a line during which further losses are only counted."""


def log_crashed_provider(services: tuple[str, ...], pid: int, seconds_since_send: float) -> None:
    """Warn that a program's connection has broken after the program was given one-way requests.

    The program did not report which requests it had finished, so the warning cannot say how many were lost.
    """
    log.warning(
        "one-way requests lost: any that process %d, serving %.100r, had not finished when its connection broke; "
        "it got the last one %.1f s earlier",
        pid,
        ", ".join(services),
        seconds_since_send,
    )


class LostSends:
    """Logs the first loss at once, and then a sum for each quiet period."""

    def __init__(self) -> None:
        self._count = 0
        self._last = ("", "")  # The topic and the reason.
        self._timer: asyncio.TimerHandle | None = None

    def add(self, count: int, topic: str, reason: str) -> None:
        """Record lost requests."""
        if topic == CANCEL_METHOD:  # A broker has sent it, and the caller has its error already.
            return
        self._count += count
        self._last = (topic, reason)
        if self._timer is None:
            self._report()

    def close(self) -> None:
        """Log the losses that have only been counted."""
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
        # The sender has chosen the names in both texts, so they are quoted and cut.
        log.warning("one-way requests lost: %d; the last was for %.100r: %.300r", self._count, *self._last)
        self._count = 0
