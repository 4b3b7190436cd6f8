"""`bus.registry.watch`: list a prefix, then follow its changes through failures and compaction."""

import asyncio
import builtins
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import Any, Literal

import msgspec
from covey.bus.rpc.calls.long_polls import PollingIterator
from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay, jittered
from covey.components.interfaces.registry import Consistency, Prefix, RegistryEntry, RegistryMethods, call_registry
from covey.components.interfaces.registry_values import convert_value
from covey.errors import Compacted, CoveyError, Denied, Timeout, UsageError, WrongCluster

log = logging.getLogger(__name__)


PAGE_KEYS = 2000
"""Keys per page of a listing: about a megabyte."""

CATCH_UP_SECONDS = 0.05
"""Delay before polling a replica again that has not yet applied the revision of a listing."""

MAX_EXTRA_TIMEOUT_SECONDS = 120.0
"""The most that a watch adds to its timeout for a slow line. The largest page then arrives at under 1 Mbit/s."""


class RegistryChange(msgspec.Struct, frozen=True):
    """A change of one key at `revision`. `type` is "put" or "delete", and `value` is None after a delete."""

    type: Literal["put", "delete"]
    key: str
    value: Any
    revision: int

    def value_as[T](self, annotation: builtins.type[T]) -> T:
        """Return the value as a type such as `int`, `list[str]` or a model; raises Malformed if it does not fit.

        A string that does not fit is converted if it spells a value that does, as "false" and "8" do.
        """
        return convert_value(self.key, self.value, annotation)


class RegistryBatch(msgspec.Struct, frozen=True):
    """The changes that bring a copy of the watched keys up to `revision`.

    With `is_listing`, `changes` has a put for every existing key and replaces the copy.
    """

    changes: list[RegistryChange]
    revision: int
    is_listing: bool = False

    @classmethod
    def of_entries(cls, entries: Iterable[RegistryEntry], revision: int = 0) -> RegistryBatch:
        """Return the result of a read as a listing."""
        return cls([RegistryChange("put", each.key, each.value, each.mod_revision) for each in entries], revision, True)


def to_prefix(prefix: str | Sequence[str]) -> Prefix:
    """Return one or more prefixes as the registry's methods take them."""
    return tuple(prefix) if isinstance(prefix, Sequence) and not isinstance(prefix, str) else prefix


async def read_listing(
    registry: RegistryMethods, prefix: Prefix, consistency: Consistency = "linear", after: str = ""
) -> tuple[list[RegistryEntry], int]:
    """Return the sorted entries whose keys come after `after`, and the one revision that they reflect."""
    page = await registry.ls(prefix=prefix, consistency=consistency, after=after, limit=PAGE_KEYS)
    revision = page.revision
    entries = {entry.key: entry for entry in page.items}
    while page.more:
        page = await registry.ls(prefix=prefix, consistency=consistency, after=page.items[-1].key, limit=PAGE_KEYS)
        entries.update((entry.key, entry) for entry in page.items)
    # Each page has its own revision. Replaying the changes since the first page makes them consistent.
    while revision < page.revision:
        batch = await registry.watch(prefix=prefix, from_revision=revision + 1, wait=0.0)
        if batch.to == revision:
            await asyncio.sleep(CATCH_UP_SECONDS)
        for event in batch.events:
            if event.type == "put":
                entries[event.key] = RegistryEntry(event.key, event.value, event.revision, event.lease or None)
            else:
                entries.pop(event.key, None)
        revision = batch.to
    return [entries[key] for key in sorted(entries) if key > after], revision


