"""A connection to a broker on the same event loop, over two queues instead of sockets.

Used with `isolation: inline`, by `covey.testing`, and by the broker's own service.
"""

import asyncio
import itertools
from collections.abc import Callable
from typing import Protocol

from covey.errors import NoDaemon

from .dispatcher import Channel, Dispatcher

MAX_QUEUED_MESSAGES = 10_000
"""Messages of this process that may wait for its broker."""

connection_numbers = itertools.count(1)
"""Connection numbers, unique within this process."""


class Listener(Protocol):
    """The broker's side. `inbox` takes `number, envelope, body`; `path` is the socket for clients in other threads."""

    path: str
    dispatcher: Dispatcher
    inbox: Channel

    def join(self, number: int, channel: Channel) -> None:
        """Add a client."""

    def leave(self, number: int) -> None:
        """Remove a client."""


listeners: dict[str, Listener] = {}
"""The brokers of this process, by endpoint."""


def listener_at(endpoint: str) -> Listener:
    """Return the broker of this process that has an endpoint; raises NoDaemon."""
    if endpoint not in listeners:
        raise NoDaemon(f"no broker listens at {endpoint} in this process")
    return listeners[endpoint]


class Pipe:
    """The client's side, with the interface of `IpcConnection`."""

    def __init__(
        self,
        listener: Listener,
        on_message: Callable[[bytes, bytes | memoryview], None],
        on_drained: Callable[[], None],
    ) -> None:
        self._listener = listener
        self._number = next(connection_numbers)
        self._inbox = Channel(listener.dispatcher, on_message, on_drained)
        listener.join(self._number, self._inbox)

    @property
    def draining(self) -> bool:
        """Whether messages are being handled, so that `on_drained` is about to be called."""
        return self._inbox.draining

    @property
    def full(self) -> bool:
        """Whether the broker is so far behind that nothing more should be sent."""
        return len(self._listener.inbox) >= MAX_QUEUED_MESSAGES

    @property
    def has_room_for_events(self) -> bool:
        """Whether an event may be sent without waiting."""
        return len(self._listener.inbox) < MAX_QUEUED_MESSAGES // 2

    async def wait_for_room(self) -> None:
        """Wait until an event may be sent."""
        while not self.has_room_for_events:  # noqa: ASYNC110  # The broker reads in each iteration of this loop.
            await asyncio.sleep(0)

    def put(self, envelope: bytes, body: bytes | memoryview) -> None:
        """Send a message."""
        self._listener.inbox.put(self._number, envelope, body)

    def read_ahead(self) -> None:
        """Deliver all messages that have arrived, instead of those of one time slice."""
        while len(self._inbox) and not self._inbox.draining:
            self._inbox.drain()

    async def close(self) -> None:
        """Stop receiving. Messages that were sent still arrive."""
        self._listener.leave(self._number)
        self._inbox.close()
