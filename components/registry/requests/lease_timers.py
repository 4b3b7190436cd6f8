"""The primary's deadlines for leases, on its own monotonic clock. Pure: no I/O.

A new primary cannot know when its predecessor last renewed a lease, so it gives each lease its full time to live. A
renewal is acknowledged only after a majority confirms the primary, so every acknowledged renewal was sent before the
next primary was elected. A change of primary therefore never shortens a lease (INV-35).
"""

import heapq

from covey.components.registry.settings import MAX_KEYS_PER_LEASE
from covey.components.registry.state.lease_table import LeaseTable

MAX_EXPIRIES_PER_ENTRY = 256


class LeaseTimers:
    """Deadlines by lease id. A lease without one has expired, although its removal may not be committed yet."""

    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}
        # Renewals do not update the heap, so a deadline in it may be early, but never late.
        self._heap: list[tuple[float, str]] = []

    @property
    def deadline(self) -> float | None:
        """When `pop_expired` must be called next."""
        return self._heap[0][0] if self._heap else None

    def restart_all(self, now: float, leases: LeaseTable) -> None:
        """Give every lease its full time to live."""
        self._deadlines = {lease_id: now + leases[lease_id].ttl for lease_id in leases}
        self._rebuild_heap()

    def clear(self) -> None:
        """Forget all deadlines."""
        self._deadlines, self._heap = {}, []

    def start(self, now: float, lease_id: str, ttl: float, leases: LeaseTable) -> None:
        """Track a new lease."""
        self._deadlines[lease_id] = now + ttl
        heapq.heappush(self._heap, (now + ttl, lease_id))
        if len(self._heap) > 2 * len(leases) + MAX_EXPIRIES_PER_ENTRY:  # Most of the heap belongs to revoked leases.
            self._deadlines = {
                other_id: deadline for other_id, deadline in self._deadlines.items() if other_id in leases
            }
            self._rebuild_heap()

    def renew(self, now: float, lease_id: str, ttl: float) -> None:
        """Restart the time to live of a lease that has not expired."""
        self._deadlines[lease_id] = now + ttl

    def remaining(self, now: float, lease_id: str) -> float | None:
        """Return the seconds until a lease expires, or None if it has."""
        deadline = self._deadlines.get(lease_id)
        return None if deadline is None or deadline <= now else deadline - now

    def pop_expired(self, now: float, leases: LeaseTable) -> tuple[str, ...]:
        """Return expired leases, each only once, and no more than one entry can remove without a long pause."""
        expired: list[str] = []
        key_count = 0
        while self._heap and self._heap[0][0] <= now and len(expired) < MAX_EXPIRIES_PER_ENTRY:
            _, lease_id = heapq.heappop(self._heap)
            if self._deadlines[lease_id] > now:
                heapq.heappush(self._heap, (self._deadlines[lease_id], lease_id))
                continue
            del self._deadlines[lease_id]
            if lease_id in leases:
                expired.append(lease_id)
                key_count += leases.key_count(lease_id)
                if key_count >= MAX_KEYS_PER_LEASE:
                    break
        return tuple(expired)

    def expire_again(self, now: float, leases: LeaseTable) -> None:
        """Make the expired leases due again, because the entries that removed them were rolled back."""
        self._deadlines = {lease_id: self._deadlines.get(lease_id, now) for lease_id in leases}
        self._rebuild_heap()

    def _rebuild_heap(self) -> None:
        self._heap = sorted((deadline, lease_id) for lease_id, deadline in self._deadlines.items())
