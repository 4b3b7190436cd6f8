"""Streams, and the promise that a reader gets all items or a prefix and an error, and that no generator stays open."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress

import covey

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, World

SERVICE = "counter"
COUNT = 40
END_SECONDS = 60
"""Covers the wait for a slot, the slowest stream, and the silence of its reader."""


class Streams(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._buses: dict[str, covey.Connection] = {}
        self._programs = AsyncExitStack()
        self._open_generators = 0

    async def set_up(self) -> None:
        self.world.stack.push_async_callback(self._programs.aclose)

    async def _start_programs(self) -> None:
        """Start a program on each running node that has none. Episodes without these steps are spared the cost."""
        for node in NODES:
            if node not in self._buses and self.world.site.is_running(node):
                with suppress(covey.CoveyError):
                    bus = await self._programs.enter_async_context(covey.connect(self.world.site.nodes[node].state))
                    self._buses[node] = bus
                    serving = bus.serve(SERVICE, {"count": self._count}, shared="cluster", concurrency=2, drain=0)
                    await self._programs.enter_async_context(serving)

    async def _count(self, pause: float) -> AsyncIterator[int]:
        self._open_generators += 1
        try:
            for number in range(COUNT):
                yield number
                await asyncio.sleep(pause)
        finally:
            self._open_generators -= 1

    async def _read(self, node: str, target: str, pause: float, wanted: int) -> None:
        received: list[int] = []
        with suppress(covey.CoveyError):
            async with self._buses[node].stream(SERVICE, "count", pause=pause, node=target) as stream:
                async for number in stream:
                    if number != len(received):
                        self.world.report("stream-order", f"a reader on {node} got {number} after {received}")
                    received.append(number)
                    if len(received) == wanted:
                        return
                if len(received) != COUNT:
                    self.world.report("stream-cut-short", f"a stream on {node} ended after {len(received)} items")

    @step("messages", weight=3, node=NODES, target=(*NODES, "any"), pause=(0.0, 0.5), wanted=(3, 1000), count=(1, 5))
    async def read_streams(self, node: str, target: str, pause: float, wanted: int, count: int) -> None:
        """Begin concurrent streams, whose readers leave after `wanted` items."""
        await self._start_programs()
        for _ in range(count if node in self._buses else 0):
            self.world.spawn(self._read(node, target, pause, wanted))

    async def wind_down(self) -> None:
        """Wait for the generators before stopping their programs, which would close them in any case."""
        for _ in range(END_SECONDS):
            if not self._open_generators:
                break
            await asyncio.sleep(1)
        else:
            self.world.report("leak/generator", f"{self._open_generators} generators of streams are still open")
        with suppress(covey.CoveyError):
            await self._programs.aclose()
