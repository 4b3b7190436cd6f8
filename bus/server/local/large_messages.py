"""Users' large messages are routed one per iteration of the broker's loop.

libzmq reads the clients in turn, one message each. Routing a message of megabytes takes as long as routing a thousand
small ones, so beside a client that sends only those, a component would get few messages a second through. A large
message therefore waits here, with all that its client sends after it, while the broker reads on.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any

from covey.bus.transport.listener import Incoming

LARGE_BYTES = 256 * 1024
"""The size from which a message waits, and the bytes that one turn routes."""

MAX_WAITING_BYTES = 128 * 1024 * 1024
"""Above this, the broker routes before it reads on. The input then stays in libzmq, where `input_limit` bounds it."""

MESSAGE_OVERHEAD_BYTES = 1024
"""Counted for each waiting message, which also bounds the number of small ones in the queue and in a turn."""


class LargeMessages:
    """Passes each connection's messages to `route` in order, and calls `on_drained` after those that have waited."""

    def __init__(self, route: Callable[[Incoming, list[Any]], None], on_drained: Callable[[], None]) -> None:
        self.components: set[Incoming] = set()
        """Their messages never wait, because a heartbeat may follow a large one."""
        self._route = route
        self._on_drained = on_drained
        self._waiting: OrderedDict[Incoming, deque[list[Any]]] = OrderedDict()  # In the order of their turns.
        self._waiting_bytes = 0
        self._is_turn_scheduled = False

    def put(self, connection: Incoming, frames: list[Any]) -> None:
        """Route a message, now or in its turn."""
        may_pass = sum(map(len, frames)) < LARGE_BYTES or connection in self.components
        if may_pass and connection not in self._waiting:
            self._route(connection, frames)
            return
        self._waiting.setdefault(connection, deque()).append(frames)
        self._waiting_bytes += _size_of(frames)
        self._schedule_turn()
        while self._waiting_bytes > MAX_WAITING_BYTES:
            self._route_next(next(iter(self._waiting)))

    def finish(self, connection: Incoming) -> None:
        """Route what a connection has sent before it closed."""
        self.components.discard(connection)
        while connection in self._waiting:
            self._route_next(connection)

    def discard(self) -> None:
        """Drop the waiting messages."""
        self._waiting.clear()
        self._waiting_bytes = 0

    def _schedule_turn(self) -> None:
        if self._waiting and not self._is_turn_scheduled:
            self._is_turn_scheduled = True
            asyncio.get_running_loop().call_soon(self._take_turn)

    def _take_turn(self) -> None:
        self._is_turn_scheduled = False
        if not self._waiting:
            return
        connection = next(iter(self._waiting))
        self._waiting.move_to_end(connection)
        routed_bytes = 0
        try:
            while connection in self._waiting and routed_bytes < LARGE_BYTES:
                routed_bytes += self._route_next(connection)
        finally:
            self._schedule_turn()
            self._on_drained()

    def _route_next(self, connection: Incoming) -> int:
        frames = self._waiting[connection].popleft()
        if not self._waiting[connection]:
            del self._waiting[connection]
        size = _size_of(frames)
        self._waiting_bytes -= size
        self._route(connection, frames)
        return size


def _size_of(frames: list[Any]) -> int:
    return sum(map(len, frames)) + MESSAGE_OVERHEAD_BYTES
