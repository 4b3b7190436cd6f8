"""Shows that this node has taken a lock itself, since its host booted.

A lock's value is only a node's name. A rebuilt or cloned host can have that name while the first one is cut off and
still runs the service. So a node *signs* a lease before it takes a lock under it: it attaches a key that names the
node's definition and the host's boot. A lock is thus never without its signature, and both end together.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import covey
from covey.components.interfaces.registry import call_registry
from covey.components.management.failover.model.messages import TAKERS
from covey.components.records.guard_files import GUARD_DIRECTORY, started_services

READ_TIMEOUT_SECONDS = 3.0


class Taker:
    """This node, on the present boot of its host."""

    def __init__(self, context: covey.ComponentContext) -> None:
        self.definition_id = context.local.definition_id
        self._bus = context.bus
        self._guard_directory = Path(context.local.state_dir, GUARD_DIRECTORY)
        self._signature = {"definition_id": self.definition_id, "boot_id": covey.read_host_boot_id()}
        self._examined: dict[str, tuple[str, bool]] = {}
        """By service: the lease of the last lock that was examined, and whether this node has taken that lock."""

    @asynccontextmanager
    async def signed_lease(self, service: str, ttl: float) -> AsyncIterator[str]:
        """Yield the id of a new lease, for a service's lock to adopt. The lease is revoked if the block fails."""
        lease = self._bus.lease(ttl)
        await lease.acquire()
        try:
            await lease.put(TAKERS + lease.id, self._signature)
            self._examined[service] = lease.id, True
            yield lease.id
        except BaseException:
            await lease.release()
            raise
        await lease.abandon()

    async def has_taken(self, service: str, holder: covey.LockHolder, *, has_run: bool) -> bool:
        """Return whether this node has taken a lock that has its name. Raises CoveyError.

        `has_run` means that a guard of this node has reported the service as running.
        """
        lease, has_taken = self._examined.get(service, ("", False))
        if lease != holder.lease:
            has_taken = await self._examine(service, holder.lease, has_run)
            self._examined[service] = holder.lease, has_taken
        return has_taken

    def forget(self, service: str) -> None:
        self._examined.pop(service, None)

    async def _examine(self, service: str, lease: str, has_run: bool) -> bool:
        try:
            entry = await call_registry(self._bus, timeout=READ_TIMEOUT_SECONDS).get(key=TAKERS + lease)
        except covey.KeyNotFound:
            # Releases before 0.8.0 stored no signature, and a lock outlasts an upgrade. This node has taken such a
            # lock if its guard has reported the service as running, or has started it since the host booted.
            return has_run or service in await asyncio.to_thread(started_services, self._guard_directory)
        return bool(entry.value == self._signature)
