"""Calls of the queue's component that outlast its start and short outages. Each of its methods can be repeated."""

import asyncio
from collections.abc import Awaitable, Callable

from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.services.execution import remaining_seconds
from covey.bus.rpc.timing.retry_delay import OUTAGES, RetryDelay
from covey.components.client.queue_start import are_queues_unused, start_queues
from covey.errors import CoveyError, NoService, Timeout

CALL_TIMEOUT_SECONDS = 5.0
"""A call to a dispatcher that has vanished must end in time for a worker to renew its lease with the next one."""

RETRY_SECONDS = (0.05, 1.0)
"""The first and the longest delay between tries."""


async def start_component_if_missing[T](bus: Client, call: Awaitable[T]) -> T:
    """Await a call. If the component does not run, start it for the next call, and still raise NoService."""
    try:
        return await call
    except NoService:
        await start_queues(bus)
        raise


async def call_if_queues_are_used[T](bus: Client, call: Callable[[], Awaitable[T]]) -> T | None:
    """Return the response to a call, or None if the cluster has never used queues, so that their component is off."""
    try:
        return await call()
    except NoService:
        if await are_queues_unused(bus):
            return None
        await start_queues(bus)  # Its error explains a plugin that cannot run.
        raise


async def repeat_within[T](bus: Client, call: Callable[[], Awaitable[T]], seconds: float) -> T:
    """Like `repeat_in_outage`, but also end a try that is in flight when the time is up."""
    last_error: CoveyError = Timeout(f"the queues have not responded in {seconds:g} s", "see `covey status`")

    async def try_once() -> T:
        nonlocal last_error
        try:
            return await call()
        except CoveyError as error:
            last_error = error
            raise

    try:
        async with asyncio.timeout(seconds) as limit:
            return await repeat_in_outage(bus, try_once, seconds)
    except TimeoutError:
        if not limit.expired():
            raise
    last_error.may_have_run = True
    raise last_error


async def repeat_in_outage[T](bus: Client, call: Callable[[], Awaitable[T]], seconds: float) -> T:
    """Return the result of `call`, retrying for up to `seconds` while the cluster is unavailable.

    The tries skip the program's headers and middleware. The final error has `may_have_run` set if any may have run.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + seconds
    may_have_run = False

    def raise_unless_outage(error: CoveyError) -> None:
        nonlocal may_have_run
        may_have_run |= error.may_have_run
        error.may_have_run = may_have_run
        if bus.closed or not isinstance(error, OUTAGES):
            raise error

    def seconds_left() -> float:  # Inside a request's handler, that request's own deadline counts too.
        return min(deadline - now(), remaining_seconds())

    with housekeeping():
        return await RetryDelay(*RETRY_SECONDS).until_success(call, raise_unless_outage, seconds_left=seconds_left)
