"""Subscribes a queue to durable events, and repeats that while the same connection works on the queue.

Restoring a backup drops the subscriptions that were made since. A client cannot tell that from any other outage, so
it simply repeats them. A queue without workers has nobody who does, so an operator can still unsubscribe it.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from weakref import WeakKeyDictionary

from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.client.routine_calls import polling
from covey.components.interfaces.queue import RENEW_SECONDS, call_queue
from covey.errors import CoveyError, UsageError

from .calls import CALL_TIMEOUT_SECONDS, RETRY_SECONDS, repeat_in_outage, start_component_if_missing
from .producer import PUT_SECONDS

log = logging.getLogger(__name__)

_topics: WeakKeyDictionary[Client, dict[str, dict[str, asyncio.Lock]]] = WeakKeyDictionary()
"""What each connection has subscribed to, by queue and topic. A topic's lock is held while it is being repeated."""


class Subscriptions:
    """The subscriptions that one connection has made for one queue."""

    def __init__(self, bus: Client, queue: str) -> None:
        self._bus = bus
        self._queue = queue
        self._methods = call_queue(bus, timeout=CALL_TIMEOUT_SECONDS)
        self._topics = _topics.setdefault(bus, {}).setdefault(queue, {})

    async def add(self, topic: str) -> None:
        """Store a subscription, and remember it."""
        _check_type(topic)
        await self._change(self._methods.subscribe, topic)
        self._topics.setdefault(topic, asyncio.Lock())

    async def remove(self, topic: str) -> None:
        """Forget a subscription, and end it."""
        _check_type(topic)
        async with self._topics.pop(topic, asyncio.Lock()):  # A repetition in flight must not undo the removal.
            await self._change(self._methods.unsubscribe, topic)

    async def _change(self, method: Callable[..., Awaitable[object]], topic: str) -> None:
        async def call() -> None:
            await start_component_if_missing(self._bus, method(queue=self._queue, topic=topic))

        await repeat_in_outage(self._bus, call, PUT_SECONDS)

    @asynccontextmanager
    async def repeating_during(self, work: Callable[[], AbstractAsyncContextManager[None]]) -> AsyncIterator[None]:
        """Enter a worker's context, and repeat the subscriptions until it has ended."""
        with housekeeping():
            task = asyncio.create_task(self._repeat_all(), name=f"subscriptions of {self._queue}")
        try:
            async with work():
                yield
        finally:
            task.cancel()

    async def _repeat_all(self) -> None:
        delay = RetryDelay(*RETRY_SECONDS)
        while not self._bus.closed:
            await asyncio.sleep(RENEW_SECONDS)
            for topic, lock in list(self._topics.items()):
                try:
                    with polling(self._bus):
                        await self._repeat(topic, lock)
                except CoveyError as error:
                    await delay.wait_after(error, log, f"keep the queue '{self._queue}' subscribed to '{topic}'")

    async def _repeat(self, topic: str, lock: asyncio.Lock) -> None:
        async with lock:
            if topic in self._topics and await self._methods.subscribe(queue=self._queue, topic=topic):
                log.warning("subscribed the queue '%s' to '%s' again; it may have missed events", self._queue, topic)


def _check_type(topic: object) -> None:
    if not isinstance(topic, str):  # None would end all subscriptions.
        raise UsageError(f"a topic is a string, not {topic!r}")
