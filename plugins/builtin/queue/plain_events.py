"""Notices a plain `publish` to a topic that a queue has subscribed to. Such an event reaches no queue.

The bus knows nothing about queues, so that plain events stay fast. Instead, the dispatcher subscribes to the same
patterns on all nodes. It also gets the plain copy of each durable event that way, which a header identifies.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from dataclasses import dataclass

import covey
from covey.components.interfaces.queue import DURABLE_HEADER

from .topics import ReservedNames, is_reserved

log = logging.getLogger(__name__)

PAUSE_SECONDS = 60.0
"""How long a pattern is not watched after a plain event, so that a flood of them cannot slow down the queues."""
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
                await self._wait_for_plain_event(pattern)
            except covey.CoveyError as error:
                log.warning("cannot watch %r for plain events: %s", pattern, error)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _wait_for_plain_event(self, pattern: str) -> None:
        async with self._bus.subscribe(pattern, node="all") as events:
            async for event in events:
                # A retained event may be older than the queue's subscription.
                if DURABLE_HEADER in event.headers or event.welcome:
                    continue
                if is_reserved(event.topic, await self._reserved_names.fetch()):  # The pattern `*` matches these too.
                    continue
                log.warning("%s has published %r without durable=True, so no queue got it", event.source, event.topic)
                self._latest[pattern] = PlainEvent(event.topic, event.source, asyncio.get_running_loop().time())
                return
