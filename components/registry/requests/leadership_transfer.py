"""Requests that wait for a leadership transfer. Pure: no I/O."""

from covey.components.interfaces.registry import TransferResult
from covey.components.registry.raft.node import Raft
from covey.errors import Refused

from .pending_writes import Waiter


class PendingTransfers:
    """Pending transfer requests, each with the deadline of its transfer."""

    def __init__(self) -> None:
        self.waiting: list[tuple[float, Waiter]] = []

    @property
    def deadline(self) -> float | None:
        """When the next request expires."""
        return min((deadline for deadline, _ in self.waiting), default=None)

    def add(self, deadline: float, waiter: Waiter) -> None:
        """Queue a request."""
        self.waiting.append((deadline, waiter))

    def extend(self, seconds: float) -> None:
        """Give all requests more time."""
        self.waiting = [(deadline + seconds, waiter) for deadline, waiter in self.waiting]

    def pop_finished(self, now: float, raft: Raft) -> list[tuple[Waiter, TransferResult | Refused]]:
        """Remove and return the finished requests with their results."""
        result = None
        if not raft.is_leader and raft.leader and raft.leader_status.phase != "stale":
            result = TransferResult(raft.leader, raft.current_term)
        finished = [waiter for deadline, waiter in self.waiting if result or now >= deadline]
        self.waiting = [pending for pending in self.waiting if pending[1] not in finished]
        timed_out = Refused("no other server took over in time", "`covey registry status` shows the primary")
        return [(waiter, result or timed_out) for waiter in finished]
