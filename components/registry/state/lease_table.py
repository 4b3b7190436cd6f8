"""The replicated part of leases: their owners, times to live and attached keys. Pure: no I/O.

Deadlines are not replicated. Only the primary tracks them, in `LeaseTimers`.
"""

from collections.abc import Iterator

import msgspec

from .sorted_map import SortedMap


class Lease(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lease of `ttl` seconds, granted to user `uid` with `role` on `node`. A `single_use` one ends with its key."""

    ttl: float
    uid: int
    role: int
    node: int
    single_use: bool = False


LeaseRow = tuple[str, Lease, list[str]]
"""A lease's id, the lease and its keys in order, as stored in a snapshot."""


def lease_id_at(index: int) -> str:
    """Return the id of the lease that log entry `index` grants. Indexes never repeat, even after a restore."""
    return f"{index:016x}"


class LeaseTable:
    """Leases by id, in the order in which they were granted. A key is attached to at most one."""

    def __init__(self) -> None:
        self._leases: dict[str, Lease] = {}
        # Unlike a set, a dict of strings is not traversed by the garbage collector.
        self._keys: dict[str, dict[str, None]] = {}
        self._unshared: set[str] = set()  # The leases whose keys are not shared with a copy.
        self.attached: SortedMap[str] = SortedMap()  # The lease id of each key.

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, lease_id: str) -> bool:
        return lease_id in self._leases

    def __iter__(self) -> Iterator[str]:
        return iter(self._leases)

    def __getitem__(self, lease_id: str) -> Lease:
        return self._leases[lease_id]

    def keys_of(self, lease_id: str) -> list[str]:
        """Return a lease's keys in order."""
        return sorted(self._keys[lease_id])

    def key_count(self, lease_id: str) -> int:
        """Return the number of keys attached to a lease."""
        return len(self._keys[lease_id])

    def rows(self) -> Iterator[LeaseRow]:
        """Yield the whole table in a deterministic order."""
        return ((lease_id, lease, self.keys_of(lease_id)) for lease_id, lease in self._leases.items())

    def copy(self) -> LeaseTable:
        """Return an independent table. A lease's keys are copied only when either table changes them."""
        other = LeaseTable()
        other._leases, other._keys, other.attached = self._leases.copy(), self._keys.copy(), self.attached.copy()
        self._unshared.clear()
        return other

    def add(self, lease_id: str, lease: Lease) -> None:
        """Add a lease without keys."""
        self._leases[lease_id], self._keys[lease_id] = lease, {}

    def remove(self, lease_id: str) -> list[str]:
        """Remove a lease and return the keys that were attached to it."""
        keys = sorted(self._keys.pop(lease_id))
        del self._leases[lease_id]
        self._unshared.discard(lease_id)
        for key in keys:
            self.attached.pop(key)
        return keys

    def attach(self, key: str, lease_id: str) -> None:
        """Attach a key that has no lease."""
        self._unshared_keys(lease_id)[key] = None
        self.attached.put(key, lease_id)

    def detach(self, key: str) -> str | None:
        """Detach a key and return the id of the lease that it had, if any."""
        if (lease_id := self.attached.pop(key)) is not None:
            del self._unshared_keys(lease_id)[key]
        return lease_id

    def _unshared_keys(self, lease_id: str) -> dict[str, None]:
        if lease_id not in self._unshared:
            self._keys[lease_id] = self._keys[lease_id].copy()
            self._unshared.add(lease_id)
        return self._keys[lease_id]
