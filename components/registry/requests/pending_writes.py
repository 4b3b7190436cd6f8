"""The primary's uncommitted writes, with their waiters and request ids. Pure: no I/O."""

from typing import Any

import msgspec
from covey.bus.machine import Address
from covey.bus.rpc.typed.results import Result
from covey.components.interfaces.registry import AppendResult, LeaseResult, RevokeResult, WriteResult
from covey.components.registry.messages import DiskSpaceExhausted, Transact, TransactionBatch
from covey.components.registry.raft import membership
from covey.components.registry.state import entries
from covey.components.registry.state.lease_table import lease_id_at
from covey.components.registry.state.store import Outcome
from covey.errors import CoveyError, RequestExpired

from .leases import not_found_error

KEEPS_BATCH_OPEN = (Transact, TransactionBatch, DiskSpaceExhausted)
"""Inputs that do not close the current batch. A full disk must be handled before anything else is written."""


class BatchResults(msgspec.Struct):
    """The results of a batch request, and the number still missing."""

    results: list[Any]
    missing: int


class Waiter(msgspec.Struct):
    """The recipient of a response: a request number or a state machine's address."""

    request_number: int | None
    source: Address | None
    cause: str
    batch: BatchResults | None = None  # Set if the request is part of a `TransactionBatch`.
    batch_position: int = 0


class PendingWrite(msgspec.Struct, frozen=True):
    """One request within an entry, and its waiters."""

    body: Any
    waiters: list[Waiter]
    id: str = ""
    growth: int = 0  # The bytes of the quota that are reserved for it.


class Proposal(msgspec.Struct, frozen=True):
    """An uncommitted entry."""

    entry: entries.Entry
    size: int
    writes: list[PendingWrite]


class PendingWrites:
    """Uncommitted entries by index, and the batch for the next entry. A request id appears at most once."""

    def __init__(self) -> None:
        self.count = 0  # The number of writes, proposed or batched.
        self.bytes = 0
        self.growth = 0
        self.batch_bytes = 0  # The approximate size of the open batch.
        self._batch: list[PendingWrite] = []
        self._by_index: dict[int, Proposal] = {}
        self._by_id: dict[str, PendingWrite] = {}

    def add_to_batch(self, body: entries.Transaction, size: int, waiter: Waiter, growth: int) -> None:
        """Add a transaction of about `size` bytes to the batch."""
        write = PendingWrite(body, [waiter], body.id, growth)
        self._batch.append(write)
        if body.id:
            self._by_id[body.id] = write
        self.count += 1
        self.growth += growth
        self.batch_bytes += size

    def close_batch(self) -> tuple[entries.Body, list[PendingWrite]]:
        """Close the batch and return its entry body and requests."""
        writes, self._batch, self.batch_bytes = self._batch, [], 0
        self.count -= len(writes)
        self.growth -= sum([write.growth for write in writes])
        return entries.BatchedTransactions(tuple([write.body for write in writes])) if len(writes) > 1 else writes[
            0
        ].body, writes

    def add(self, proposal: Proposal) -> None:
        """Track a proposed entry."""
        self._by_index[proposal.entry.index] = proposal
        self.bytes += proposal.size
        self.count += len(proposal.writes)
        for write in proposal.writes:
            self.growth += write.growth
            if write.id:
                self._by_id[write.id] = write

    def find(self, request_id: str) -> PendingWrite | None:
        """Return the uncommitted request with this id, if any."""
        return self._by_id.get(request_id)

    def pop_committed(self, index: int) -> Proposal | None:
        """Remove and return the proposal at a committed index."""
        proposal = self._by_index.pop(index, None)
        if proposal:
            self.bytes -= proposal.size
            self.count -= len(proposal.writes)
            for write in proposal.writes:
                self.growth -= write.growth
                self._by_id.pop(write.id, None)
        return proposal

    def clear(self) -> list[tuple[Waiter, str]]:
        """Remove everything and return the waiters in order, with their request ids."""
        writes = [write for proposal in self._by_index.values() for write in proposal.writes] + self._batch
        self._by_index.clear()
        self._by_id.clear()
        self._batch = []
        self.bytes = self.growth = self.count = self.batch_bytes = 0
        return [(waiter, write.id) for write in writes for waiter in write.waiters]

    def check_invariants(self, writes_opened_index: int, applied_ids: set[str]) -> None:
        """Check INV-13, INV-14 and INV-32.

        `writes_opened_index` is 0 while writes are disabled. `applied_ids` are the pending ids that have a result.
        """
        writes = list(self._batch)
        for proposal in self._by_index.values():
            writes += proposal.writes
            for transaction in entries.transactions(proposal.entry.body):
                assert transaction.system or 0 < writes_opened_index < proposal.entry.index, (
                    "INV-13: user entry proposed while writes are closed"
                )
        ids = [write.id for write in writes if write.id]
        assert sorted(ids) == sorted(self._by_id), "INV-14: a request id is in flight twice"
        assert not applied_ids, "INV-14: a request id is applied again"
        assert self.bytes == sum(proposal.size for proposal in self._by_index.values()), (
            "INV-32: wrong pending write totals"
        )
        assert self.growth == sum(write.growth for write in writes), "INV-32: wrong pending write totals"
        assert self.count == len(writes), "INV-32: wrong pending write totals"

    def request_ids(self) -> list[str]:
        return list(self._by_id)


def client_result(body: entries.Body, outcome: Outcome) -> Result | CoveyError:
    """Return the client's result for an applied entry."""
    if outcome.expired:
        return RequestExpired(
            "the retry came after the deduplication window; the original write may have been applied",
            "read the key before writing again",
            index=outcome.index,
        )
    if outcome.missing_lease:
        return not_found_error(outcome.missing_lease)
    if isinstance(body, entries.LeaseGrant):
        return LeaseResult(lease_id_at(outcome.index), body.lease.ttl)
    if isinstance(body, entries.LeaseRevocation):
        return RevokeResult(body.leases[0], outcome.revision)
    if isinstance(body, entries.Transaction):
        return WriteResult(outcome.revision, outcome.succeeded)
    if isinstance(body, entries.Configuration):
        return membership.to_result(body, outcome.index)
    return AppendResult(outcome.index, outcome.epoch)
