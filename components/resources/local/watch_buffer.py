"""A ring buffer of local resource changes, for long-polling watchers.

Changes are numbered from 1 in each run, and a slow watcher learns how many it missed. Without recent watchers, changes
are counted but not kept. Selections apply to the state after the change.
"""

from collections import deque
from collections.abc import Collection, Iterable

import msgspec
from covey.bus.machine import Effect, Reply
from covey.components.interfaces.resources import LocalChange, LocalChanges
from covey.components.resources.messages import WatchLocal
from covey.components.resources.settings import Settings
from covey.config.expressions.predicate import Predicate

from .polling import PolledResource
from .registry_cache import Resource


class Watcher(msgspec.Struct):
    """A request that waits for a matching change after `since`."""

    request: int
    expires_at: float
    cause: str
    cls: str
    since: int
    missed: int
    predicate: Predicate | None


class WatchBuffer:
    """Buffered changes and pending watchers."""

    def __init__(self, node: int, token: str, settings: Settings) -> None:
        self.waiting: list[Watcher] = []
        self._node = node
        self._token = token
        self._max_events = settings.max_watch_events
        self._events: deque[LocalChange] = deque(maxlen=settings.watch_buffer_size)
        self._retention = settings.watch_retention
        self._retain_until = 0.0
        self._watched = False
        self._last_sequence = 0
        self._adopted: dict[str, Resource] = {}  # By path, what an earlier actor has stored and this one has not found.

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        return min((watcher.expires_at for watcher in self.waiting), default=None)

    def record_change(
        self, now: float, kind: str, polled: PolledResource, names: Collection[str], node: int = 0
    ) -> None:
        """Record that a resource of `node` (default: this one) `appeared`, is `gone`, or `changed` `names`."""
        if kind == "appeared" and (earlier := self._adopted.pop(polled.resource.path, None)):
            kind = "changed"
            current = polled.resource.attributes
            names = [name for name in current | earlier.attributes if current.get(name) != earlier.attributes.get(name)]
            if not names:
                return
        self._last_sequence += 1
        if not self._watched:
            return
        resource = polled.resource
        self._events.append(
            LocalChange(
                type=kind,
                cls=resource.cls,
                id=resource.id,
                key=resource.key,
                node=node or self._node,
                attributes={**resource.key, **polled.attributes},
                changed=list(names),
                **polled.unknown_fields(now),
            )
        )

    def begin_takeover(self, now: float, stored: Iterable[Resource]) -> None:
        """Keep how a new actor's discovery differs from the `stored` resources, for the watchers of the last actor."""
        self._adopted |= {resource.path: resource for resource in stored}
        self._watched = True
        self._retain_until = max(self._retain_until, now + self._retention)

    def end_takeover(self, now: float, classes: Collection[str]) -> None:
        """Record that the adopted resources of some classes are gone, since a complete discovery has not found them."""
        for path, resource in list(self._adopted.items()):
            if resource.cls in classes:
                del self._adopted[path]
                self.record_change(now, "gone", PolledResource(resource, None, now), ())

    def add_watcher(self, now: float, request: int, cause: str, query: WatchLocal, predicate: Predicate | None) -> None:
        """Register a watcher. Without a token it starts at the current position."""
        self._watched, self._retain_until = True, now + query.wait + self._retention
        oldest = self._last_sequence - len(self._events)
        since, missed = query.since, 0
        if query.token != self._token:
            since = self._last_sequence if not query.token else oldest
            missed = 1 if query.token else 0  # The previous run's changes are lost, and their number is unknown.
        elif since < oldest:
            since, missed = oldest, oldest - since
        since = min(since, self._last_sequence)
        expires_at = now + query.wait
        self.waiting.append(Watcher(request, expires_at, cause, query.cls, since, missed, predicate))

    def remove_watcher(self, request: int) -> None:
        """Forget a watcher whose caller has given up."""
        self.waiting = [watcher for watcher in self.waiting if watcher.request != request]

    def tick(self, now: float) -> list[Effect]:
        """Reply to watchers that have events or have timed out."""
        if self._watched and self._retain_until <= now:
            self._watched = False
            self._events.clear()
        effects: list[Effect] = []
        oldest = self._last_sequence - len(self._events)
        for watcher in list(self.waiting):
            events: list[LocalChange] = []
            while watcher.since < self._last_sequence and len(events) < self._max_events:
                event = self._events[max(watcher.since - oldest, 0)]
                watcher.since += 1
                if event.cls == watcher.cls and (
                    watcher.predicate is None or watcher.predicate(event.attributes, bool(event.unreadable))
                ):
                    events.append(event)
            if events or watcher.missed or watcher.expires_at <= now:
                self.waiting.remove(watcher)
                batch = LocalChanges(self._token, watcher.since, watcher.missed, events)
                effects.append(Reply(watcher.request, batch, watcher.cause))
        return effects
