"""Calls of the queue's component that outlast its start and short outages. Each of its methods can be repeated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ....bus.rpc.client import Client
from ....bus.rpc.services.execution import remaining_seconds
from ....bus.rpc.timing.retry_delay import OUTAGES, RetryDelay
from ....errors import CoveyError, NoService, NoVerb, Refused
from ..queue_start import start_queues

T = TypeVar("T")

CALL_TIMEOUT_SECONDS = 5.0
"""A call to a dispatcher that has vanished must end in time for a worker to renew its lease with the next one."""

FIRST_RETRY_SECONDS = 0.05
LONGEST_RETRY_SECONDS = 1.0


async def start_component_if_missing(bus: Client, call: Awaitable[T]) -> T:
    """Await a call. If the component does not run, start it for the next call, and still raise NoService."""
    try:
        return await call
    except NoService:
        await start_queues(bus)
        raise


async def require_events(call: Awaitable[T]) -> T:
    """Await a call that concerns durable events. Raises Refused if the caller's node does not know them."""
    try:
        return await call
    except NoVerb:  # The node lacks `DcmCapability.QUEUE_FORMAT_2`.
        message = "durable events need all nodes upgraded, and this node runs an older release"
        raise Refused(message, "upgrade it") from None


async def repeat_in_outage(bus: Client, call: Callable[[], Awaitable[T]], seconds: float) -> T:
    """Return the result of `call`, retrying for up to `seconds` while the cluster is unavailable.

    The error that is finally raised has `may_have_run` set if any of the tries may have run.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    delay = RetryDelay(FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS)
    may_have_run = False
    while True:
        try:
            return await call()
        except CoveyError as error:
            may_have_run |= error.may_have_run
            # Inside a request's handler, `remaining_seconds` is the time until that request's own deadline.
            seconds_left = min(deadline - loop.time(), remaining_seconds())
            if bus.closed or seconds_left <= 0 or not isinstance(error, OUTAGES):
                error.may_have_run = may_have_run
                raise
        await asyncio.sleep(min(delay.take(), seconds_left))
