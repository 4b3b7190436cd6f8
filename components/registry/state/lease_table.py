"""The replicated part of leases: their owners, times to live and attached keys. Pure: no I/O.

Deadlines are not replicated. Only the primary tracks them, in `LeaseTimers`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec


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

    def __init__(self, rows: Iterable[LeaseRow] = ()) -> None:
        self._leases: dict[str, Lease] = {}
        self._keys: dict[str, set[str]] = {}
        self.attached: dict[str, str] = {}  # The lease id of each key.
        for lease_id, lease, keys in rows:
            self.add(lease_id, lease)
            for key in keys:
                self.attach(key, lease_id)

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

    def rows(self) -> list[LeaseRow]:
        """Return the whole table in a deterministic order."""
        return [(lease_id, lease, self.keys_of(lease_id)) for lease_id, lease in self._leases.items()]

    def add(self, lease_id: str, lease: Lease) -> None:
        """Add a lease without keys."""
        self._leases[lease_id], self._keys[lease_id] = lease, set()

    def remove(self, lease_id: str) -> list[str]:
        """Remove a lease and return the keys that were attached to it."""
        keys = sorted(self._keys.pop(lease_id))
        del self._leases[lease_id]
        for key in keys:
            del self.attached[key]
        return keys

    def attach(self, key: str, lease_id: str) -> None:
        """Attach a key that has no lease."""
        self._keys[lease_id].add(key)
        self.attached[key] = lease_id

    def detach(self, key: str) -> str | None:
        """Detach a key and return the id of the lease that it had, if any."""
        if (lease_id := self.attached.pop(key, None)) is not None:
            self._keys[lease_id].remove(key)
        return lease_id
