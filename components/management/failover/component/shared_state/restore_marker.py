"""Deletes the marker of a restore once all leases are over, so that a node that starts later does not wait again."""

import asyncio
import logging
from functools import partial

import covey
from covey.components.records.failover import RESTORED_KEY

from .mirror import RETRY, Mirror

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5


class RestoreMarker:
    """The marker outlasts a hold, during which an operator may define services that the backup lacks.

    It also outlasts the pause of a service that no node has claimed since, because nothing records where that runs.
    """

    def __init__(self, bus: covey.Connection, mirror: Mirror) -> None:
        self._bus = bus
        self._mirror = mirror
        self._exists = asyncio.Event()
        self._longest_lease = 0.0
        """That of any service since the restore. One that is undefined meanwhile may be defined again."""

    def changed(self) -> None:
        """Call this whenever the mirror changes."""
        mirror = self._mirror
        if mirror.restore is None:
            self._longest_lease = 0.0
            self._exists.clear()
        else:
            leases = [mirror.situation(name).longest_lease for name in mirror.definitions]
            self._longest_lease = max([self._longest_lease, *leases])
            self._exists.set()

    async def run(self) -> None:
        """Watch for markers until cancelled."""
        retry = covey.RetryDelay(*RETRY)
        while True:
            await self._exists.wait()
            await retry.until_success(self._delete_if_over, partial(log.debug, "cannot delete the marker: %s"))
            await asyncio.sleep(POLL_SECONDS)

    async def _delete_if_over(self) -> None:
        restore = self._mirror.restore
        if restore is None or restore.age < self._longest_lease or self._mirror.held:
            return
        services = map(self._mirror.situation, self._mirror.definitions)
        if any(service.state.paused and service.has_restored_owner for service in services):
            return
        is_unchanged = {"key": RESTORED_KEY, "mod_revision": restore.revision}
        await self._bus.registry.txn([is_unchanged], [{"op": "delete", "key": RESTORED_KEY}])
