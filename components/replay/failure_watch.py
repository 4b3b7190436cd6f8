"""Follows the jobs and the handlers of the programs on a replay's node, with a tap."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from covey.bus.server.interface import call_broker
from covey.components.client.connection import Connection
from covey.components.interfaces.queue import MAX_JOBS_PER_CALL, JobSummary, call_queue
from covey.errors import Overloaded

from .failures import TAP_FILTER, FailureLog
from .program import list_queues

FETCH_WAIT_SECONDS = 0.1

TAP_LEASE_SECONDS = 300.0
"""How long the broker waits for the next fetch. It allows no more."""


async def list_jobs_with_errors(bus: Connection) -> list[JobSummary]:
    """Return the jobs that have failed for good, and those that wait for another attempt."""
    jobs = []
    for queue in await list_queues(bus):
        if queue.failed:
            jobs += (await call_queue(bus).jobs(queue=queue.name, state="failed", limit=MAX_JOBS_PER_CALL)).jobs
        if queue.delayed:
            jobs += (await call_queue(bus).jobs(queue=queue.name, state="delayed", limit=MAX_JOBS_PER_CALL)).jobs
    return [job for job in jobs if job.error]


class FailureWatch:
    """Fills `log` from a tap."""

    def __init__(self, bus: Connection, tap: int, log: FailureLog) -> None:
        self._bus = bus
        self._tap = tap
        self._log = log
        self._fetching = asyncio.Lock()
        self._is_stopped = False

    async def catch_up(self) -> None:
        """Add all that has happened so far. Raises Overloaded if the tap has lost a message."""
        listed = await list_jobs_with_errors(self._bus)  # The tap then has each listed error that a worker reported.
        while await self._fetch(wait=0.0):
            pass
        for job in listed:
            self._log.take_listed(job)

    async def follow(self) -> None:
        """Keep the tap's buffer empty until `stop`."""
        while not self._is_stopped:
            await self._fetch(wait=FETCH_WAIT_SECONDS)

    def stop(self) -> None:
        """Let `follow` return. Cancelling a fetch would lose its records."""
        self._is_stopped = True

    async def _fetch(self, *, wait: float) -> bool:
        """Take one batch, and return whether more records are waiting."""
        async with self._fetching:
            batch = await call_broker(self._bus).tap_next(tap=self._tap, wait=wait)
            for record in batch.records:
                self._log.take(record)
        if batch.counters.dropped:
            message = "the replay has missed some of the program's messages, so it cannot tell whether a job has failed"
            raise Overloaded(message, "repeat it with --speed, or on a host with less load")
        return batch.counters.waiting > 0


@asynccontextmanager
async def watching_failures(bus: Connection, log: FailureLog) -> AsyncIterator[FailureWatch]:
    """Add the node's failures to `log`, which is complete once the context has ended without an error."""
    broker = call_broker(bus)
    tap = (await broker.tap_attach(filter=TAP_FILTER, payload=True, lease=TAP_LEASE_SECONDS)).tap
    watch = FailureWatch(bus, tap, log)
    following = asyncio.create_task(watch.follow())
    try:
        yield watch
        watch.stop()
        await following
        await watch.catch_up()
    finally:
        following.cancel()
        await asyncio.gather(following, broker.tap_detach(tap=tap), return_exceptions=True)
