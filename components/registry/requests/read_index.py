"""Linearizable reads by ReadIndex. Pure: no I/O.

A read waits until a majority confirms the leader in a heartbeat round that started after the read arrived.

The thesis (6.4) also records the commit index at arrival, and waits until that entry is applied. No index is needed
here: `RegistryMachine` accepts reads only once the leader has committed an entry of its term, and it applies all
committed entries before it serves the confirmed reads, so the store is never behind that index.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from ..raft.leader import Leadership
from .pending_writes import Waiter


class ReadIndex:
    """Pending reads in arrival order, each with the round it waits for."""

    def __init__(self) -> None:
        self.waiting: deque[tuple[int, Waiter, Callable[[], None]]] = deque()

    def add(self, now: float, leadership: Leadership, waiter: Waiter, read: Callable[[], None]) -> None:
        """Queue `read`, or run it immediately if this server is the only voter."""
        round = leadership.request_read_round(now)
        if round <= leadership.confirmed_round and not self.waiting:
            read()
        else:
            self.waiting.append((round, waiter, read))

    def pop_confirmed(self, now: float, leadership: Leadership) -> list[tuple[Waiter, Callable[[], None]]]:
        """Remove and return the confirmed reads, and start a round for the rest."""
        confirmed: list[tuple[Waiter, Callable[[], None]]] = []
        while self.waiting:
            round, waiter, read = self.waiting[0]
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
            confirmed.append((waiter, read))
        return confirmed

    def clear(self) -> list[Waiter]:
        """Remove and return all waiters."""
        waiters = [waiter for _, waiter, _ in self.waiting]
        self.waiting.clear()
        return waiters
