"""Makes a client's events wait, in order, while the broker has yet to read many earlier messages.

Only the broker's reading counts, and it never waits for a subscriber. Events wait well before the connection is full,
so the client's calls still work during a burst.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from covey.bus.rpc.calls.batching import Outbox
from covey.bus.rpc.readiness import HANDLER_MARGIN_SECONDS
from covey.bus.rpc.services.execution import remaining_seconds
from covey.errors import Overloaded


class EventRoom:
    """The line of events that wait for room on one connection."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._turn = asyncio.Lock()  # It is fair, so events keep the order of their calls.
        self._waiting_count = 0

    @property
    def is_short(self) -> bool:
        """Whether a new event must wait."""
        return self._waiting_count > 0 or not self._outbox.connection.has_room_for_events

    @asynccontextmanager
    async def waiting(self, timeout: float) -> AsyncIterator[None]:
        """Enter when one event may be added; raises Overloaded after `timeout`, or before a handler's deadline."""
        seconds = max(min(timeout, remaining_seconds() - HANDLER_MARGIN_SECONDS), 0.0)
        # While events wait, no batch may be open, because a later event would join it without looking at the line.
        self._outbox.flush()
        self._waiting_count += 1
        try:
            async with asyncio.timeout(seconds), self._turn:
                await self._outbox.connection.wait_for_room()
                yield
                self._outbox.flush()
        except TimeoutError:
            message = f"the broker is not keeping up with this client: an event has waited {seconds:.3g} s"
            raise Overloaded(message, "send more slowly, or run `covey doctor`") from None
        finally:
            self._waiting_count -= 1
