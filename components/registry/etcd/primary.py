"""What the primary does on etcd during one epoch: it executes requests, and cleans up after them."""

import asyncio
import secrets
import weakref
from itertools import islice
from typing import Any

from covey.bus.rpc.client import Client
from covey.components.interfaces.registry import AppendResult, WriteResult
from covey.components.registry import messages
from covey.components.registry.messages import RegistryRequest
from covey.components.registry.requests import leases, validation
from covey.components.registry.requests.held_locks import check_lock_request
from covey.components.registry.requests.job_admission import JobAdmission
from covey.components.registry.requests.scoped_ids import with_first_id
from covey.components.registry.state.entries import Transaction
from covey.errors import DiskFull, LeaseNotFound, ReadOnly, StaleEpoch, UsageError

from . import large_writes, layout
from .connection import EtcdLeaseNotFound
from .faults import Fault
from .fence import Fence
from .layout import EntryHeader, PrimaryRecord
from .leases import Leases
from .servers import Servers
from .session import Session
from .slices import SlicedReads, take_snapshot
from .watches import Watches

CLEANUP_INTERVAL_SECONDS = 5.0
"""Seconds between deletions of the system entries that are no longer retained."""

GROUP_NOT_FORMED = "the group sys.registry has not formed yet"


class Primary:
    """The primary's work in one epoch."""

    def __init__(self, session: Session, bus: Client) -> None:
        self.fence = Fence(session)
        self.servers = Servers(self.fence, bus)
        self.leases = Leases(self.fence)
        self.watches = Watches(self.fence)
        self._session, self._etcd, self._mirror = session, session.etcd, session.mirror
        self._reads = SlicedReads(session.mirror.settings)
        self._job_admission = JobAdmission()
        self._gate = large_writes.ReservedKeyGate()
        self._slot_locks: weakref.WeakValueDictionary[tuple[str, str], asyncio.Lock] = weakref.WeakValueDictionary()

    async def execute(self, request: RegistryRequest[Any]) -> Any:
        """Return the result of a request. Raises CoveyError, or Fault if etcd fails."""
        request = with_first_id(request, self._mirror.outcomes.__contains__)
        match request:
            case messages.Transact():
                return await self._transact(request)
            case messages.Watch():
                return await self.watches.watch(request)
            case messages.AppendSystem():
                return await self._append_system_entry(request)
            case messages.GrantLease():
                self._check_writable(request.id)
                return await self.leases.grant(request)
            case messages.RevokeLease():
                self._check_writable(request.id)
                return await self.leases.revoke(request)
            case messages.LeaseQuery():
                return await self.leases.execute_query(request)
            case messages.ChangeServers():
                return await self.servers.change(request)
            case messages.StoreQuery():
                await self.fence.confirm_epoch()
                return await self._reads.query(self._mirror, request, self.fence.epoch)
            case messages.Backup():
                await self.fence.confirm_epoch()
                return await take_snapshot(self._mirror)
        raise UsageError(f"unsupported registry request {type(request).__name__}")

    def _check_writable(self, request_id: str, system: bool = False) -> None:
        if request_id in self._mirror.outcomes:
            return
        if self._session.no_space:
            raise self._session.no_space.to_error()
        if not (self._session.writable or system):
            raise ReadOnly(f"writes are closed: {GROUP_NOT_FORMED}", "reads are available; try again in a moment")

    async def _transact(self, request: messages.Transact) -> WriteResult:
        body, _ = validation.transaction_entry(request)
        self._check_writable(request.id, request.system)
        if not large_writes.writes_reserved(body):
            return await self._write(request, body)
        large = large_writes.is_large(body)
        async with self._gate.enter(exclusive=large):
            if large:
                await self.fence.wait_for_mirror()
            return await self._write(request, body, large)

    async def _write(self, request: messages.Transact, body: Transaction, large: bool = False) -> WriteResult:
        etcd, mirror = self._etcd, self._mirror
        then: list[Any] = []
        otherwise: list[Any] = []
        if request.id not in mirror.outcomes:
            if isinstance(request, messages.LeasedTransact):
                leases.check_attachments(request, mirror.leases)
                check_lock_request(request, mirror)
            elif isinstance(request, messages.AddJob):
                self._job_admission.admit(mirror, body, request.follow_up, mirror.index + 1)
            try:
                then, otherwise = self._to_etcd_operations(request, body)
            except LeaseNotFound:
                await self.fence.confirm_epoch()  # A newer primary may have granted the lease.
                raise
        compared = large_writes.undecided_comparisons(body.compare, mirror) if large else body.compare
        compare = [etcd.modified_at(layout.KEYS + key, self._etcd_revision(item)) for key, item in compared]
        if large:
            then, otherwise = large_writes.nest_operations(then), large_writes.nest_operations(otherwise)
        try:
            outcome, revision = await self.fence.write(request.id, then, compare, otherwise, since=request.since)
        except EtcdLeaseNotFound:
            await self.fence.confirm_epoch()
            lease_ids = [item.lease for item in (*request.then, *request.otherwise) if item.lease]
            raise leases.not_found_error(
                next((lease_id for lease_id in lease_ids if lease_id not in mirror.leases), lease_ids[0])
            ) from None
        return WriteResult(revision, outcome.succeeded)

    def _etcd_revision(self, revision: int) -> int:
        """Convert a compared revision. One that etcd cannot have issued becomes -1, which matches no key."""
        etcd_revision = revision - self._mirror.offset
        return revision and (etcd_revision if 0 < etcd_revision < 1 << 63 else -1)

    def _to_etcd_operations(self, request: messages.Transact, body: Transaction) -> tuple[list[Any], list[Any]]:
        etcd = self._etcd
        then, otherwise = (
            [
                etcd.delete(layout.KEYS + key)
                if value is None
                else etcd.put(layout.KEYS + key, layout.to_json(value), self.leases.etcd_lease(operation.lease))
                for operation, (key, value) in zip(branch, packed, strict=True)
            ]
            for branch, packed in ((request.then, body.then), (request.otherwise, body.otherwise))
        )
        return then, otherwise

    async def _append_system_entry(self, request: messages.AppendSystem) -> AppendResult:
        validation.system_entry(request)
        epoch = self.fence.epoch
        if request.epoch != epoch and request.id not in self._mirror.outcomes:
            raise StaleEpoch(
                f"the entry belongs to epoch {request.epoch}, but the current epoch is {epoch}", epoch=epoch
            )
        header = EntryHeader(request.kind, request.slot, epoch, request.keep, self._mirror.offset)
        name = layout.entry_name(request.kind, secrets.token_hex(12))
        # The lock keeps the entries of a slot in order.
        async with self._slot_locks.setdefault((request.kind, request.slot), asyncio.Lock()):
            put = self._etcd.put(name, layout.entry_value(header, request.body))
            outcome, index = await self.fence.write(request.id, [put])
        return AppendResult(index, outcome.epoch)

    # --- background tasks ---

    async def answer_challenges(self) -> None:
        """Show the other servers that this primary is alive, until cancelled."""
        mirror = self._mirror
        while True:
            await self._session.control_changed.until(lambda: mirror.challenge_revision)
            seen = mirror.challenge_revision
            await self.fence.apply(self._etcd.delete(layout.CHALLENGE))
            await self._session.control_changed.until(lambda: mirror.challenge_revision != seen)  # noqa: B023

    async def maintain(self) -> None:
        """Publish this primary's state and delete old records, until cancelled."""
        session, now = self._session, asyncio.get_running_loop().time
        cleaned_at = now()
        while True:
            before = (self._mirror.revision, session.writable)
            await session.control_changed.until(lambda: not session.no_space)
            try:
                await self._publish_primary_record()
                await self.servers.reconcile()
                await self._evict_request_records()
                if now() >= cleaned_at + CLEANUP_INTERVAL_SECONDS:
                    cleaned_at = now()
                    await self._delete_obsolete_entries()
            except DiskFull:
                continue
            except Fault as fault:
                session.record_space_fault(fault)
            if before == (self._mirror.revision, session.writable):
                await session.control_changed.wait(CLEANUP_INTERVAL_SECONDS)

    async def _publish_primary_record(self) -> None:
        session, election_key = self._session, self._mirror.election_key
        record = PrimaryRecord(session.node, session.writable)
        if election_key is not None and election_key.record != record:
            await self.fence.write("", [self._etcd.put(layout.PRIMARY, layout.encode(record), session.lease)])
            await self.fence.wait_for_mirror()

    async def _evict_request_records(self) -> None:
        """Delete the oldest request records beyond the deduplication window."""
        etcd, mirror = self._etcd, self._mirror
        while len(mirror.outcomes) >= mirror.settings.max_request_ids + layout.MAX_BATCH_OPERATIONS:
            oldest = list(islice(mirror.outcomes.items(), layout.MAX_BATCH_OPERATIONS))
            evicted_index = max(oldest[-1][1][1] + mirror.offset, mirror.evicted_index)
            deletes = [etcd.delete(layout.REQUESTS + request_id) for request_id, _ in oldest]
            await self.fence.write("", [*deletes, etcd.put(layout.FORGOTTEN, b"%d" % evicted_index)])
            await self.fence.wait_for_mirror()

    async def _delete_obsolete_entries(self) -> None:
        while names := list(islice(self._mirror.obsolete_entries, layout.MAX_BATCH_OPERATIONS)):
            await self.fence.write("", [self._etcd.delete(name) for name in names])
            await self.fence.wait_for_mirror()
