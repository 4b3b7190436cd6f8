"""The requests that wait in a client because too many of its handlers are running.

A caller can repeat a refused call, but the sender of a one-way request never learns of a refusal. So one-way requests
wait. Calls wait only behind them, which keeps the order. Each concurrency limit has its own queue, so that a role with
a low limit does not hold up the others.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec
from covey.bus.messages import Envelope

from .service import Service, Verb

MAX_WAITING_REQUESTS = 10_000
MAX_WAITING_BYTES = 64 * 1024 * 1024
"""The limits of one queue."""

Position = int | Sequence[int]
"""The index of a request in its message, or the indexes passed to a batch handler."""


def count_requests(position: Position) -> int:
    """Return the number of requests at a position: one index in an envelope, or a list of indexes."""
    return 1 if isinstance(position, int) else len(position)


class Waiting(msgspec.Struct, frozen=True):
    """One future run of a handler. `size` is its share of the message's body, and `since` is on the loop's clock."""

    service: Service
    verb: Verb
    envelope: Envelope
    position: Position
    arguments: Any
    size: int
    since: float


class WaitingRequests:
    """`queues` has the queues that are not empty, by concurrency limit."""

    def __init__(self) -> None:
        self.queues: dict[int, deque[Waiting]] = {}
        self._requests: Counter[int] = Counter()
        self._bytes: Counter[int] = Counter()

    def __iter__(self) -> Iterator[Waiting]:
        for queue in self.queues.values():
            yield from queue

    def add(self, limit: int, waiting: Waiting) -> bool:
        """Queue a request, or return False if it must be refused."""
        if not (waiting.envelope.is_one_way or limit in self.queues):
            return False
        if self._requests[limit] >= MAX_WAITING_REQUESTS or self._bytes[limit] + waiting.size > MAX_WAITING_BYTES:
            return False
        self.queues.setdefault(limit, deque()).append(waiting)
        self._requests[limit] += count_requests(waiting.position)
        self._bytes[limit] += waiting.size
        return True

    def take_next(self, running_count: int) -> Waiting | None:
        """Remove and return the oldest request of the queue with the highest concurrency limit.

        Return None if no request waits, or if `running_count` has reached that limit.
        """
        limit = max(self.queues, default=0)
        if running_count >= limit:
            return None
        waiting = self.queues[limit].popleft()
        self._record_removal(limit, [waiting])
        return waiting

    def take_matching(self, matches: Callable[[Waiting], bool]) -> list[Waiting]:
        """Remove and return the requests that match."""
        taken: list[Waiting] = []
        for limit, queue in list(self.queues.items()):
            if matching := list(filter(matches, queue)):
                self.queues[limit] = deque(waiting for waiting in queue if not matches(waiting))
                self._record_removal(limit, matching)
                taken += matching
        return taken

    def _record_removal(self, limit: int, removed: list[Waiting]) -> None:
        for waiting in removed:
            self._requests[limit] -= count_requests(waiting.position)
            self._bytes[limit] -= waiting.size
        if not self.queues[limit]:
            del self.queues[limit]