class RegistryWatch(PollingIterator[RegistryChange]):
    """An async iterator over the `RegistryChange`s under a prefix, created by `bus.registry.watch`.

    One task at a time may iterate. Cancelling its wait ends the poll and loses no change. The iteration ends with
    `close`, the end of an `async with` block, or the connection. `poll` is the duration of the next long poll in
    seconds, and may be changed.
    """

    def __init__(
        self,
        bus: Client,
        prefix: str | Sequence[str],
        *,
        poll: float = 20.0,
        timeout: float = 10.0,
        retry: RetryDelay | None = None,
        keep_retrying: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__()
        self.poll = poll
        self._bus = bus
        self._prefix = to_prefix(prefix)
        self._timeout = timeout
        self._extra_timeout = 0.0
        self._retry = retry or RetryDelay(1.0, 8.0)
        self._keep_retrying = keep_retrying
        self._cluster_id = ""
        self._revision: int | None = None  # None means that the next request is a listing.
        self._pending: deque[RegistryChange] = deque()
        self._mod_revisions: dict[str, int] = {}  # The keys that exist once `_pending` has been delivered.

    async def _next_item(self) -> RegistryChange:
        while self._is_closed or not self._pending:
            batch = await self._unless_closed(self._next_batch)
            if batch is None:
                raise StopAsyncIteration
            self._pending.extend(self._diff_listing(batch) if batch.is_listing else batch.changes)
            for change in self._pending:
                if change.type == "put":
                    self._mod_revisions[change.key] = change.revision
                else:
                    self._mod_revisions.pop(change.key, None)
        return self._pending.popleft()

    async def batches(self) -> AsyncIterator[RegistryBatch]:
        """Iterate over `RegistryBatch`es instead of single changes. The first is a listing, even if it is empty.

        A copy that applies whole batches never shows half of a transaction.
        """
        while (batch := await self._unless_closed(self._next_batch)) is not None:
            yield batch

    def _diff_listing(self, listing: RegistryBatch) -> list[RegistryChange]:
        """Return the changes from what was delivered so far to a listing."""
        deleted = self._mod_revisions.keys() - {change.key for change in listing.changes}
        puts = [change for change in listing.changes if self._mod_revisions.get(change.key) != change.revision]
        return puts + [RegistryChange("delete", key, None, listing.revision) for key in sorted(deleted)]

    async def _next_batch(self) -> RegistryBatch | None:
        """Return a listing or a batch with changes, retrying after failures. Return None at the end."""
        now = asyncio.get_running_loop().time
        while not self._bus.closed:
            due_at = now()
            try:
                self._follow_cluster()
                if self._revision is None:
                    batch = await self._list()
                else:
                    # One change completes the polls of all nodes, which without jitter would then expire together.
                    wait = jittered(self.poll)
                    due_at += wait
                    batch = await self._poll(self._revision, wait)
                    self._retry.reset()
            except UsageError, Denied:
                raise
            except CoveyError as error:
                self._bus.binding.check_not_left()
                log.debug("cannot watch %s: %s", self._prefix, error)
                if isinstance(error, Timeout):
                    self._allow_for_delay(now() - due_at)
                if not await self._recover(error):
                    break
            else:
                self._allow_for_delay(now() - due_at)
                self._revision = batch.revision
                self._cluster_id = self._cluster_id or self._bus.node.cluster_id
                if batch.changes or batch.is_listing:
                    return batch
        return None

    def _allow_for_delay(self, seconds: float) -> None:
        """Give the next request twice the delay of the last. With a fixed timeout, a slow one would repeat forever."""
        self._extra_timeout = min(max(2 * seconds - self._timeout, 0.0), MAX_EXTRA_TIMEOUT_SECONDS)

    def _follow_cluster(self) -> None:
        """Start over if the node has moved. An empty id is no move: a restarted broker has none at first."""
        cluster_id = self._bus.node.cluster_id
        if cluster_id and self._cluster_id not in ("", cluster_id):
            # Revisions of different clusters cannot be compared, so every key counts as changed.
            self._revision = None
            self._mod_revisions = dict.fromkeys(self._mod_revisions, 0)
        self._cluster_id = cluster_id or self._cluster_id

    async def _recover(self, error: CoveyError) -> bool:
        """Prepare the next attempt after a failed request, and return whether to make one."""
        was_polling = self._revision is not None
        self._follow_cluster()  # Learn the cluster's id now, or a move during the delay would go unnoticed.
        if isinstance(error, Compacted | WrongCluster):
            self._revision = None
        if not (self._bus.closed or (was_polling and isinstance(error, Compacted))):
            await self._retry.wait()
        return self._keep_retrying()

    async def _list(self) -> RegistryBatch:
        """Read all keys as of one revision."""
        return RegistryBatch.of_entries(*await read_listing(self._registry(self._timeout), self._prefix))

    async def _poll(self, revision: int, wait: float) -> RegistryBatch:
        """Wait up to `wait` seconds for changes after `revision`."""
        registry = self._registry(wait + self._timeout)
        response = await registry.watch(prefix=self._prefix, from_revision=revision + 1, wait=wait)
        changes = [RegistryChange(event.type, event.key, event.value, event.revision) for event in response.events]
        return RegistryBatch(changes, response.to)

    def _registry(self, timeout: float) -> RegistryMethods:
        return call_registry(self._bus, timeout=timeout + self._extra_timeout, cluster=self._cluster_id)
