"""Programs with `wait_for_ready` that work all the time, and the promises that let them repeat an operation.

No operation runs twice, and none runs at all if its error says that it has not.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import covey

from explore.sites import SPARE_NODE
from explore.world import Area, World

SERVICE = "tally"
KEY = "/app/waiting"
PROVIDERS = ("n1", "n2")
DESTINATIONS = (*PROVIDERS, "any")
TIMEOUTS_SECONDS = (0.5, 10)
PAUSE_SECONDS = 0.3
HANDLER_SECONDS = 0.2
"""Long enough that a fault often meets a call in flight."""


class Waiting(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._runs = Counter[int]()
        self._refusals: dict[int, str] = {}  # The code of each error that has promised that nothing ran.
        self._outcomes = Counter[str]()
        self._stop = asyncio.Event()
        self._programs: list[asyncio.Task[None]] = []

    async def set_up(self) -> None:
        programs = [*map(self._provide, PROVIDERS), self._call_and_write("n3")]
        if self.world.site.kind == "daemons":  # A blocking client's thread does not follow the virtual clock.
            programs.append(self._call_blocking(SPARE_NODE))
        self._programs = [self.world.spawn(program) for program in programs]

    async def _provide(self, node: str) -> None:
        async def run(number: int) -> None:
            self._runs[number] += 1
            await asyncio.sleep(HANDLER_SECONDS)

        state = self.world.site.nodes[node].state
        async with covey.connect(state, wait_for_ready=True) as bus, bus.serve(SERVICE, {"run": run}):
            await self._stop.wait()

    async def _call_and_write(self, node: str) -> None:
        async with (
            covey.connect(self.world.site.nodes[node].state, wait_for_ready=True) as bus,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(self._repeat("call", partial(self._call, bus.call)))
            tasks.create_task(self._repeat("write", partial(self._write, bus)))

    async def _call_blocking(self, node: str) -> None:
        state = self.world.site.nodes[node].state
        with await asyncio.to_thread(covey.connect_sync, state, wait_for_ready=True) as bus:
            await self._repeat("blocking call", partial(self._call, partial(asyncio.to_thread, bus.call)))

    async def _repeat(self, name: str, operation: Callable[[int, float], Awaitable[None]]) -> None:
        """Run one numbered operation after another, until the activity ends."""
        timeouts = itertools.cycle(TIMEOUTS_SECONDS)
        while not self._stop.is_set():
            number, outcome = next(self._numbers), "succeeded"
            try:
                await operation(number, next(timeouts))
            except covey.CoveyError as error:
                outcome = "may have run" if error.may_have_run else "refused"
                if not error.may_have_run:
                    self._refusals[number] = error.code
            self._outcomes[f"{name} {outcome}"] += 1
            await asyncio.sleep(PAUSE_SECONDS)

    async def _call(self, call: Callable[..., Awaitable[object]], number: int, timeout: float) -> None:
        await call(SERVICE, "run", number=number, node=DESTINATIONS[number % len(DESTINATIONS)], timeout=timeout)

    async def _write(self, bus: covey.Connection, number: int, timeout: float) -> None:
        """Write the number on condition of the key's revision. A second run would fail on the first one's write."""
        revision = await self._read(bus)
        try:
            await bus.registry.put(KEY, number, if_revision=revision, timeout=timeout)
        except covey.CompareFailed:
            await self._read(bus)
            if self._runs[number]:
                self._runs[number] += 1

    async def _read(self, bus: covey.Connection) -> int:
        """Record that the write of the key's value has run, and return the key's revision."""
        with suppress(covey.KeyNotFound):
            entry = await bus.registry.get(KEY)
            self._runs[entry.value] = max(self._runs[entry.value], 1)
            return entry.mod_revision
        return 0

    async def check(self) -> None:
        for number, runs in self._runs.items():
            if runs > 1:
                self.world.report("request-repeated/wait-for-ready", f"operation {number} ran {runs} times")
            if code := self._refusals.get(number):
                detail = f"operation {number} ran, but was refused with {code}"
                self.world.report("refused-request-ran/wait-for-ready", detail)

    async def wind_down(self) -> None:
        self._stop.set()
        await asyncio.gather(*self._programs)
        self.world.log.info("operations with wait_for_ready: %s", dict(self._outcomes))
        if not self._outcomes["call succeeded"] or not self._outcomes["write succeeded"]:
            self.world.report("no-progress/wait-for-ready", f"the outcomes were {dict(self._outcomes)}")
