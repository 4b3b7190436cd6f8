"""`wait_for_ready`: repeats an operation for as long as it is refused.

A *refusal* is a transient error of an operation that certainly did not run. Nothing else is ever repeated.
"""

import asyncio
from collections.abc import Awaitable, Callable

from covey.errors import CoveyError, Timeout

from .services.execution import remaining_seconds
from .timing.retry_delay import RetryDelay

FIRST_RETRY_SECONDS = 0.02
LONGEST_RETRY_SECONDS = 0.25

SHORTEST_ATTEMPT_SECONDS = 0.05
"""With less time, an attempt would probably time out, and its caller could not tell whether it has run."""

HANDLER_MARGIN_SECONDS = 0.05
"""How long before its deadline a handler gets the refusal. At the deadline, it is cancelled."""


def is_refusal(error: CoveyError) -> bool:
    """Return whether an operation that has failed with this error may be repeated."""
    return error.is_transient and not error.may_have_run


async def until_ready[T](
    attempt: Callable[[float], Awaitable[T]], timeout: float, is_closed: Callable[[], bool] = lambda: False
) -> T:
    """Repeat `attempt` until it is not refused, and return its result. It gets the seconds that remain of `timeout`.

    Raises the last refusal after `timeout`, at the deadline of the current handler, or once `is_closed`.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + timeout
    delay = RetryDelay(FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS)
    refusal: CoveyError | None = None

    def seconds_to_wait() -> float:
        return min(deadline - now(), remaining_seconds() - HANDLER_MARGIN_SECONDS)

    while True:
        try:
            return await attempt(timeout)
        except CoveyError as error:
            if not is_refusal(error) or is_closed():
                raise
            if refusal is None or not isinstance(error, Timeout):  # A Timeout does not name what was missing.
                refusal = error
        await asyncio.sleep(min(delay.take(), seconds_to_wait()))
        if seconds_to_wait() < SHORTEST_ATTEMPT_SECONDS:
            await asyncio.sleep(seconds_to_wait())
            raise refusal
        timeout = deadline - now()
