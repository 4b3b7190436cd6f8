"""Registry keys that expire, and that leave a part of the registry's quota to others.

A lease for each key would use up the cluster's leases. So all processes of a user attach their keys to one lease, until
that is full or its *window* has passed. The lease lasts for the keys' lifetime plus the window.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property
from typing import Any

import covey

from .connection import connect
from .namespace import parse_url

RESULT_SHARE = 0.92
"""The used fraction of the quota from which results must wait. The alert `registry-full` fires earlier.

The size of the next result plays no part, since a large one would then wait before that alert.
"""
ETCD_QUOTA_BYTES = 2**30
"""Stands in for etcd's quota, which covey does not know. It is half of etcd's default."""
USAGE_SECONDS = 5.0
"""A process reads the registry's size this often, and whenever it has written a thousandth of the quota."""
KEY_OVERHEAD_BYTES = 550

WINDOWS_PER_LIFETIME = 20
MAX_WINDOW_SECONDS = 7 * 86_400
MAX_TTL_SECONDS = 365 * 86_400
CLOCK_ERROR_SECONDS = 120
CLOCK_WAIT_SECONDS = 2


class Store:
    """Writes the keys of one process. Threads share it without a lock, since a race costs only an extra request."""

    def __init__(self, url: str) -> None:
        self.prefix = parse_url(url)[0].key_prefix
        self._url = url
        self._leases: dict[float, tuple[str, float]] = {}  # By lifetime, a lease and the end of its window.
        self._size = 0
        self._quota = ETCD_QUOTA_BYTES
        self._written_bytes = 0
        self._usage_due_at = -math.inf

    @property
    def bus(self) -> covey.SyncConnection:
        """The connection; raises NoDaemon."""
        return connect(self._url)

    def read(self, key: str) -> covey.RegistryEntry | None:
        """Return a key's entry, if it exists."""
        try:
            return self.bus.registry.get(key)
        except covey.KeyNotFound:
            return None

    def write(
        self, values: Mapping[str, Any], lifetime: float | None, compare: Sequence[Mapping[str, object]] = ()
    ) -> bool:
        """Write keys atomically if the comparisons hold, and return whether they did. No `lifetime` means forever."""

        def attempt(lease: str | None) -> bool:
            puts = [{"op": "put", "key": key, "value": value, "lease": lease} for key, value in values.items()]
            return self.bus.registry.txn(compare, puts).succeeded

        if not lifetime:
            return attempt(None)
        lease = self._current_lease(lifetime)
        try:
            return attempt(lease)
        except covey.TooLarge, covey.LeaseNotFound:  # The lease is full, or somebody has revoked it.
            return attempt(self._current_lease(lifetime, unusable=lease))

    def require_room(self, size: int) -> None:
        """Raise QuotaExceeded if the registry is filled beyond `RESULT_SHARE`, or else count a value's `size`."""
        if covey.lease_clock() >= self._usage_due_at or self._written_bytes > self._quota / 1000:
            status = self.bus.call("registry", "status")
            self._size = status.get("size_bytes") or 0
            self._quota = status.get("quota_bytes") or ETCD_QUOTA_BYTES
            self._written_bytes = 0
            self._usage_due_at = covey.lease_clock() + USAGE_SECONDS
            if self._size > self._quota * RESULT_SHARE:  # Without writes, no lease is replaced.
                self._end_overdue_leases(self.bus.run_async(_read_time))
        if self._size > self._quota * RESULT_SHARE:
            raise covey.QuotaExceeded(
                f"the registry has no room for Celery's results, which may fill it to {RESULT_SHARE:.0%} of its quota: "
                "lower result_expires, set task_ignore_result, or raise the quota with `covey registry quota SIZE`"
            )
        self._written_bytes += size + KEY_OVERHEAD_BYTES

    @cached_property
    def _lease_prefix(self) -> str:
        """The prefix of the keys that describe this user's leases, which other users may not use.

        In a container or through SSH, the uid that the node sees differs from the process's own.
        """
        for client in self.bus.call("bus", "status")["parties"]:
            if client["name"] == self.bus.name:
                return f"{self.prefix}leases/{client['uid']}/"
        raise covey.ConnectionLost("the node has restarted")

    def _current_lease(self, lifetime: float, unusable: str = "") -> str:
        """Return the shared lease for keys of this lifetime, and replace it if necessary."""
        lease, closes_at = self._leases.get(lifetime, ("", -math.inf))
        if lease != unusable and covey.lease_clock() < closes_at:
            return lease
        window = min(max(lifetime / WINDOWS_PER_LIFETIME, 1), MAX_WINDOW_SECONDS)
        key = f"{self._lease_prefix}current/{lifetime:.0f}"
        started_at = covey.lease_clock()
        now = self.bus.run_async(_read_time)
        while True:
            entry = self.read(key)
            if entry and entry.value["lease"] != unusable and entry.value["closes_at"] > now:
                seconds_left = min(entry.value["closes_at"] - now, window)
                self._leases[lifetime] = entry.value["lease"], started_at + seconds_left
                return str(entry.value["lease"])
            self._replace_lease(guard(key, entry), now, window, lifetime)
            self._end_overdue_leases(now)

    def _replace_lease(self, unchanged: dict[str, object], now: float, window: float, lifetime: float) -> None:
        """Make a new lease the current one, unless another process is faster."""
        lease = self.bus.call("registry", "lease_grant", ttl=min(window + lifetime, MAX_TTL_SECONDS))["lease"]
        values = {
            unchanged["key"]: {"lease": lease, "closes_at": now + window},
            f"{self._lease_prefix}all/{lease}": {"ends_at": now + window + lifetime, "lifetime": window + lifetime},
        }
        puts = [{"op": "put", "key": key, "value": value, "lease": lease} for key, value in values.items()]
        try:
            if self.bus.registry.txn([unchanged], puts):
                return
        except covey.CoveyError as error:
            if not error.is_transient:  # Otherwise the write may have succeeded, and others may be using the lease.
                self.bus.call("registry", "lease_revoke", lease=lease)
            raise
        self.bus.call("registry", "lease_revoke", lease=lease)

    def _end_overdue_leases(self, now: float) -> None:
        """Correct the leases' timers, which start again with each new primary and run for at most a year."""
        for entry in self.bus.registry.ls(f"{self._lease_prefix}all/"):
            with suppress(covey.LeaseNotFound):
                if entry.value["ends_at"] + CLOCK_ERROR_SECONDS < now:
                    self.bus.call("registry", "lease_revoke", lease=entry.lease)
                elif entry.value["lifetime"] > MAX_TTL_SECONDS:
                    self.bus.call("registry", "lease_renew", lease=entry.lease)


@cache
def get_store(url: str) -> Store:
    """Return the store of a URL. Celery makes a backend for each thread or greenlet, and these share it."""
    return Store(url)


def guard(key: str, entry: covey.RegistryEntry | None) -> dict[str, object]:
    """Return a comparison that holds while a key is as it was read."""
    return {"key": key, "mod_revision": entry.mod_revision if entry else 0}


async def _read_time(bus: covey.Connection) -> float:
    """Return the time on which the nodes agree, so that a host with a wrong clock deletes no results early."""
    clock = covey.TrustedClock(bus)
    following = asyncio.create_task(clock.follow())
    try:
        await asyncio.wait_for(clock.wait_until_checked(), CLOCK_WAIT_SECONDS)
    except TimeoutError:
        raise covey.Timeout("the node has not yet compared its clock with the other nodes' clocks") from None
    finally:
        following.cancel()
    return clock.now().timestamp()
