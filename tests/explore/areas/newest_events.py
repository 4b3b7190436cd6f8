"""Slow viewers and late joiners, and the promise that each ends with the newest event of a topic."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field

import covey
from covey.bus.rpc.events.subscription import Subscription

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World

QUIET_SECONDS = 3
"""A late joiner has all retained events once none has arrived for this long."""


@dataclass
class Viewer:
    """A subscription with `latest=True` to the frames of n1. `shown` has the last frame's number, by topic."""

    node: str
    subscription: Subscription
    shown: dict[str, int] = field(default_factory=dict)


class NewestEvents(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._viewers: list[Viewer] = []
        self._drawing_seconds = 0.2
        self._newest: dict[str, int] = {}
        self._first_published_at: float | None = None

    async def set_up(self) -> None:
        for node in ("n1", "n2"):
            viewer = Viewer(node, self.world.buses[node].subscribe("live.*", node="n1", latest=True))
            await self.world.stack.enter_async_context(viewer.subscription)
            self._viewers.append(viewer)
            self.world.spawn(self._view(viewer))

    async def _view(self, viewer: Viewer) -> None:
        try:
            async for event in viewer.subscription:
                number = event.body[0]
                if number <= viewer.shown.get(event.topic, -1) and not event.welcome:
                    self.world.report("latest-went-back", f"{viewer.node} got an older frame of {event.topic}")
                viewer.shown[event.topic] = number
                await asyncio.sleep(self._drawing_seconds)
        except covey.CoveyError:
            self._viewers.remove(viewer)  # The error reports that it has ended.

    @step("events", weight=3, count=(1, 30, 200), cameras=(1, 3), size=(0, 100_000))
    async def publish_frames(self, count: int, cameras: int, size: int) -> None:
        if self._first_published_at is None:
            self._first_published_at = self.world.now()
        with suppress(covey.CoveyError):
            for index in range(count):
                topic, number = f"live.camera{index % cameras}", next(self._numbers)
                await self.world.buses["n1"].publish(topic, [number, bytes(size)])
                self._newest[topic] = number
                await asyncio.sleep(0.01)

    @step("events", seconds=(0, 0.2, 5))
    async def slow_down_viewers(self, seconds: float) -> None:
        self._drawing_seconds = seconds

    @step("events", weight=2, first=NODES, second=NODES, joiner=NODES, latest=(False, True))
    async def join_after_two_publishers(self, first: str, second: str, joiner: str, latest: bool) -> None:
        """A command publishes "old" and exits, another "new" a second later, and then a program subscribes."""
        if not self.world.is_calm():
            return
        topic = f"setting.s{next(self._numbers)}"
        bodies = []
        with suppress(covey.CoveyError):
            for node, body in ((first, "old"), (second, "new")):
                async with covey.connect(self.world.site.nodes[node].state) as command:
                    await command.publish(topic, body)
                await asyncio.sleep(1)
            async with self.world.buses[joiner].subscribe(topic, node="all", latest=latest) as events:
                with suppress(covey.Timeout):
                    while True:
                        bodies.append((await events.get(QUIET_SECONDS)).body)
            if bodies[-1:] != ["new"] and self.world.is_calm():
                self.world.report("retained-order", f"{joiner} read {bodies} after {first} and {second} had published")

    async def check(self) -> None:
        for viewer in self._viewers:
            missed, backlog = viewer.subscription.missed, viewer.subscription.backlog
            if missed or backlog > len(self._newest):
                self.world.report("latest-piled-up", f"{viewer.node} has missed {missed} frames and queued {backlog}")

    async def repair(self) -> None:
        self._drawing_seconds = 0.2

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        # A node withdraws its retained events when it leaves the cluster.
        if self._first_published_at is None or self.world.moved.since(self._first_published_at):
            return
        for viewer in self._viewers:
            if viewer.shown != self._newest:
                yield Unsettled("latest-outdated", f"{viewer.node} shows {viewer.shown}, not {self._newest}", 30)
