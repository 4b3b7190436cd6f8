"""Large events in shared memory, and the promise that each one that arrives has the checksum that it was sent with."""

import asyncio
import random
from contextlib import suppress

import covey
from support.bus.frames import is_intact, make_frame

from explore.steps import step
from explore.world import Area, World


class Frames(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._rng = random.Random(0)
        self._has_readers = False

    async def _read(self, node: str, seconds_per_frame: float) -> None:
        with suppress(covey.CoveyError):
            async with self.world.buses[node].subscribe("frames.*", node="n1") as events:
                async for event in events:
                    await asyncio.sleep(seconds_per_frame)
                    # The topic tells whether this is the intact frame of another event.
                    if not is_intact(event.body) or event.body["id"] != event.topic:
                        self.world.report("frame-damaged", f"{node} got {event.topic} #{event.sequence} changed")

    @step("events", weight=3, count=(5, 40), size=(64_000, 1_000_000), seconds=(0.001, 0.5), exits=(False, True))
    async def run_camera(self, count: int, size: int, seconds: float, exits: bool) -> None:
        """A camera publishes while the next steps run. Its readers are fast, slow, and on another node."""
        if not self._has_readers:
            self._has_readers = True
            for node, seconds_per_frame in (("n1", 0), ("n1", 3), ("n2", 0)):
                self.world.spawn(self._read(node, seconds_per_frame))
        self.world.spawn(self._connect_and_publish(count, size, seconds, exits))

    async def _connect_and_publish(self, count: int, size: int, seconds: float, exits: bool) -> None:
        with suppress(covey.CoveyError):
            if not exits:
                await self._publish(self.world.buses["n1"], count, size, seconds)
                return
            async with covey.connect(self.world.site.nodes["n1"].state, cluster="any") as bus:
                await self._publish(bus, count, size, seconds)

    async def _publish(self, bus: covey.Connection, count: int, size: int, seconds: float) -> None:
        for number in range(count):
            await asyncio.sleep(seconds)
            topic = f"frames.{number % 3}"
            with suppress(covey.CoveyError):
                await bus.publish(topic, make_frame(self._rng, size, topic))
