"""Keeps the components' large transactions, such as that of `cluster apply`, atomic within etcd's default limits.

etcd limits the length of each list of operations, so long ones are nested. Comparisons cannot be nested, so the primary
evaluates them against its mirror while it holds off other writes to reserved keys.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from ....bus.rpc.wakeups import Signal
from ..keys import SERVERS_KEY, USERS
from ..state.entries import Transacted
from . import layout
from .mirror import Mirror

WIDTH = 17
"""Operations per nested list. Three levels hold the registry's limit of 4,096."""


def writes_reserved(body: Transacted) -> bool:
    """Whether a transaction writes a key that only components may write."""
    return any(not key.startswith(USERS) for key, _ in (*body.then, *body.otherwise))


def is_large(body: Transacted) -> bool:
    """Whether a transaction may exceed etcd's default limit."""
    return max(len(body.compare), len(body.then)) + len(body.otherwise) > layout.BATCH


def nested(operations: list[Any]) -> list[Any]:
    """Return an equivalent list of at most `WIDTH` operations."""
    while len(operations) > WIDTH:
        starts = range(0, len(operations), WIDTH)
        operations = [{"request_txn": {"success": operations[start : start + WIDTH]}} for start in starts]
    return operations


def undecided(compare: tuple[tuple[str, int], ...], mirror: Mirror) -> list[tuple[str, int]]:
    """Return the comparisons that etcd must still evaluate: one that fails, or those on keys that are not held off."""
    left = []
    for key, revision in compare:
        if key.startswith(USERS) or key == SERVERS_KEY or key in mirror.leases.attached:
            left.append((key, revision))
        elif mirror.mod_revision(key) != revision:
            return [(key, revision)]
    return left


class Gate:
    """Lets writes to reserved keys run concurrently, except that a large one runs alone."""

    def __init__(self) -> None:
        self._entering = asyncio.Lock()
        self._inside = 0
        self._left = Signal()

    @contextlib.asynccontextmanager
    async def enter(self, alone: bool) -> AsyncIterator[None]:
        """Wait for a write's turn."""
        async with self._entering:
            if alone:
                await self._left.until(lambda: not self._inside)
                yield
                return
            self._inside += 1
        try:
            yield
        finally:
            self._inside -= 1
            self._left.notify()
