"""Linearizable reads by ReadIndex. Pure: no I/O.

A read waits until a majority confirms the leader in a heartbeat round that started after the read arrived.

It then waits until the commit index at its arrival is applied (thesis 6.4). That takes time only while a burst of large
entries is applied in slices. `RegistryMachine` accepts reads only once the leader has committed an entry of its term.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from covey.components.registry.raft.leader import Leadership

from .pending_writes import Waiter


class PendingRead(NamedTuple):
    """A read, and the entry that must be applied before it runs."""

    min_index: int
    waiter: Waiter
    run: Callable[[], None]


class ReadIndex:
    """Pending reads in arrival order."""

    def __init__(self) -> None:
        self.waiting: deque[tuple[int, PendingRead]] = deque()  # Each with the round that it waits for.
        self.confirmed: list[PendingRead] = []  # These wait for their entry.

    def add(self, now: float, leadership: Leadership, read: PendingRead, applied_index: int) -> None:
        """Queue a read, or run it immediately if this server is the only voter and has no backlog."""
        round = leadership.request_read_round(now)
        if round <= leadership.confirmed_round and not self.waiting and read.min_index <= applied_index:
            read.run()
        else:
            self.waiting.append((round, read))

    def pop_ready(self, now: float, leadership: Leadership, applied_index: int) -> list[PendingRead]:
        """Remove and return the reads that may run, and start a round for those that need one."""
        while self.waiting:
            round, read = self.waiting[0]
            # A read that arrived during a round needs the next one. That starts here once the earlier round is
            # confirmed, unless `flush` is about to start it.
            if (
                round > leadership.round
                and leadership.confirmed_round >= leadership.round
                and not leadership.round_requested
            ):
                leadership.broadcast_heartbeat(now)
            if round > leadership.confirmed_round:
                break
            self.waiting.popleft()
            self.confirmed.append(read)
        ready = [read for read in self.confirmed if read.min_index <= applied_index]
        if ready:
            self.confirmed = [read for read in self.confirmed if read.min_index > applied_index]
        return ready

    def clear(self) -> list[Waiter]:
        """Remove and return all waiters."""
        waiters = [read.waiter for read in self.confirmed] + [read.waiter for _, read in self.waiting]
        self.waiting.clear()
        self.confirmed.clear()
        return waiters
