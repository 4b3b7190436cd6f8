"""Finds the failures of a program that no reply shows: those of its jobs and of its events' handlers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from covey.bus.server.interface import TapBatch, call_broker
from covey.cli.tap.model.calls import reports_failed_event
from covey.cli.tap.views.summary import format_count
from covey.components.client.connection import Connection
from covey.components.replay.player import list_queues

FETCH_WAIT_SECONDS = 0.1


async def describe_failed_jobs(bus: Connection) -> list[str]:
    """Return a line for each queue with jobs that have failed for good."""
    queues = [queue for queue in await list_queues(bus) if queue.failed]
    return [f"the queue '{queue.name}' has {format_count(queue.failed, 'failed job')}" for queue in queues]


@asynccontextmanager
async def watching_handlers(bus: Connection, failed_topics: set[str]) -> AsyncIterator[None]:
    """Add the topic of each event whose handler reports a failure. The set is complete once the context has ended."""
    broker = call_broker(bus)
    tap = (await broker.tap_attach(filter='kind == "error"')).tap
    has_ended = False

    def take(batch: TapBatch) -> None:
        failed_topics.update(record.topic for record in batch.records if reports_failed_event(record))

    async def fetch() -> None:
        while not has_ended:
            take(await broker.tap_next(tap=tap, wait=FETCH_WAIT_SECONDS))
        take(await broker.tap_detach(tap=tap))

    fetching = asyncio.create_task(fetch())
    try:
        yield
        has_ended = True  # Cancelling a fetch would lose its records.
        await fetching
    finally:
        fetching.cancel()
        await asyncio.gather(fetching, return_exceptions=True)
