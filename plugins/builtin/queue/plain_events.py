"""Notices a plain `publish` to a topic that a queue has subscribed to. Such an event reaches no queue.

The bus knows nothing about queues, so that plain events stay fast. Instead, the dispatcher subscribes to the same
patterns on all nodes. It also gets the plain copy of each durable event that way, which a header identifies.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass

import covey
from covey.components.interfaces.queue import DURABLE_HEADER

from .topics import ReservedNames, is_reserved

log = logging.getLogger(__name__)

MAX_EVENTS_PER_SECOND = 1000
"""A busier pattern is only sampled, because receiving all of its events would slow down the queues."""
PAUSE_SECONDS = 10.0
"""How long a pattern is not watched after a plain event, or after exceeding that rate."""
REPORT_SECONDS = 600.0
"""How long a plain event is reported."""


@dataclass(frozen=True)
class PlainEvent:
    """An event that has missed its queues. `seen_at` is a time of the event loop."""

    topic: str
    source: str
    seen_at: float


class PlainEvents:
    """Remembers the latest plain event of each subscribed pattern."""

    def __init__(self, bus: covey.Connection, reserved_names: ReservedNames) -> None:
        self._bus = bus
        self._reserved_names = reserved_names
        self._watchers: dict[str, asyncio.Task[None]] = {}
        self._latest: dict[str, PlainEvent] = {}

    def watch(self, patterns: Collection[str]) -> None:
        """Watch exactly these patterns from now on."""
        for pattern in self._watchers.keys() - patterns:
            self._watchers.pop(pattern).cancel()
            self._latest.pop(pattern, None)
        for pattern in patterns - self._watchers.keys():
            self._watchers[pattern] = asyncio.create_task(self._watch_pattern(pattern))

    def list_recent(self) -> dict[str, PlainEvent]:
        """Return the events to report, by pattern."""
        oldest = asyncio.get_running_loop().time() - REPORT_SECONDS
        return {pattern: event for pattern, event in self._latest.items() if event.seen_at > oldest}

    async def _watch_pattern(self, pattern: str) -> None:
        while True:
            try:
                await self._watch_until_pause(pattern)
            except covey.CoveyError as error:
                log.warning("cannot watch %r for plain events: %s", pattern, error)
                await asyncio.sleep(REPORT_SECONDS)  # The broker's limit on subscriptions would fill the log.
            await asyncio.sleep(PAUSE_SECONDS)

    async def _watch_until_pause(self, pattern: str) -> None:
        """Read events until one is plain, or until they come too fast."""
        clock = asyncio.get_running_loop().time
        arrivals: deque[float] = deque(maxlen=MAX_EVENTS_PER_SECOND)
        async with self._bus.subscribe(pattern, node="all") as events:
            async for event in events:
                if await self._has_missed_queues(event):
                    self._note(pattern, PlainEvent(event.topic, event.source, clock()))
                    return
                arrivals.append(clock())
                if len(arrivals) == MAX_EVENTS_PER_SECOND and arrivals[-1] - arrivals[0] < 1.0:
                    return

    async def _has_missed_queues(self, event: covey.Event) -> bool:
        if DURABLE_HEADER in event.headers:
            return False
        if event.welcome:  # A retained event may be older than the queue's subscription.
            return False
        return not is_reserved(event.topic, await self._reserved_names.fetch())  # The pattern `*` matches these too.

    def _note(self, pattern: str, event: PlainEvent) -> None:
        if pattern not in self.list_recent():
            log.warning("%s has published %r without durable=True, so no queue got it", event.source, event.topic)
        self._latest[pattern] = event
