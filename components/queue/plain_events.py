"""Stores a plain event in the queues that have subscribed to its topic, as far as that is possible.

The bus knows nothing about queues, so that plain events stay fast. Instead, the dispatcher subscribes to the same
patterns on all nodes. It also gets the plain copy of each durable event that way, which a header identifies.
"""

import asyncio
import logging
import math
import secrets
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass

import covey
import msgspec
from covey.bus.messages import MAX_NAME_LENGTH
from covey.bus.values.secret_values import SECRET_HEADER, secret_headers
from covey.components.interfaces.queue import DURABLE_HEADER

from .dispatcher import Dispatcher
from .job_data import pack_event
from .job_keys import PLAIN_EVENT_SUFFIX
from .origin import Origin
from .records import Publication, add_origin
from .topics import ReservedNames, is_reserved

log = logging.getLogger(__name__)

MAX_JOBS_PER_SECOND = 2000
"""For all patterns together, so that plain events take only a part of the dispatcher's time."""
MAX_BATCH_EVENTS = 100
PAUSE_SECONDS = 10.0
"""How long a pattern is not watched after a flood, because even receiving its events would slow down the queues."""
FLOOD_EVENTS = 5000
"""A loss is a flood if this many events wait."""
REPORT_SECONDS = 600.0
"""How long a loss is reported."""


@dataclass(frozen=True)
class Loss:
    """Why the queues have missed events. `seen_at` is a time of the event loop."""

    reason: str
    seen_at: float


class PlainEvents:
    """Watches the subscribed patterns, and remembers the latest loss of each."""

    def __init__(self, bus: covey.Connection, reserved_names: ReservedNames) -> None:
        self._bus = bus
        self._reserved_names = reserved_names
        self._clock = asyncio.get_running_loop().time
        self._watchers: dict[str, asyncio.Task[None]] = {}
        self._started: dict[str, asyncio.Event] = {}
        self._losses: dict[str, Loss] = {}
        self._paced_until = -math.inf
        self._dispatcher: Dispatcher | None = None
        self._inherited_at: dict[str, float] = {}  # For an earlier term's patterns, until their first plain event.

    def watch(self, dispatcher: Dispatcher, patterns: Collection[str]) -> None:
        """Watch exactly these patterns from now on."""
        if dispatcher is not self._dispatcher:
            self._dispatcher = dispatcher
            self._inherited_at = dict.fromkeys(patterns, self._clock())
        for pattern in self._watchers.keys() - patterns:
            self._watchers.pop(pattern).cancel()
            self._started.pop(pattern).set()
            self._losses.pop(pattern, None)
        for pattern in patterns - self._watchers.keys():
            self._started[pattern] = asyncio.Event()
            self._watchers[pattern] = asyncio.create_task(self._watch_pattern(dispatcher, pattern))

    async def wait_until_watched(self, pattern: str) -> None:
        """Wait until the events of a new pattern arrive, or that has failed."""
        if pattern in self._started:
            await self._started[pattern].wait()

    def list_recent(self) -> dict[str, str]:
        """Return the reasons of the losses to report, by pattern."""
        oldest = self._clock() - REPORT_SECONDS
        return {pattern: loss.reason for pattern, loss in self._losses.items() if loss.seen_at > oldest}

    async def _watch_pattern(self, dispatcher: Dispatcher, pattern: str) -> None:
        while True:
            try:
                async with self._bus.subscribe(pattern, node="all") as events:
                    events.skip_decoding()
                    self._started[pattern].set()
                    await self._store_until_flood(dispatcher, pattern, events)
            except covey.CoveyError as error:
                self._started[pattern].set()
                self._note(pattern, f"they cannot be watched: {error.message}")
            await asyncio.sleep(PAUSE_SECONDS)

    async def _store_until_flood(self, dispatcher: Dispatcher, pattern: str, events: covey.Subscription) -> None:
        has_plain_events = False
        missed = 0
        async for first in events:
            batch = [first]
            with suppress(covey.Timeout):
                while len(batch) < MAX_BATCH_EVENTS:
                    batch.append(await events.get(timeout=0))
            reserved_names = await self._reserved_names.fetch()
            plain = [event for event in batch if _needs_storing(event, reserved_names)]
            if plain:
                has_plain_events = True
                await self._store(dispatcher, pattern, plain)
            if events.missed > missed:
                missed = events.missed
                is_flood = events.backlog >= FLOOD_EVENTS
                if has_plain_events:  # Otherwise the lost ones were probably the copies of durable events too.
                    self._note(pattern, "they came too fast" if is_flood else "they were lost on their way")
                if is_flood:
                    return

    async def _store(self, dispatcher: Dispatcher, pattern: str, events: list[covey.Event]) -> None:
        # Only a plain event shows that the pattern has a publisher whose events the change may have lost.
        if self._inherited_at.pop(pattern, -math.inf) > self._clock() - REPORT_SECONDS:
            self._note(pattern, "nothing stored them while the queues' dispatcher changed")
        publications = []
        for event in events:
            try:
                publications.append(_pack(event))
            except covey.CoveyError as error:
                self._note(pattern, f"one from {event.source} cannot be stored: {error.message}")
        stored, full_queues = await dispatcher.add_plain_events(pattern, publications)
        if full_queues:
            self._note(pattern, f"the queue '{min(full_queues)}' has no more room for plain events")
        self._paced_until = max(self._paced_until, self._clock()) + max(stored, len(events)) / MAX_JOBS_PER_SECOND
        await asyncio.sleep(self._paced_until - self._clock())

    def _note(self, pattern: str, reason: str) -> None:
        if pattern not in self.list_recent():
            log.warning("the queues may have missed plain events of %r: %s", pattern, reason)
        self._losses[pattern] = Loss(reason, self._clock())


def _needs_storing(event: covey.Event, reserved_names: Collection[str]) -> bool:
    # A retained event may be older than the queue's subscription. The pattern `*` also matches components' topics.
    return not (DURABLE_HEADER in event.headers or event.welcome or is_reserved(event.topic, reserved_names))


def _pack(event: covey.Event) -> Publication:
    """Return an event as a job."""
    body = msgspec.Raw(event.encoded_body)
    # The event may have inherited this header from the job whose handler has published it.
    headers = {name: value for name, value in event.headers.items() if name != SECRET_HEADER}
    origin = Origin(event.source, event.cause[:MAX_NAME_LENGTH])
    data = add_origin(pack_event(body, headers | secret_headers(body)), origin)
    return Publication(event.topic, secrets.token_hex(12) + PLAIN_EVENT_SUFFIX, data)
