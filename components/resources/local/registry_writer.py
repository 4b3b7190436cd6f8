"""Write discoveries to the registry, with at most one transaction in flight per controller.

Retries reuse the request id, so a write is applied once. A failed comparison reloads the cache. A large discovery takes
several transactions, and of each resource only the newest value is written.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import msgspec
from covey.bus.machine import Address, Effect, Notify, Send
from covey.components.resources.messages import CallFailed, ReadStored, StoredItems, Write, Written
from covey.components.resources.settings import Settings

from .registry_cache import Resource, StoredResources, Transaction
from .supervision import ControllerSupervisor

REGISTRY = Address("registry")


class PendingWrite(msgspec.Struct):
    """An unacknowledged transaction, resent at `retry_at`."""

    id: str
    transaction: Transaction
    retry_at: float
    failures: int = 0


class PendingRead(msgspec.Struct):
    """A pending registry read, resent at `retry_at`."""

    id: str
    retry_at: float
    failures: int = 0


class RegistryWriter:
    """Keeps the registry in sync with this node's resources."""

    def __init__(self, node: int, settings: Settings, next_id: Callable[[], str]) -> None:
        self._node = node
        self._settings = settings
        self._next_id = next_id
        self._stored: StoredResources | None = None
        self._pending_read: PendingRead | None = None
        self.writes: dict[str, PendingWrite] = {}
        self._possibly_written_paths: set[str] = set()  # From abandoned or refused writes, until the next reload.

    @property
    def deadline(self) -> float | None:
        """When `tick` or `write_backlog` must run next."""
        times = [write.retry_at for write in self.writes.values()]
        if self._pending_read is not None:
            times.append(self._pending_read.retry_at)
        return min(times, default=None)

    def reload(self, now: float) -> None:
        """Reload the cache. New writes wait until it is loaded."""
        if self._pending_read is None:
            self._pending_read = PendingRead(self._next_id(), now)

    def handle_stored_items(self, message: StoredItems) -> list[Effect]:
        """Fill the cache from a registry response."""
        if self._pending_read is None or message.id != self._pending_read.id:
            return []
        self._pending_read = None
        self._possibly_written_paths.clear()
        is_first_load = self._stored is None
        self._stored = StoredResources(self._node, message.items)
        return [Notify("loaded")] if is_first_load else []

    def adopt(self, now: float, classes: Collection[str], items: Iterable[tuple[str, dict[str, Any], int]]) -> None:
        """Cache the resources of `classes`, which this node has taken over as an actor."""
        if self._stored is not None:
            self._stored.adopt(classes, items)
        if self._pending_read is not None:  # Its response may be older than the adoption.
            self._pending_read = PendingRead(self._next_id(), now)

    @property
    def is_loading(self) -> bool:
        """Whether the cache is being read again."""
        return self._pending_read is not None

    def last_value(self, path: str) -> Mapping[str, Any]:
        """Return the cached registry value of a local resource, or else the one from when it was the cluster's."""
        if self._stored is None:
            return {}
        return self._stored.value(path) or self._stored.cluster_value(path)

    def resources(self, controller: str) -> list[Resource]:
        """Return the stored resources of a controller, except those that are gone."""
        return self._stored.resources(controller) if self._stored is not None else []

    def abandon(self, now: float, controller: str) -> None:
        """Stop retrying a controller's write. It may have been applied, so the cache is reloaded."""
        if write := self.writes.pop(controller, None):
            self._reload_after(now, write)

    def _reload_after(self, now: float, write: PendingWrite) -> None:
        """Reload the cache after an abandoned or refused write. Until then, assume that its paths may be stored."""
        self._possibly_written_paths.update(path for path, _ in write.transaction.puts)
        self.reload(now)

    def _may_be_stored(self, path: str) -> bool:
        """Return whether the registry may have a resource.

        It may if the cache is not loaded or has the resource, or if a failed or unfinished write includes the resource.
        """
        if self._stored is None or self._stored.value(path) or path in self._possibly_written_paths:
            return True
        return any(path == written for write in self.writes.values() for written, _ in write.transaction.puts)

    def handle_write_result(self, now: float, message: Written) -> None:
        """Handle a transaction result."""
        name = self._controller_of_write(message.id)
        if name is None or self._stored is None:
            return
        write = self.writes.pop(name)
        if message.succeeded:
            self._stored.apply_committed(write.transaction, message.revision)
        else:
            self._reload_after(now, write)

    def handle_call_failure(self, now: float, message: CallFailed) -> None:
        """Schedule a retry of a failed registry request."""
        name = self._controller_of_write(message.id)
        pending: PendingRead | PendingWrite | None = self.writes[name] if name else None
        if self._pending_read is not None and message.id == self._pending_read.id:
            pending = self._pending_read
        if pending is not None:
            pending.failures += 1
            pending.retry_at = now + self._settings.backoff(pending.failures) * self._settings.write_jitter

    def tick(self, now: float) -> list[Effect]:
        """Send or resend the pending read."""
        if self._pending_read is None or self._pending_read.retry_at > now:
            return []
        self._pending_read.retry_at = now + self._settings.write_deadline
        return [Send(REGISTRY, ReadStored(self._pending_read.id))]

    def write_backlog(self, now: float, supervisor: ControllerSupervisor) -> list[Effect]:
        """Send the next transaction of a controller's backlog."""
        supervisor.backlog.drop_unstored(self._may_be_stored)
        write = self.writes.get(supervisor.name)
        if write is None:
            if self._stored is None or self._pending_read is not None:
                return []
            backlog = supervisor.backlog
            before = len(backlog.awaited)
            surplus = self._stored.surplus(supervisor.name, self._settings.max_gone)
            transaction = self._stored.next_transaction(backlog, supervisor.poller.resources, surplus)
            supervisor.handle_backlog_progress(now, progress=len(backlog.awaited) < before)
            if transaction is None:
                return []
            if term := supervisor.role.term:
                transaction = msgspec.structs.replace(transaction, compare=(*transaction.compare, term.guard))
            write = PendingWrite(self._next_id(), transaction, now)
            self.writes[supervisor.name] = write
        if write.retry_at > now:
            return []
        write.retry_at = now + self._settings.write_deadline
        transaction = write.transaction
        return [Send(REGISTRY, Write(write.id, transaction.compare, transaction.puts, transaction.deletes))]

    def _controller_of_write(self, write_id: str) -> str | None:
        return next((name for name, write in self.writes.items() if write.id == write_id), None)
