"""Passes a lease from one lock of a connection to its next, which then needs two writes instead of three.

That pays only in a *burst* of locks. Any other lock revokes its lease, and so does the last of a burst a moment later.
"""

import asyncio
from collections.abc import Callable, Coroutine
from math import inf
from typing import Any, NamedTuple

from covey.bus.lease_clock import lease_clock
from covey.bus.rpc.driver import Background
from covey.bus.rpc.header_context import context_without_headers

BURST_LOCKS, BURST_GAP_SECONDS = 10, 0.1
"""A burst begins after this many locks without such a gap between them. A spare lease is kept for one gap."""


class Spare(NamedTuple):
    """A lease without keys. The registry keeps it at least until `expires`."""

    cluster: str
    ttl: float
    lease: str
    expires: float
    revoke: Callable[[], Coroutine[Any, Any, None]]


class SpareLeases:
    """The spare leases of one connection."""

    def __init__(self) -> None:
        self._released_at = -inf
        self._streak = 0
        self._timers: dict[Spare, asyncio.TimerHandle] = {}
        self._revocations = Background()

    def note_start(self) -> bool:
        """Count a new lock, and return whether it belongs to a burst."""
        self._streak = self._streak + 1 if lease_clock() - self._released_at < BURST_GAP_SECONDS else 0
        return self._streak >= BURST_LOCKS

    def note_release(self, spare: Spare | None) -> None:
        """Note the end of a lock, and keep its lease if it has left one."""
        self._released_at = lease_clock()
        if spare:
            loop = asyncio.get_running_loop()
            context = context_without_headers()
            self._timers[spare] = loop.call_later(BURST_GAP_SECONDS, self._revoke, spare, context=context)

    def take(self, cluster: str, ttl: float) -> Spare | None:
        """Return a spare lease for a new lock, if there is one."""
        for spare in self._timers:
            if (spare.cluster, spare.ttl) == (cluster, ttl):
                self._timers.pop(spare).cancel()
                return spare
        return None

    async def close(self) -> None:
        """Revoke the spare leases."""
        spares, self._timers = self._timers, {}
        for timer in spares.values():
            timer.cancel()
        await asyncio.gather(*(spare.revoke() for spare in spares))
        await self._revocations.close()

    def _revoke(self, spare: Spare) -> None:
        del self._timers[spare]
        self._revocations.start(spare.revoke(), "revoke a spare lease")
