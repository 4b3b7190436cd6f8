"""Lets the workers of this node report their jobs before the component stops.

They reach the dispatcher only through this component. A job that is assigned to one of them when it stops therefore
waits until the worker's lease has expired, even if the worker has finished it or has never received it.
"""

import asyncio
from contextlib import suppress

import covey
from covey.components.interfaces.liveness import call_liveness
from covey.components.interfaces.queue import LEASE_SECONDS

DRAIN_SECONDS = 2.0
"""The longest that they delay the stop. It lets a worker repeat an exchange that a new primary has interrupted."""


class LocalWorkers:
    """Tracks the workers that may have jobs. While `is_draining`, they must get no new ones."""

    def __init__(self, bus: covey.Connection) -> None:
        self.is_draining = False
        self._bus = bus
        self._clock = asyncio.get_running_loop().time
        self._expiries: dict[tuple[str, str], float] = {}  # By queue and worker, the earliest first.
        self._became_idle = asyncio.Event()

    def note_busy(self, queue: str, worker: str) -> None:
        """Note that a worker begins an exchange. Until that has succeeded, it may have jobs that it does not know."""
        self._expiries.pop((queue, worker), None)
        self._expiries[queue, worker] = self._clock() + LEASE_SECONDS
        self._forget_expired()

    def note_idle(self, queue: str, worker: str) -> None:
        """Note that the dispatcher has confirmed that a worker has no job."""
        self._expiries.pop((queue, worker), None)
        self._became_idle.set()

    async def drain(self) -> None:
        """Wait briefly until no worker has a job."""
        self.is_draining = True
        self._forget_expired()
        with suppress(covey.CoveyError, TimeoutError):
            async with asyncio.timeout(DRAIN_SECONDS):
                # A node without a quorum may have to rejoin, and has no time to lose then.
                if self._expiries and (await call_liveness(self._bus).status()).quorate:
                    while self._expiries:
                        self._became_idle.clear()
                        await self._became_idle.wait()

    def _forget_expired(self) -> None:
        while (oldest := next(iter(self._expiries), None)) and self._expiries[oldest] <= self._clock():
            del self._expiries[oldest]
