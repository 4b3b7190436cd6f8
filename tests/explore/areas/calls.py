"""Workers and their callers, and the promises that a request runs at most once, and that its loss is reported."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field

import covey

from explore.shipped import APP
from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World, cancel_all

SERVICE = "work"
DRAIN_SECONDS = 30.0
MAX_QUEUED_SENDS = 10_000

IDLE_SECONDS = 3.0
"""How long a worker may idle while a request waits."""


ERRORS = ("OutOfStock", "CardDeclined", "Failed", "Overloaded")


@dataclass
class Worker:
    node: str
    idle_since: float | None = None
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None


class Calls(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        # Defining an error affects the whole process, so it is not done on import.
        self._errors = {name: getattr(covey, name, None) or type(name, (covey.CoveyError,), {}) for name in ERRORS}
        self._numbers = itertools.count()
        self._runs = Counter[int]()
        self._refusals: dict[int, str] = {}  # The code of each error that has promised that its request did not run.
        self._workers: list[Worker] = []
        self._sent: dict[int, float] = {}
        self._callers: set[asyncio.Task[None]] = set()
        self._longest_drain = 0.0
        self._wound_down = False

    async def set_up(self) -> None:
        for node in ("n1", "n2"):
            await self.start_worker(node)

    @step("messages", weight=2, node=NODES)
    async def start_worker(self, node: str) -> None:
        worker = Worker(node)
        worker.task = self.world.spawn(self._serve(worker))
        self._workers.append(worker)

    @step("messages", weight=3, count=(1, 1, 10))
    async def stop_workers(self, count: int) -> None:
        stopping, self._workers = self._workers[:count], self._workers[count:]
        for worker in stopping:
            worker.stop.set()

    async def _serve(self, worker: Worker) -> None:
        async def run(number: int, seconds: float, error: str | None = None) -> int:
            self._runs[number] += 1
            if self._runs[number] > 1:
                self.world.report("request-repeated", f"request {number} ran again on {worker.node}")
            self._check_refusal(number)
            worker.idle_since = None
            try:
                await asyncio.sleep(seconds)
            finally:
                worker.idle_since = self.world.now()
            if error:
                raise self._errors[error]("as requested")
            return number

        with suppress(covey.CoveyError):
            async with (
                covey.connect(self.world.site.nodes[worker.node].state) as bus,
                bus.serve(SERVICE, {"run": run}, shared="cluster", concurrency=1, drain=DRAIN_SECONDS),
            ):
                worker.idle_since = self.world.now()
                await worker.stop.wait()
                stopped_at = self.world.now()
            self._longest_drain = max(self._longest_drain, self.world.now() - stopped_at)

    @step(
        "messages",
        weight=8,
        node=NODES,
        count=(1, 3, 6),
        longest=(0, 4, 15),
        timeout=(1, 10, 10),
        error=(None, None, None, *ERRORS),
    )
    async def call_workers(self, node: str, count: int, longest: float, timeout: float, error: str | None) -> None:
        """Begin calls of up to `longest` seconds, the first on `node` and each further one on the next node."""
        for index in range(count):
            caller = NODES[(NODES.index(node) + index) % len(NODES)]
            seconds = (longest, longest / 5, 0)[index % 3]
            task = self.world.spawn(self._call(caller, seconds, timeout * (3 if seconds == longest else 1), error))
            self._callers.add(task)
            task.add_done_callback(self._callers.discard)
            await asyncio.sleep(0.2)

    async def _call(self, node: str, seconds: float, timeout: float, error: str | None) -> None:
        world, number, started_at = self.world, next(self._numbers), self.world.now()
        arguments = {"number": number, "seconds": seconds, "error": error}
        try:
            async with asyncio.timeout(timeout + 5):
                result = await world.buses[node].call(SERVICE, "run", arguments, node="any", timeout=timeout)
        except covey.CoveyError as raised:
            self._check_error(number, raised, error, started_at)
        except TimeoutError:
            world.report("call-hangs", f"a call on {node} outlasted its timeout")
        else:
            if result != number or error:
                world.report("wrong-result", f"request {number} returned {result}")

    @step("messages", weight=3, node=NODES, timeout=(2, 10))
    async def call_all_nodes(self, node: str, timeout: float) -> None:
        """Every node that the caller's node knows has its own result, or an error, by the deadline."""
        world = self.world
        bus = world.buses[node]
        started_at = world.now()
        try:
            before = await bus.call("dcm", "local")
            async with asyncio.timeout(timeout + 5):
                outcomes = await bus.call_all("dcm", "local", timeout=timeout)
            after = await bus.call("dcm", "local")
        except covey.CoveyError:
            return  # The caller's own daemon is down, or in no cluster.
        except TimeoutError:
            world.report("call-hangs", f"call_all on {node} outlasted its timeout")
            return
        if before["nodes_version"] != after["nodes_version"]:
            return
        for number, definition in before["nodes"].items():
            outcome = outcomes.get(definition["name"])
            if outcome is None:
                world.report("node-omitted", f"call_all on {node} has no outcome for node {number}")
            elif isinstance(outcome, covey.CoveyError):
                if world.is_calm_since(started_at - 60):
                    world.report("wrong-error", f"call_all on {node} got {outcome.code} from node {number}")
            elif outcome["node"] != number:
                world.report("wrong-result", f"node {outcome['node']} responded for node {number}")

    def _check_refusal(self, number: int) -> None:
        """A refused request must not run, either before its error or after it."""
        if self._runs[number] and (code := self._refusals.get(number)):
            self.world.report("refused-request-ran", f"request {number} ran, but was refused with {code}")

    def _check_error(self, number: int, raised: covey.CoveyError, expected: str | None, started_at: float) -> None:
        world = self.world
        if raised.message == "as requested" and type(raised) is not self._errors[str(expected)]:
            world.report("wrong-error", f"{expected} arrived as {type(raised).__name__}")
        if not raised.may_have_run or isinstance(raised, covey.NoService):
            self._refusals[number] = raised.code
            self._check_refusal(number)
        never_started = isinstance(raised, covey.Timeout) and not self._runs[number]
        if never_started and world.now() > started_at + IDLE_SECONDS and world.is_calm_since(started_at - 60):
            for worker in self._workers:
                if worker.idle_since is not None and worker.idle_since < world.now() - IDLE_SECONDS:
                    world.report("request-starved", f"a call timed out in a queue while {worker.node} was idle")

    @step("messages", weight=3, node=NODES, count=(10, 3000))
    async def send_to_workers(self, node: str, count: int) -> None:
        """Send one-way requests, but only where the local broker can account for them."""
        has_worker = any(worker.node == node and worker.idle_since for worker in self._workers)
        if not has_worker or self._count_unrun() + count > MAX_QUEUED_SENDS:
            return
        with suppress(covey.CoveyError):
            for _ in range(count):
                number = next(self._numbers)
                await self.world.buses[node].send(SERVICE, "run", number=number, seconds=0.002)
                self._sent[number] = self.world.now()
            await self.world.buses[node].call("bus", "ping")  # The broker has now accepted them.

    def _count_unrun(self) -> int:
        return sum(not self._runs[number] for number in self._sent)

    async def wind_down(self) -> None:
        await cancel_all(self._callers)
        await self.stop_workers(len(self._workers))
        self._wound_down = True

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if not self._wound_down:
            return
        reported = 0
        for name, bus in self.world.buses.items():
            with suppress(covey.CoveyError):
                status = await bus.call("bus", "status")
                reported += sum(status["losses"].values())
                for pool in status.get("pools", ()):
                    if pool["service"] != APP:  # A declared app keeps running, and `packages.py` checks it.
                        yield Unsettled("leak/worker-slots", f"{name} still has {pool}")
        first_sent_at = min(self._sent.values(), default=0)
        lost = self._count_unrun()
        is_excused = self._longest_drain >= DRAIN_SECONDS and lost <= reported
        if lost and not is_excused and self.world.is_calm_since(first_sent_at - 60):
            yield Unsettled(
                "sends-lost", f"{lost} requests never ran, and the brokers report {reported} losses", DRAIN_SECONDS + 5
            )
