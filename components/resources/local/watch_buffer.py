"""A ring buffer of local resource changes, for long-polling watchers.

Changes are numbered from 1 in each run, and a slow watcher learns how many it missed. Without recent watchers, changes
are counted but not kept. Selections apply to the state after the change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import Any

import msgspec

from ....bus.machine import Effect, Reply
from ....config.expressions.predicate import Predicate
from ..messages import WatchLocal
from ..settings import Settings
from .polling import Polled


class Watcher(msgspec.Struct):
    """A request that waits for a matching change after `since`."""

    request: int
    until: float
    cause: str
    cls: str
    since: int
    missed: int
    chosen: Predicate | None


class WatchBuffer:
    """Buffered changes and pending watchers."""

    def __init__(self, node: int, token: str, settings: Settings) -> None:
        self.waiting: list[Watcher] = []
        self._node = node
        self._token = token
        self._most = settings.watch_events
        self._ring: deque[dict[str, Any]] = deque(maxlen=settings.watch_ring)
        self._kept = settings.watch_kept
        self._until = 0.0
        self._watched = False
        self._last = 0

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        return min((watcher.until for watcher in self.waiting), default=None)

    def tell(self, now: float, what: str, polled: Polled, names: Collection[str]) -> None:
        """Record that a resource `appeared`, is `gone`, or `changed` the attributes in `names`."""
        self._last += 1
        if not self._watched:
            return
        resource = polled.resource
        self._ring.append(
            {
                "type": what,
                "class": resource.cls,
                "id": resource.id,
                "key": resource.key,
                "node": self._node,
                "attributes": {**resource.key, **polled.attributes},
                "changed": list(names),
                **polled.unknown(now),
            }
        )

    def ask(self, now: float, request: int, cause: str, question: WatchLocal, chosen: Predicate | None) -> None:
        """Register a watcher. Without a token it starts at the current position."""
        self._watched, self._until = True, now + question.wait + self._kept
        oldest = self._last - len(self._ring)
        since, missed = question.since, 0
        if question.token != self._token:
            since = self._last if not question.token else oldest
            missed = 1 if question.token else 0  # at least: what the process before this one saw is gone with it
        elif since < oldest:
            since, missed = oldest, oldest - since
        since = min(since, self._last)
        until = now + question.wait
        self.waiting.append(Watcher(request, until, cause, question.cls, since, missed, chosen))

    def tick(self, now: float) -> list[Effect]:
        """Reply to watchers that have events or have timed out."""
        if self._watched and self._until <= now:
            self._watched = False
            self._ring.clear()
        effects: list[Effect] = []
        oldest = self._last - len(self._ring)
        for watcher in list(self.waiting):
            events: list[dict[str, Any]] = []
            while watcher.since < self._last and len(events) < self._most:
                event = self._ring[max(watcher.since - oldest, 0)]
                watcher.since += 1
                if event["class"] == watcher.cls and (
                    watcher.chosen is None or watcher.chosen(event["attributes"], "unreadable" in event)
                ):
                    events.append(event)
            if events or watcher.missed or watcher.until <= now:
                self.waiting.remove(watcher)
                found = {"token": self._token, "to": watcher.since, "missed": watcher.missed, "events": events}
                effects.append(Reply(watcher.request, found, watcher.cause))
        return effects
