"""Shows the broker that a program is working while a series of handlers blocks its event loop.

One iteration of the loop can run hundreds of handlers. Until it ends, the client reads no probe and sends no batch of
responses, so the broker would take it for hung. A timer that is overdue between two handlers reveals such an iteration.
"""

import asyncio
from collections.abc import Callable

REPORT_SECONDS = 0.5
"""Seconds between reports while the loop is blocked. The broker tolerates 3 s of silence."""


class Progress:
    """Calls `report` between handlers, but only while the loop is blocked."""

    def __init__(self, report: Callable[[], None]) -> None:
        self._report = report
        self._loop = asyncio.get_running_loop()
        self._report_at: float | None = None

    def record(self) -> None:
        """Take note that a handler starts or ends."""
        now = self._loop.time()
        if self._report_at is None:
            self._report_at = now + REPORT_SECONDS
            self._loop.call_later(REPORT_SECONDS / 2, self._cancel_report)
        elif now >= self._report_at:
            self._report_at = now + REPORT_SECONDS
            self._report()

    def _cancel_report(self) -> None:
        """Drop the planned report. The event loop has run this timer callback, so the loop is not blocked."""
        self._report_at = None
