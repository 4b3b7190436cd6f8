"""Methods that run to their end, because a cancellation could fall between a commit and its event.

Such a method is *abandoned* once its caller has given up. `covey.cancelled` is then true, and its further calls raise
Timeout, as those of a blocking handler do. It keeps its slot, and a drain waits for it.

Methods that never end would in time take all slots. So while many are abandoned, the old ones are cancelled after all.
"""

import asyncio
import logging
from collections.abc import Callable

from covey.bus.messages import MAX_CONCURRENT_REQUESTS
from covey.bus.rpc.timing.deadlines import Deadlines
from covey.errors import Cancelled, CoveyError

from .execution import CANCELLED_DEADLINE, Execution

log = logging.getLogger(__name__)

MAX_ABANDONED = MAX_CONCURRENT_REQUESTS // 2
"""How many abandoned methods may run for as long as they like."""

OVERTIME_SECONDS = 30.0
"""How long any abandoned method may run. It is longer than a `put` tries by default."""


def report_interruption(topic: str, execution: Execution) -> None:
    """Tell a method that was to run to its end that it is cancelled after all, and log that."""
    if execution.control and not execution.waits_for_slot:
        execution.control.cancel()
        if execution.thread_job is None:
            log.error("%s was cancelled before its end, so its work may be incomplete", topic)


class AbandonedMethods:
    """The abandoned async methods of one client, by the numbers of their requests. `interrupt` cancels one."""

    def __init__(self, loop: asyncio.AbstractEventLoop, interrupt: Callable[[int, CoveyError], None]) -> None:
        self._interrupt = interrupt
        self._numbers: set[int] = set()
        self._deadlines = Deadlines(loop, self._numbers, self._on_overtime)

    def __contains__(self, number: int) -> bool:
        return number in self._numbers

    def add(self, number: int, execution: Execution) -> None:
        """Tell a method that its caller has given up."""
        if execution.control and number not in self._numbers:
            execution.deadline = CANCELLED_DEADLINE
            execution.control.cancel()
            self._numbers.add(number)
            self._deadlines.add(number, OVERTIME_SECONDS)

    def discard(self, number: int) -> None:
        """Forget a request that has ended."""
        self._numbers.discard(number)

    def close(self) -> None:
        """Cancel the timers."""
        self._deadlines.close()

    def _on_overtime(self, number: int) -> None:
        if len(self._numbers) > MAX_ABANDONED:
            self._interrupt(number, Cancelled("too many methods ran on after their callers had given up"))
        else:
            self._deadlines.add(number, OVERTIME_SECONDS)
