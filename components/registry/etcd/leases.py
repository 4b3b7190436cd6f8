"""Registry leases on etcd.

The primary keeps the deadlines, as in the embedded engine, because etcd's have whole seconds and cannot be fenced. An
etcd lease only groups the keys, so that they are deleted in one revision. To end a lease, the primary first marks its
record in a fenced write, after which revoking the etcd lease is safe for anyone.
"""

import asyncio
from typing import Any

from covey.components.interfaces.registry import LeaseResult, RevokeResult
from covey.components.registry.messages import GrantLease, LeaseQuery, RevokeLease
from covey.components.registry.requests import leases
from covey.components.registry.requests.lease_timers import LeaseTimers
from covey.errors import DiskFull

from . import layout
from .connection import EtcdLeaseNotFound
from .fence import Fence


class Leases:
    """The leases during one epoch. Each starts with its full time to live."""

    def __init__(self, fence: Fence) -> None:
        self._fence, self._etcd, self._mirror = fence, fence.etcd, fence.mirror
        self._now = asyncio.get_running_loop().time
        self._timers = LeaseTimers()
        self._timers.restart_all(self._now(), self._mirror.leases)
        self._tracked_ids = set(self._mirror.leases)

    def etcd_lease(self, lease_id: str | None) -> int:
        """Return the etcd lease for a lease id, or 0 for None. Raises LeaseNotFound."""
        if lease_id is None:
            return 0
        if lease_id not in self._mirror.leases or lease_id in self._mirror.ended_leases:
            raise leases.not_found_error(lease_id)
        return self._mirror.etcd_leases[lease_id]

    async def grant(self, request: GrantLease) -> LeaseResult:
        """Create a lease. Its id is that of the etcd lease."""
        lease = leases.grant_entry(request, self._mirror.leases, self._mirror.settings).lease
        recorded = self._mirror.outcomes.get(request.id)
        outcome = recorded and recorded[0]
        if not outcome:
            etcd_lease = await self._etcd.grant(layout.BACKING_LEASE_TTL_SECONDS)
            lease_id, record = f"{etcd_lease:016x}", layout.lease_value(lease)
            outcome, _ = await self._fence.write(
                request.id, [self._etcd.put(layout.LEASES + lease_id, record, etcd_lease)], lease=lease_id
            )
            if outcome.lease != lease_id:
                await self._etcd.revoke(etcd_lease)
        await self._fence.wait_for_mirror()
        return LeaseResult(outcome.lease, lease.ttl)

    async def revoke(self, request: RevokeLease) -> RevokeResult:
        """End a lease, and wait until its keys are deleted."""
        lease_id, mirror = request.lease, self._mirror
        await self._fence.confirm_epoch()
        if request.id not in mirror.outcomes:
            leases.revoke_entry(request, mirror.leases)
            if lease_id not in mirror.leases or not await self._mark_ended(request.id, lease_id):
                raise leases.not_found_error(lease_id)
        if lease_id in mirror.etcd_leases:
            await self._etcd.revoke(mirror.etcd_leases[lease_id])
            await self._fence.session.control_changed.until(lambda: lease_id not in mirror.etcd_leases)
        return RevokeResult(lease_id, mirror.revision)

    async def execute_query(self, request: LeaseQuery[Any]) -> Any:
        """Renew, show or list leases."""
        await self._fence.confirm_epoch()
        self._sync_timers()
        return leases.execute_query(self._now(), request, self._mirror.leases, self._timers)

    async def _mark_ended(self, request_id: str, lease_id: str) -> bool:
        """Mark a lease as ended, and return whether it still existed."""
        if lease_id not in self._mirror.leases:
            return False
        record = layout.lease_value(self._mirror.leases[lease_id], ended=True)
        try:
            await self._fence.write(
                request_id, [self._etcd.put(layout.LEASES + lease_id, record, self._mirror.etcd_leases[lease_id])]
            )
        except EtcdLeaseNotFound:
            return False
        return True

    def _sync_timers(self) -> None:
        """Start the timers of new leases, and stop those of ended ones."""
        now, table = self._now(), self._mirror.leases
        for lease_id in reversed(self._mirror.etcd_leases):
            if lease_id in self._tracked_ids:
                break
            self._tracked_ids.add(lease_id)
            if lease_id in table:
                self._timers.start(now, lease_id, table[lease_id].ttl, table)
        if len(self._tracked_ids) > 2 * len(self._mirror.etcd_leases) + layout.MAX_BATCH_OPERATIONS:
            self._tracked_ids &= self._mirror.etcd_leases.keys()
        for lease_id in self._mirror.ended_leases:
            if self._timers.remaining(now, lease_id) is not None:
                self._timers.renew(now, lease_id, 0.0)

    async def run_expiry(self) -> None:
        """End the leases that are due and delete their keys, until cancelled."""
        session, mirror = self._fence.session, self._mirror
        while True:
            await session.control_changed.until(lambda: not session.no_space)
            self._sync_timers()
            expired = [
                lease_id
                for lease_id in self._timers.pop_expired(self._now(), mirror.leases)
                if lease_id not in mirror.ended_leases
            ]
            try:
                await asyncio.gather(*(self._mark_ended("", lease_id) for lease_id in expired))
            except DiskFull:
                self._timers.expire_again(self._now(), mirror.leases)
            await self._fence.wait_for_mirror()
            if revocable := mirror.revocable_leases():
                await asyncio.gather(
                    *[
                        self._etcd.revoke(mirror.etcd_leases[lease_id])
                        for lease_id in revocable[: layout.MAX_BATCH_OPERATIONS]
                    ]
                )
                await session.control_changed.until(lambda: revocable[0] not in mirror.etcd_leases)
                continue
            self._sync_timers()
            deadline = self._timers.deadline
            await session.control_changed.wait(None if deadline is None else max(deadline - self._now(), 0.001))
