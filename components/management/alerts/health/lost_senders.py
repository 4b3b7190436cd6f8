"""After a recovery of the registry, find the rows whose cluster-wide alerts may be open without any node knowing it.

Each node ends the lost alerts that it has sent, and then stores a `SenderReport`. If no report is missing, no alert is
in doubt. Otherwise the rows of each class's first listing after the recovery are. That listing is stored too, so that
the next evaluating node does not take a newer row for an old one.
"""

import asyncio
from collections.abc import Collection

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import Operation, call_registry
from covey.components.management.alerts.conditions.sent_alerts import are_all_lists_kept, read_reports

FIRST_LISTINGS_PREFIX = "/alerts/first-listings/"

REPORT_WAIT_SECONDS = 180.0
"""How long the evaluating node waits for the other nodes to return and report."""


class _FirstListing(msgspec.Struct, frozen=True):
    recovered_at: int
    ids: list[str]


class LostSenders:
    """`doubted_ids` has the ids of the rows in doubt, for each class that has been decided since the last recovery."""

    def __init__(self, bus: Client) -> None:
        self.doubted_ids: dict[str, frozenset[str]] = {}
        self._bus = bus
        self._clock = asyncio.get_running_loop().time
        self._recovered_at = 0
        self._wait_until = 0.0

    def set_recovery(self, recovered_at: int) -> None:
        """Note the time of a recent recovery, or 0."""
        if recovered_at != self._recovered_at:
            self._recovered_at = recovered_at
            self.doubted_ids = {}
            self._wait_until = self._clock() + REPORT_WAIT_SECONDS

    async def decide(self, cls: str, ids: Collection[str], recovered_at: int) -> bool:
        """Try to decide a class, given a listing that began after a recovery. Raises CoveyError.

        Return whether `doubted_ids` has changed.
        """
        if not recovered_at or cls in self.doubted_ids:
            return False
        first_ids = await self._first_listing(cls, _FirstListing(recovered_at, sorted(ids)))
        is_known = are_all_lists_kept(await read_reports(self._bus), recovered_at)
        if recovered_at != self._recovered_at or (not is_known and self._clock() < self._wait_until):
            return False
        self.doubted_ids = self.doubted_ids | {cls: frozenset(() if is_known else first_ids)}
        return True

    async def _first_listing(self, cls: str, current: _FirstListing) -> list[str]:
        key = FIRST_LISTINGS_PREFIX + cls
        for item in await read_prefix(self._bus, FIRST_LISTINGS_PREFIX):
            if item.key == key and (stored := item.value_as(_FirstListing)).recovered_at == current.recovered_at:
                return stored.ids
        await call_registry(self._bus).txn(then=(Operation("put", key, msgspec.to_builtins(current)),))
        return current.ids
