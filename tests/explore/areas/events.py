"""Publishers and subscribers, and the promise that each event is either received or counted as missed."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field

import covey
from covey.bus.rpc.events.subscription import Subscription

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World

from .faults import Faults

BATCH = 200


@dataclass
class Subscriber:
    """A subscription on `node` to the events of `source`, which had `first` events when it began."""

    node: str
    source: str
    first: int
    source_restarts: int
    subscription: Subscription
    received: set[int] = field(default_factory=set)
    paused_until: float = 0.0


class Events(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._published = Counter[str]()
        self._subscribers: list[Subscriber] = []

    async def set_up(self) -> None:
        for node, source in (("n1", "n1"), ("n2", "n1"), ("n4", "n2")):
            await self._subscribe(node, source)

    async def _subscribe(self, node: str, source: str) -> None:
        subscription = self.world.buses[node].subscribe("job.*", node=source)
        await self.world.stack.enter_async_context(subscription)
        restarts = self.world.area(Faults).restarts[source]
        subscriber = Subscriber(node, source, self._published[source], restarts, subscription)
        self._subscribers.append(subscriber)
        self.world.spawn(self._read(subscriber, subscription))

    async def _read(self, subscriber: Subscriber, events: AsyncIterator[covey.Event]) -> None:
        try:
            async for event in events:
                if event.body[0] in subscriber.received and not event.welcome:
                    self.world.report("event-repeated", f"{subscriber.node} got {event.topic} twice")
                subscriber.received.add(event.body[0])
                while subscriber.paused_until > self.world.now():  # noqa: ASYNC110
                    await asyncio.sleep(1)
        except covey.CoveyError:
            self._subscribers.remove(subscriber)  # The error reports that it has ended.

    @step("events", weight=6, node=("n1", "n2"), count=(1, 50, 1000), topics=("one", "each"), size=(0, 0, 50_000))
    async def publish_events(self, node: str, count: int, topics: str, size: int) -> None:
        bus = self.world.buses[node]
        with suppress(covey.CoveyError):
            for index in range(count):
                number = next(self._numbers)
                await bus.publish(f"job.{number}.done" if topics == "each" else "job.done", [number, bytes(size)])
                self._published[node] += 1
                if index % BATCH == 0 or size:
                    await asyncio.sleep(0.001)

    @step("events", weight=3, seconds=(5, 60, 200))
    async def pause_subscribers(self, seconds: float) -> None:
        for subscriber in self._subscribers:
            subscriber.paused_until = self.world.now() + seconds

    @step("events", node=NODES, count=(1, 20))
    async def drop_connections(self, node: str, count: int) -> None:
        """A program connects with the blocking client again and again, and never closes a connection."""
        with self.world.site.running_command(), suppress(covey.CoveyError):
            for _ in range(count if self.world.site.is_running(node) else 0):
                await asyncio.to_thread(covey.connect_sync, self.world.site.nodes[node].state)

    async def repair(self) -> None:
        for subscriber in self._subscribers:
            subscriber.paused_until = 0.0

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        restarts = self.world.area(Faults).restarts
        for subscriber in self._subscribers:
            published = self._published[subscriber.source] - subscriber.first
            missed = subscriber.subscription.missed
            accounted = len(subscriber.received) + missed
            detail = (
                f"{subscriber.source} published {published}; {subscriber.node} received {len(subscriber.received)}"
                f" and missed {missed}"
            )
            if restarts[subscriber.source] != subscriber.source_restarts:
                # A broker that restarts forgets its count, but the loss must not go unnoticed.
                if accounted < published and (not missed or subscriber.subscription.missed_is_exact):
                    yield Unsettled("events-lost", detail, 30)
            elif accounted < published:
                yield Unsettled("events-lost", detail, 30)
            elif accounted > published and not self._has_estimated_a_move(subscriber):
                yield Unsettled("events-overcounted", detail, 0)

    def _has_estimated_a_move(self, subscriber: Subscriber) -> bool:
        """The time in another cluster is a gap of unknown size, which counts as one event and must be marked so."""
        return subscriber.node in self.world.moved.since(0) and not subscriber.subscription.missed_is_exact
