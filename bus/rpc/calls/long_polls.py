"""Long polls: the limits on those that a client serves, and the base of the iterators that make them."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Self

from covey.bus.messages import Envelope, Role
from covey.bus.rpc.header_context import housekeeping
from covey.bus.transport.priorities import USER_LABEL, is_for_user
from covey.errors import Timeout

MAX_LONG_POLLS = 4_000
"""Long polls that one client serves at once. It is below the capacity of the registry's and the groups' tables."""

MAX_LONG_POLLS_PER_CALLER = 3_000
"""The share of a caller that is not a component. It leaves capacity on the node to which the polls are forwarded."""


class LongPolls:
    """The running long polls by caller. All read-only users count as one caller.

    A caller that is killed, or that never sends `CANCEL`, leaves its polls running. Beyond a limit, the oldest poll of
    the caller with the most is therefore evicted, so that abandoned polls cannot keep new ones out.
    """

    def __init__(self) -> None:
        self._by_caller: dict[str, dict[int, None]] = {}  # The dispatcher's numbers, oldest first.
        self._by_call: dict[tuple[str, int], int] = {}
        self._entries: dict[int, tuple[str, tuple[str, int]]] = {}

    def add(self, number: int, envelope: Envelope, position: int) -> int | None:
        """Record a poll, and return the number of one that must be evicted, if any."""
        caller = envelope.source if envelope.role > Role.LOOK else ""
        if caller and is_for_user(envelope.topic):
            caller += USER_LABEL  # Users' watches must not evict those of their node's locks and components.
        call = (envelope.source, envelope.ids[position] if envelope.ids else 0)
        self._entries[number] = (caller, call)
        self._by_call[call] = number
        polls = self._by_caller.setdefault(caller, {})
        polls[number] = None
        if envelope.role < Role.COMPONENT and len(polls) > MAX_LONG_POLLS_PER_CALLER:
            return next(iter(polls))
        if len(self._entries) > MAX_LONG_POLLS:
            largest = max(self._by_caller.values(), key=len)
            return next(iter(largest))
        return None

    def find(self, source: str, call_id: int) -> int | None:
        """Return the number of a caller's poll, or None if that call is not a running poll."""
        return self._by_call.get((source, call_id))

    def remove(self, number: int) -> None:
        """Forget a poll that has ended."""
        caller, call = self._entries.pop(number)
        self._by_call.pop(call, None)
        del self._by_caller[caller][number]
        if not self._by_caller[caller]:
            del self._by_caller[caller]


class PollingIterator[Item](ABC):
    """An async iterator that waits by long polls. As a context manager, it closes on exit."""

    def __init__(self) -> None:
        self._is_closed = False
        self._wait: asyncio.Timeout | None = None
        self._unfinished: asyncio.Task[Item] | None = None  # The wait of a `get` that has timed out.

    @abstractmethod
    async def _next_item(self) -> Item:
        """Return the next item, or raise StopAsyncIteration."""

    async def __anext__(self) -> Item:
        return await (self.get() if self._unfinished else self._next_item())

    async def get(self, timeout: float | None = None) -> Item:
        """Return the next item; raises Timeout after `timeout` seconds, and StopAsyncIteration at the end.

        The poll goes on after a timeout, so that even the shortest timeouts see every item.
        """
        if self._unfinished is None:
            self._unfinished = asyncio.create_task(self._next_item())
            self._unfinished.add_done_callback(lambda task: task.cancelled() or task.exception())  # Nobody may ask.
        pending = self._unfinished
        await asyncio.wait([pending], timeout=timeout)
        if not pending.done():
            raise Timeout(f"no event within {timeout:g} s")
        self._unfinished = None
        return pending.result()

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the poll and the iteration, also for a task that is waiting."""
        self._is_closed = True
        self._unfinished = None
        if self._wait is not None and not self._wait.expired():
            self._wait.reschedule(0.0)

    async def aclose(self) -> None:
        """Like `close`, for `contextlib.aclosing`."""
        self.close()

    async def _unless_closed[T](self, receive: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of `receive`, or cancel it and return None as soon as this iterator is closed."""
        if self._is_closed:
            return None
        try:
            async with asyncio.timeout(None) as self._wait:
                with housekeeping():
                    return await receive()
        except TimeoutError:
            if not self._is_closed:
                raise
            return None
        finally:
            self._wait = None
