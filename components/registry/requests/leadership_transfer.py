"""Requests that wait for a leadership transfer. Pure: no I/O."""

from __future__ import annotations

from ....errors import Refused
from ...interfaces.registry import TransferResult
from ..raft.node import Raft
from .pending_writes import Waiter


class PendingTransfers:
    """Pending transfer requests, each of which fails after `timeout` seconds."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self.waiting: list[tuple[float, Waiter]] = []

    @property
    def deadline(self) -> float | None:
        """When the oldest request expires."""
        return self.waiting[0][0] if self.waiting else None

    def add(self, now: float, waiter: Waiter) -> None:
        """Queue a request."""
        self.waiting.append((now + self._timeout, waiter))

    def pop_finished(self, now: float, raft: Raft) -> list[tuple[Waiter, TransferResult | Refused]]:
        """Remove and return the finished requests with their results."""
        result = None
        if not raft.is_leader and raft.leader and raft.leader_status.phase != "stale":
            result = TransferResult(raft.leader, raft.current_term)
        finished = [waiter for deadline, waiter in self.waiting if result or now >= deadline]
        self.waiting = [pending for pending in self.waiting if pending[1] not in finished]
        timed_out = Refused(f"no other server took over within {self._timeout:g} s")
        return [(waiter, result or timed_out) for waiter in finished]
