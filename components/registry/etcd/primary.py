"""What the primary does on etcd during one epoch: it executes requests, and cleans up after them."""

from __future__ import annotations

import asyncio
import secrets
import weakref
from itertools import islice
from typing import Any

from ....bus.rpc.client import Client
from ....errors import DiskFull, LeaseNotFound, ReadOnly, StaleEpoch
from .. import messages
from ..messages import Question
from ..raft.replay import encode_snapshot
from ..requests import leases, queries, validation
from ..state import records
from ..state.entries import Transacted
from . import large_writes, layout
from .connection import LeaseGone
from .faults import Fault
from .fence import Fence
from .layout import EntryHead, Office
from .leases import Leases
from .servers import Servers
from .session import Session
from .watches import Watches

TIDY = 5.0
"""Seconds between deletions of the system entries that are no longer retained."""

NOT_OPEN = "the group sys.registry has not formed yet"


class Primary:
    """The primary's work in one epoch."""

    def __init__(self, session: Session, bus: Client) -> None:
        self.fence = Fence(session)
        self.servers = Servers(self.fence, bus)
        self.leases = Leases(self.fence)
        self.watches = Watches(self.fence)
        self._session, self._etcd, self._mirror = session, session.etcd, session.mirror
        self._gate = large_writes.Gate()
        self._slots: weakref.WeakValueDictionary[tuple[str, str], asyncio.Lock] = weakref.WeakValueDictionary()

    async def execute(self, question: Question) -> Any:
        """Return the result of a request. Raises CoveyError, or Fault if etcd fails."""
        match question:
            case messages.Transact():
                return await self._transact(question)
            case messages.Watch():
                return await self.watches.watch(question)
            case messages.AppendSystem():
                return await self._append(question)
            case messages.GrantLease():
                self._check_open(question.id)
                return await self.leases.grant(question)
            case messages.RevokeLease():
                self._check_open(question.id)
                return await self.leases.revoke(question)
            case messages.RenewLease() | messages.ShowLease() | messages.ListLeases():
                return await self.leases.read(question)
            case messages.ChangeServers():
                return await self.servers.change(question)
            case messages.Get() | messages.List() | messages.ListSystem():
                await self.fence.confirm()
                return queries.read(self._mirror, question, self.fence.epoch, self._mirror.settings.list_bytes)
        assert isinstance(question, messages.Backup)
        await self.fence.confirm()
        return encode_snapshot(self._mirror, records.START)

    def _check_open(self, id: str, system: bool = False) -> None:
        if id in self._mirror.outcomes:
            return
        if self._session.no_space:
            raise self._session.no_space.error()
        if not (self._session.writable or system):
            raise ReadOnly(f"writes are closed: {NOT_OPEN}", "reads are available; try again in a moment")

    async def _transact(self, question: messages.Transact) -> dict[str, Any]:
        body, _ = validation.transaction(question)
        self._check_open(question.id, question.system)
        if not large_writes.writes_reserved(body):
            return await self._write(question, body)
        large = large_writes.is_large(body)
        async with self._gate.enter(alone=large):
            if large:
                await self.fence.caught_up()
            return await self._write(question, body, large)

    async def _write(self, question: messages.Transact, body: Transacted, large: bool = False) -> dict[str, Any]:
        etcd, mirror = self._etcd, self._mirror
        then: list[Any] = []
        otherwise: list[Any] = []
        if question.id not in mirror.outcomes:
            if isinstance(question, messages.LeasedTransact):
                leases.check_attachments(question, mirror.leases)
            try:
                then, otherwise = self._operations(question, body)
            except LeaseNotFound:
                await self.fence.confirm()  # A newer primary may have granted the lease.
                raise
        compared = large_writes.undecided(body.compare, mirror) if large else body.compare
        compare = [etcd.modified_at(layout.KEYS + key, self._etcd_revision(one)) for key, one in compared]
        if large:
            then, otherwise = large_writes.nested(then), large_writes.nested(otherwise)
        try:
            outcome, revision = await self.fence.write(question.id, then, compare, otherwise, since=question.since)
        except LeaseGone:
            await self.fence.confirm()
            named = [one.lease for one in (*question.then, *question.otherwise) if one.lease]
            raise leases.not_found(next((id for id in named if id not in mirror.leases), named[0])) from None
        return {"revision": revision, "succeeded": outcome.succeeded}

    def _etcd_revision(self, revision: int) -> int:
        """Convert a compared revision. One that etcd cannot have issued becomes -1, which matches no key."""
        own = revision - self._mirror.offset
        return revision and (own if 0 < own < 1 << 63 else -1)

    def _operations(self, question: messages.Transact, body: Transacted) -> tuple[list[Any], list[Any]]:
        etcd = self._etcd
        then, otherwise = (
            [
                etcd.delete(layout.KEYS + key)
                if value is None
                else etcd.put(layout.KEYS + key, layout.to_json(value), self.leases.etcd_lease(asked.lease))
                for asked, (key, value) in zip(branch, packed, strict=True)
            ]
            for branch, packed in ((question.then, body.then), (question.otherwise, body.otherwise))
        )
        return then, otherwise

    async def _append(self, question: messages.AppendSystem) -> dict[str, Any]:
        validation.system_entry(question)
        epoch = self.fence.epoch
        if question.epoch != epoch and question.id not in self._mirror.outcomes:
            raise StaleEpoch(
                f"the entry belongs to epoch {question.epoch}, but the current epoch is {epoch}", epoch=epoch
            )
        head = EntryHead(question.kind, question.slot, epoch, question.keep, self._mirror.offset)
        name = layout.entry_name(question.kind, secrets.token_hex(12))
        async with self._slots.setdefault((question.kind, question.slot), asyncio.Lock()):  # keeps a slot's order
            put = self._etcd.put(name, layout.entry_value(head, question.body))
            outcome, index = await self.fence.write(question.id, [put])
        return {"index": index, "epoch": outcome.epoch}

    # --- duties ---

    async def answer_challenges(self) -> None:
        """Show the other servers that this primary is alive, until cancelled."""
        mirror = self._mirror
        while True:
            await self._session.control.until(lambda: mirror.challenged)
            seen = mirror.challenged
            await self.fence.apply(self._etcd.delete(layout.CHALLENGE))
            await self._session.control.until(lambda: mirror.challenged != seen)  # noqa: B023

    async def maintain(self) -> None:
        """Publish this primary's state and delete old records, until cancelled."""
        session, now = self._session, asyncio.get_running_loop().time
        tidied = now()
        while True:
            before = (self._mirror.revision, session.writable)
            await session.control.until(lambda: not session.no_space)
            try:
                await self._publish()
                await self.servers.reconcile()
                await self._forget()
                if now() >= tidied + TIDY:
                    tidied = now()
                    await self._tidy()
            except DiskFull:
                continue
            except Fault as fault:
                session.space(fault)
            if before == (self._mirror.revision, session.writable):
                await session.control.wait(TIDY)

    async def _publish(self) -> None:
        session, holder = self._session, self._mirror.holder
        office = Office(session.node, session.writable)
        if holder is not None and holder.office != office:
            await self.fence.write("", [self._etcd.put(layout.PRIMARY, layout.encode(office), session.lease)])
            await self.fence.caught_up()

    async def _forget(self) -> None:
        """Delete the oldest request records beyond the deduplication window."""
        etcd, mirror = self._etcd, self._mirror
        while len(mirror.outcomes) >= mirror.settings.requests_kept + layout.BATCH:
            oldest = list(islice(mirror.outcomes.items(), layout.BATCH))
            forgotten = max(oldest[-1][1][1] + mirror.offset, mirror.forgotten)
            deletes = [etcd.delete(layout.REQUESTS + id) for id, _ in oldest]
            await self.fence.write("", [*deletes, etcd.put(layout.FORGOTTEN, b"%d" % forgotten)])
            await self.fence.caught_up()

    async def _tidy(self) -> None:
        while names := list(islice(self._mirror.dropped, layout.BATCH)):
            await self.fence.write("", [self._etcd.delete(name) for name in names])
            await self.fence.caught_up()
