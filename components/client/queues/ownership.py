"""Makes a program the owner of a queue before it subscribes or works."""

import asyncio
import os
from collections.abc import Awaitable, Callable

from covey.bus.rpc.client import Client
from covey.components.interfaces.queue import JobDefaults, call_queue
from covey.errors import Refused

from .calls import CALL_TIMEOUT_SECONDS, repeat_in_outage, start_component_if_missing
from .worker import START_SECONDS

POLL_SECONDS = 0.5


async def reserve_queue(bus: Client, queue: str, defaults: JobDefaults) -> None:
    """Claim a queue and `defaults.other_queues` for `defaults.owner`. Raises Refused if one has another owner."""
    await _work_and_leave(bus, queue, defaults)
    for other in defaults.other_queues or ():  # A node of 0.10.0 ignores `other_queues`.
        await _work_and_leave(bus, other, JobDefaults(owner=defaults.owner))


async def _work_and_leave(bus: Client, queue: str, defaults: JobDefaults) -> None:
    """Make the one exchange of a worker that leaves at once."""
    methods = call_queue(bus, timeout=CALL_TIMEOUT_SECONDS)

    async def exchange() -> None:
        call = methods.exchange(queue=queue, worker=os.urandom(12).hex(), sequence=1, leaving=True, defaults=defaults)
        await start_component_if_missing(bus, call)

    await repeat_until_owner_is_silent(lambda: repeat_in_outage(bus, exchange, START_SECONDS))


async def repeat_until_owner_is_silent[T](call: Callable[[], Awaitable[T]]) -> T:
    """Return the result of a call that is refused while a queue's owner runs. Raises Refused if that one is alive.

    An owner that was killed counts as running for the time of a lease. Only a renewal tells a live one from that.
    """
    first_expiries: dict[str, float] = {}  # The keys are the refusals' messages, which name the queue and its owner.
    while True:
        try:
            return await call()
        except Refused as error:
            if "owner" not in error.details:
                raise
            first_expiry = first_expiries.setdefault(error.message, error.details["expiry"])
            if error.details["expiry"] != first_expiry:
                raise
        await asyncio.sleep(POLL_SECONDS)
