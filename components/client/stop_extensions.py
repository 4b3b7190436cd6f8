"""Keeps a caller's timeout from expiring while a component that is stopping has asked for more time."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress

from covey.bus.rpc.client import Client
from covey.components.interfaces.dcm import call_dcm
from covey.errors import CoveyError

POLLS_PER_TIMEOUT = 5
"""How often a caller asks for a node's extensions within its own timeout."""


@asynccontextmanager
async def follow_stop_extensions(
    bus: Client, nodes: Iterable[int | None], limit: asyncio.Timeout, seconds: float
) -> AsyncIterator[None]:
    """Keep `limit` at least `seconds` beyond the extensions on these nodes. None is the local node."""
    interval = seconds / POLLS_PER_TIMEOUT

    async def poll(node: int | None) -> None:
        while True:
            await asyncio.sleep(interval)
            with suppress(CoveyError):  # The node is unreachable.
                remaining = await call_dcm(bus, node=node, timeout=interval).stop_extensions()
                if remaining:
                    postpone_limit(limit, max(remaining.values()) + seconds)

    tasks = [asyncio.create_task(poll(node)) for node in nodes]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()


def postpone_limit(limit: asyncio.Timeout, seconds: float) -> None:
    """Let a running timeout expire no sooner than `seconds` from now."""
    deadline = limit.when()
    if deadline is not None and not limit.expired():
        limit.reschedule(max(deadline, asyncio.get_running_loop().time() + seconds))
