"""Hands the plain events of a topic to one function, one at a time and in order."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

import covey

from .handler import BodyHandler

log = logging.getLogger(__name__)

HANDLER_SECONDS = 30.0
"""How long a handler may take for one event. Without a limit, one that hangs would silently end the delivery."""


class EventReader:
    """A subscription to the events of all nodes, and its handler."""

    def __init__(self, bus: covey.Connection, topic: str, handler: BodyHandler, threads: covey.HandlerThreads) -> None:
        self.subscription = bus.subscribe(topic, node="all")
        # A subscription leaves its middleware before the reader gets the event. Here it must also wrap the handler.
        self._middleware = self.subscription.middleware
        self.subscription.middleware = ()
        self._handler = handler
        self._threads = threads
        self._is_handling = False
        self.handled_count = 0
        self.last_error: BaseException | None = None

    @property
    def is_busy(self) -> bool:
        """Whether an event is being handled or waits for that."""
        return self._is_handling or self.subscription.backlog > 0

    async def run(self) -> None:
        """Handle events until the subscription is closed and has none left. Raises the error that ends it otherwise."""
        async for event in self.subscription:
            if event.missed:
                log.warning("%s has missed %d events of '%s'", self._handler.name, event.missed, event.topic)
            if not event.welcome:  # A retained event is old, and would be handled again after each restart.
                self._is_handling = True
                await self._handle(event)
                self._is_handling = False
                self.handled_count += 1

    async def _handle(self, event: covey.Event) -> None:
        """Run the handler inside the middleware, and log its failure."""
        message = covey.Message("event", event.topic, dict(event.headers), event.body, event.source)
        handle = partial(self._handler.run, event.body, event, self._threads)
        try:
            async with asyncio.timeout(HANDLER_SECONDS) as limit:
                await covey.run_in_middleware(self._middleware, message, handle)
        except (Exception, asyncio.CancelledError) as error:
            reader = asyncio.current_task()
            if reader and reader.cancelling():  # Any other CancelledError is the handler's own failure.
                raise
            self.last_error = error
            reason = f"it took more than {HANDLER_SECONDS:g} s" if limit.expired() else error
            unexpected = None if isinstance(error, covey.CoveyError) else error
            log.error("%s failed on an event of '%s': %s", self._handler.name, event.topic, reason, exc_info=unexpected)
