"""Keeps the components' large transactions, such as that of `cluster apply`, atomic within etcd's default limits.

etcd limits the length of each list of operations, so long ones are nested. Comparisons cannot be nested, so the primary
evaluates them against its mirror while it holds off other writes to reserved keys.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from itertools import batched
from typing import Any

from covey.bus.rpc.timing.wakeups import Signal
from covey.components.records.registry_keys import SERVERS_KEY, USER_PREFIX
from covey.components.registry.state.entries import Transaction

from . import layout
from .mirror import Mirror

MAX_NESTED_OPERATIONS = 17
"""Operations per nested list. Three levels hold the registry's limit of 4,096."""


def writes_reserved(body: Transaction) -> bool:
    """Whether a transaction writes a key that only components may write."""
    return any(not key.startswith(USER_PREFIX) for key, _ in (*body.then, *body.otherwise))


def is_large(body: Transaction) -> bool:
    """Whether a transaction may exceed etcd's default limit."""
    return max(len(body.compare), len(body.then)) + len(body.otherwise) > layout.MAX_BATCH_OPERATIONS


def nest_operations(operations: list[Any]) -> list[Any]:
    """Return an equivalent list of at most `MAX_NESTED_OPERATIONS` operations."""
    while len(operations) > MAX_NESTED_OPERATIONS:
        operations = [{"request_txn": {"success": list(batch)}} for batch in batched(operations, MAX_NESTED_OPERATIONS)]
    return operations


def undecided_comparisons(compare: tuple[tuple[str, int], ...], mirror: Mirror) -> list[tuple[str, int]]:
    """Return the comparisons that etcd must still evaluate: one that fails, or those on keys that are not held off."""
    remaining = []
    for key, revision in compare:
        if key.startswith(USER_PREFIX) or key == SERVERS_KEY or key in mirror.leases.attached:
            remaining.append((key, revision))
        elif mirror.mod_revision(key) != revision:
            return [(key, revision)]
    return remaining


class ReservedKeyGate:
    """Lets writes to reserved keys run concurrently, except that a large one runs alone."""

    def __init__(self) -> None:
        self._entry_lock = asyncio.Lock()
        self._shared_writers = 0
        self._writer_finished = Signal()

    @contextlib.asynccontextmanager
    async def enter(self, exclusive: bool) -> AsyncIterator[None]:
        """Wait for a write's turn."""
        async with self._entry_lock:
            if exclusive:
                await self._writer_finished.until(lambda: not self._shared_writers)
                yield
                return
            self._shared_writers += 1
        try:
            yield
        finally:
            self._shared_writers -= 1
            self._writer_finished.notify()
