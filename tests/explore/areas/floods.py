"""Floods and large messages between nodes, and the promises that they arrive intact and in order, and cost nothing.

A link cuts a large message into pieces, and lets others pass between them. Each flood therefore alternates large and
small messages.
"""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import covey
from covey.errors import QuotaExceeded

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World

KINDS = ("requests", "replies", "events", "values")
SIZES = (3000, 70_000, 1_000_000, 16_000_000)
FLOOD_BYTES = 16_000_000
MAX_MESSAGES = 2000
MAX_WRITES = 16
MAX_VALUE_BYTES = 1_000_000
TIMEOUT_SECONDS = 120.0


class Flood:
    """Numbered messages from a new program on `source` to one on `sink`. Those with even numbers have `size` bytes."""

    def __init__(self, world: World, name: str, source: str, sink: str, size: int) -> None:
        self._world = world
        self._name = name
        self._source = source
        self._sink = sink
        self._noise = random.Random(size).randbytes(size)
        self._numbers = range(min(2 * (FLOOD_BYTES // size), MAX_MESSAGES))
        self._last_number = -1

    async def run(self, kind: str) -> None:
        world = self._world
        started_at = world.now()
        nodes = world.site.nodes
        send = getattr(self, f"_send_{kind}")
        try:
            with world.site.running_command(), suppress(covey.Overloaded):
                async with (
                    asyncio.timeout(TIMEOUT_SECONDS),
                    covey.connect(nodes[self._source].state) as source,
                    covey.connect(nodes[self._sink].state) as sink,
                ):
                    await send(source, sink)
        except (covey.CoveyError, TimeoutError) as error:
            if world.is_calm_since(started_at - 60):
                world.report(f"flood-failed/{kind}", f"from {self._source} to {self._sink}: {error!r}")

    async def _send_requests(self, source: covey.Connection, sink: covey.Connection) -> None:
        async def call(number: int) -> None:
            body = self._make_body(number)
            await source.call(self._name, "take", number=number, body=body, node=self._sink, timeout=TIMEOUT_SECONDS)

        async with sink.serve(self._name, {"take": self._receive_in_order}):
            await asyncio.gather(*map(call, self._numbers))

    async def _send_replies(self, source: covey.Connection, sink: covey.Connection) -> None:
        async def call(number: int) -> None:
            body = await sink.call(self._name, "give", number=number, node=self._source, timeout=TIMEOUT_SECONDS)
            self._check_body(number, body)

        async with source.serve(self._name, {"give": self._make_body}):
            await asyncio.gather(*map(call, self._numbers))

    async def _send_events(self, source: covey.Connection, sink: covey.Connection) -> None:
        async with sink.subscribe(self._name, node=self._source) as events:
            for number in self._numbers:
                await source.publish(self._name, [number, self._make_body(number)])
            received = 0
            async for event in events:
                number, body = event.body
                if event.welcome and number == self._last_number:
                    continue  # The retained event is repeated after an outage.
                self._receive_in_order(number, body)
                received += 1
                if number == self._numbers[-1]:
                    break
            if events.missed_is_exact and received + events.missed != len(self._numbers):
                detail = f"{received} of {len(self._numbers)} events arrived, and {events.missed} count as missed"
                self._world.report("flood-miscounted", detail)

    async def _send_values(self, source: covey.Connection, sink: covey.Connection) -> None:
        key = f"/app/{self._name}"
        value = self._noise[: MAX_VALUE_BYTES // 2].hex()
        with suppress(QuotaExceeded):  # Another step may have lowered the quota.
            await asyncio.gather(*(source.registry.put(key, value) for _ in range(MAX_WRITES)))
            if (await sink.registry.get(key)).value != value:
                self._world.report("flood-corrupted", f"{self._sink} reads another value of {key}")
        await source.registry.delete(key)

    def _make_body(self, number: int) -> bytes:
        if number % 2:
            return b"small"
        return self._noise[number:] + self._noise[:number]

    def _check_body(self, number: int, body: bytes) -> None:
        if body != self._make_body(number):
            self._world.report("flood-corrupted", f"message {number} changed on its way to {self._sink}")

    def _receive_in_order(self, number: int, body: bytes) -> None:
        self._check_body(number, body)
        if number <= self._last_number:
            self._world.report("flood-reordered", f"{self._sink} got message {number} after {self._last_number}")
        self._last_number = number


class Floods(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._tasks: list[asyncio.Task[None]] = []

    @step("messages", weight=3, kind=KINDS, source=NODES, sink=NODES, size=SIZES)
    async def begin_flood(self, kind: str, source: str, sink: str, size: int) -> None:
        """The next step, which may be a fault, finds the messages on their way."""
        flood = Flood(self.world, f"flood{next(self._numbers)}", source, sink, size)
        self._tasks.append(self.world.spawn(flood.run(kind)))

    @step("messages", weight=3, kind=KINDS, source=NODES, sink=NODES, size=SIZES)
    async def flood_both_ways(self, kind: str, source: str, sink: str, size: int) -> None:
        """No other step runs meanwhile, so in a calm cluster only the floods can cause an election or a new view."""
        started_at = self.world.now()
        before = await self._read_term_and_members()
        await self.begin_flood(kind, source, sink, size)
        await self.begin_flood(kind, sink, source, size)
        await asyncio.wait(self._tasks)
        after = await self._read_term_and_members()
        if after != before and self.world.is_calm_since(started_at - 60):
            self.world.report("flood-disrupts", f"the term and the members changed from {before} to {after}")

    async def _read_term_and_members(self) -> tuple[Any, Any]:
        registry = await self.world.query("registry", "status") or {}
        liveness = await self.world.query("liveness", "status") or {}
        view = liveness.get("view") or {}
        return registry.get("epoch"), [member["name"] for member in view.get("members", ())]

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if not all(task.done() for task in self._tasks):
            yield Unsettled("flood-hangs", "a flood outlasts its timeout", 2 * TIMEOUT_SECONDS)
