"""Hands the plain events of a topic to one function, in order, and one at a time unless a thread hangs."""

import asyncio
import logging
from functools import partial
from typing import NamedTuple

import covey
import msgspec

from .handler import BodyHandler

log = logging.getLogger(__name__)

HANDLER_SECONDS = 30.0
"""How long a handler may take for one event. Without a limit, one that hangs would silently end the delivery."""

CATCH_UP_POLL_SECONDS = 0.01

LOSS_POLL_SECONDS = 0.5
"""How often losses are logged. They are polled, because no event need follow them."""


class EventOptions(NamedTuple):
    """Which events a handler gets: the arguments of `App.event`."""

    topic: str
    latest: bool
    retained: bool


class EventReader:
    """A subscription to the events of all nodes, and its handler."""

    def __init__(
        self, bus: covey.Connection, options: EventOptions, handler: BodyHandler, threads: covey.HandlerThreads
    ) -> None:
        self.subscription = bus.subscribe(options.topic, node="all", latest=options.latest)
        self._options = options
        # A subscription leaves its middleware before the reader gets the event. Here it must also wrap the handler.
        self._middleware = self.subscription.middleware
        self.subscription.middleware = ()
        self._handler = handler
        self._threads = threads
        self._failures = covey.EventFailures(bus, handler.function)
        self._is_handling = False
        self._logged_losses = 0
        self.handled_count = 0
        self.last_error: BaseException | None = None

    @property
    def is_busy(self) -> bool:
        """Whether an event is being handled or waits for that."""
        return self._is_handling or self.subscription.backlog > 0

    def flush_failures(self) -> None:
        """Report the failures that have only been counted, and forget the last one."""
        self._failures.flush()
        self.last_error = None

    async def run(self) -> None:
        """Handle events until the subscription is closed and has none left. Raises the error that ends it otherwise."""
        watching = asyncio.create_task(self._watch_losses())
        try:
            async for event in self.subscription:
                # A retained event is older than this copy, and is handled again after each restart.
                if self._options.retained or not event.welcome:
                    self._is_handling = True
                    await self._handle(event)
                    self._is_handling = False
                    self.handled_count += 1
        finally:
            watching.cancel()
            self._failures.flush()
            self._log_losses()

    async def _watch_losses(self) -> None:
        while True:
            await asyncio.sleep(LOSS_POLL_SECONDS)
            self._log_losses()

    def _log_losses(self) -> None:
        count = self.subscription.missed - self._logged_losses
        if count > 0:
            self._logged_losses += count
            estimate = "" if self.subscription.missed_is_exact else " (estimated)"
            topic = self.subscription.topic
            log.warning("%s has missed %d events of '%s'%s", self._handler.name, count, topic, estimate)

    async def catch_up(self, running: asyncio.Task[object], seconds: float) -> None:
        """Wait up to `seconds` until the task of `run` has no event to handle."""
        if self._options.latest:  # Its handler is slower than the events, so there would always be another.
            await self.subscription.aclose()
        now = asyncio.get_running_loop().time
        deadline = now() + seconds
        while self.is_busy and now() < deadline and not running.done():
            await asyncio.wait([running], timeout=CATCH_UP_POLL_SECONDS)

    async def _handle(self, event: covey.Event) -> None:
        """Run the handler inside the middleware, and report its failure."""
        message = covey.Message(
            "event", event.topic, dict(event.headers), event.body, event.source, welcome=event.welcome
        )
        body = msgspec.Raw(event.encoded_body) if event.encoded_body else event.body
        handle = partial(self._handler.run, body, event, self._threads)
        try:
            async with asyncio.timeout(HANDLER_SECONDS) as limit:
                await covey.run_in_middleware(self._middleware, message, handle)
        except (Exception, asyncio.CancelledError) as error:
            reader = asyncio.current_task()
            if reader and reader.cancelling():  # Any other CancelledError is the handler's own failure.
                raise
            self.last_error = error
            if limit.expired():
                self.last_error = self._make_timeout()
                self.last_error.__cause__ = error  # Its traceback has the line at which the handler was waiting.
            self._failures.add(event, self.last_error)

    def _make_timeout(self) -> covey.Timeout:
        message = f"it took more than {HANDLER_SECONDS:g} s"
        if self._handler.is_async:
            return covey.Timeout(f"{message}, and was cancelled")
        return covey.Timeout(f"{message}; its thread cannot be stopped, so the next events are handled while it runs")
