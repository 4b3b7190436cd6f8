"""Shared services on real brokers: free capacity, balancing across nodes, draining and blocking handlers."""

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import covey
import msgspec
import pytest
from covey import errors
from support.bus.brokers import cluster
from support.bus.threads import serve_blocking
from support.waiting import wait_until


class Worker:
    """Handlers that record their jobs. `hold` blocks until `gate` is set."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.jobs: list[int] = []
        self.released = 0
        self.holding = asyncio.Event()
        self.gate = asyncio.Event()

    @covey.verb()
    async def run(self, job: int = 0) -> str:
        self.jobs.append(job)
        await asyncio.sleep(0.001)
        return self.name

    @covey.verb()
    async def hold(self) -> str:
        self.holding.set()
        await self.gate.wait()
        self.released += 1
        return self.name


@asynccontextmanager
async def worker(state: Path, name: str, **options: Any) -> AsyncIterator[Worker]:
    handlers = Worker(name)
    async with covey.connect(state) as bus, bus.serve("jobs", handlers, **options):
        yield handlers


async def run_jobs(bus: covey.Connection, count: int, **options: Any) -> Counter[str]:
    """Make concurrent calls, and count them by worker."""
    return Counter(await asyncio.gather(*(bus.call("jobs", "run", job=job, **options) for job in range(count))))


async def wait_for_pool(bus: covey.Connection, **expected: Any) -> None:
    async def matches() -> bool:
        return any(expected.items() <= pool.items() for pool in (await bus.call("bus", "status"))["pools"])

    await wait_until(matches)


async def assert_no_losses(*buses: covey.Connection) -> None:
    assert [(await bus.call("bus", "status"))["losses"] for bus in buses] == [{}] * len(buses)


@pytest.mark.parametrize("operation", ["call", "send"])
async def test_a_busy_worker_gets_no_requests(folder: Path, operation: str) -> None:
    async with (
        cluster(folder, 1) as (bus,),
        worker(folder / "1", "busy", shared=True, concurrency=1) as busy,
    ):
        held = asyncio.create_task(getattr(bus, operation)("jobs", "hold"))
        await busy.holding.wait()
        assert await bus.call("jobs", "ping") == {"service": "jobs"}, "ping needs no slot"
        async with worker(folder / "1", "free", shared=True, concurrency=1) as free:
            assert await run_jobs(bus, 20) == {"free": 20}
            assert free.jobs == list(range(20))
        busy.gate.set()
        await held
        assert await bus.call("jobs", "run") == "busy"
        await assert_no_losses(bus)


async def test_concurrent_calls_reach_a_worker_in_a_batch(folder: Path) -> None:
    sizes = []

    class Arguments(msgspec.Struct):
        job: int

    class Batches:
        @covey.verb(together=Arguments)
        def run(self, requests: Any) -> list[int]:
            sizes.append(len(requests.arguments))
            return [arguments.job for arguments in requests.arguments]

    async with cluster(folder, 1) as (bus,), bus.serve("jobs", Batches(), shared=True):
        assert await asyncio.gather(*(bus.call("jobs", "run", job=job) for job in range(20))) == list(range(20))
        assert sizes in ([20], [1, 19]), "an idle connection sends its first call at once"


@pytest.mark.slow
async def test_a_burst_is_spread_over_the_nodes_only_if_the_workers_opt_in(folder: Path) -> None:
    async with cluster(folder) as (first, _, third):
        async with worker(folder / "1", "a", shared="cluster"), worker(folder / "2", "b", shared="cluster"):
            for bus in (first, third):
                await wait_for_both_nodes(bus)
                assert min((counts := await run_jobs(bus, 200, node="any"))["a"], counts["b"]) >= 50
            assert await run_jobs(first, 10) == {"a": 10}, "without `any`, a call stays on its node"
        async with worker(folder / "1", "a", shared=True), worker(folder / "2", "b", shared="cluster"):
            assert await run_jobs(first, 20, node="any") == {"a": 20}


async def wait_for_both_nodes(bus: covey.Connection) -> None:
    seen = set()
    while len(seen) < 2:
        seen.add(await bus.call("jobs", "run", node="any"))


@pytest.mark.parametrize("caller", [0, 2])
async def test_a_waiting_call_goes_to_the_worker_that_is_free_first(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caller: int
) -> None:
    monkeypatch.setattr("covey.bus.server.routing.pools.INVITATION_WAIT_SECONDS", 600.0)
    async with (
        cluster(folder) as buses,
        worker(folder / "1", "a", shared="cluster", concurrency=1) as short,
        worker(folder / "2", "b", shared="cluster", concurrency=1) as long,
    ):
        await wait_for_both_nodes(buses[caller])
        held = [asyncio.create_task(bus.call("jobs", "hold", timeout=60)) for bus in buses[:2]]
        await short.holding.wait()
        await long.holding.wait()
        waiting = asyncio.create_task(buses[caller].call("jobs", "run", node="any"))
        for node in (1, 2, 1, 2):  # These follow the offers and their rejections.
            await buses[caller].call("bus", "ping", node=node)
        short.gate.set()
        assert await waiting == "a"
        long.gate.set()
        await asyncio.gather(*held)
        for bus in buses:
            await assert_no_losses(bus)


@pytest.mark.slow
async def test_a_node_that_another_caller_keeps_busy_is_passed_over(folder: Path) -> None:
    async with (
        cluster(folder) as (first, second, third),
        worker(folder / "1", "a", shared="cluster", concurrency=1),
        worker(folder / "2", "b", shared="cluster", concurrency=1) as busy,
    ):
        for bus in (first, third):
            await wait_for_both_nodes(bus)
        held = asyncio.create_task(second.call("jobs", "hold", timeout=60))
        await busy.holding.wait()
        for bus in (first, third):
            assert await run_jobs(bus, 20, node="any") == {"a": 20}
        busy.gate.set()
        await held
        await assert_no_losses(first, second, third)


@pytest.mark.slow
async def test_a_rolling_restart_under_load_runs_every_request_once(folder: Path) -> None:
    async with cluster(folder) as buses, AsyncExitStack() as cleanup:
        workers: list[Worker] = []
        stacks = {node: await cleanup.enter_async_context(AsyncExitStack()) for node in "12"}
        submitted: list[int] = []
        stop = asyncio.Event()

        async def start(node: str) -> None:
            workers.append(
                await stacks[node].enter_async_context(worker(folder / node, node, shared="cluster", concurrency=2))
            )

        async def load(bus: covey.Connection) -> None:
            while not stop.is_set():
                for operation in (bus.send, bus.call):
                    submitted.append(len(submitted))
                    await operation("jobs", "run", job=submitted[-1], node="any")

        await start("1")
        await start("2")
        async with asyncio.TaskGroup() as callers:
            for bus in buses * 3:
                callers.create_task(load(bus))
            for node in "121212":
                await wait_until(lambda: len(workers[-1].jobs) > 10)
                await stacks[node].aclose()
                await start(node)
            stop.set()
        await wait_until(lambda: sum(len(each.jobs) for each in workers) >= len(submitted))
        assert sorted(job for each in workers for job in each.jobs) == submitted


async def test_the_last_worker_drains_the_waiting_requests_too(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,), AsyncExitStack() as stack:
        last = await stack.enter_async_context(worker(folder / "1", "last", shared=True, concurrency=1))
        calls = asyncio.gather(*(bus.call("jobs", "hold") for _ in range(5)))
        await wait_for_pool(bus, queued=4)
        leaving = asyncio.create_task(stack.aclose())
        await wait_until_draining(bus)
        assert not leaving.done()
        last.gate.set()
        assert await calls == ["last"] * 5
        await leaving


async def send_backlog(bus: covey.Connection, count: int, slots: int = 1) -> None:
    """Send requests that wait for the worker's gate, and return once those beyond its slots are queued."""
    for _ in range(count):
        await bus.send("jobs", "hold")
    await wait_for_pool(bus, queued=count - slots)


async def wait_until_draining(bus: covey.Connection) -> None:
    with pytest.raises(errors.NoService):
        while True:
            await bus.call("jobs", "ping")


@pytest.mark.slow
@pytest.mark.parametrize("concurrency", [8, None])
async def test_the_last_worker_drains_more_sends_than_it_can_hold(folder: Path, concurrency: int | None) -> None:
    async with cluster(folder, 1) as (bus,), AsyncExitStack() as stack:
        last = await stack.enter_async_context(worker(folder / "1", "last", shared=True, concurrency=concurrency))
        await send_backlog(bus, 2200, concurrency or 1000)
        leaving = asyncio.create_task(stack.aclose())
        await wait_until_draining(bus)
        last.gate.set()
        await leaving
        assert last.released == 2200
        assert "notes_dropped" not in (await bus.call("bus", "status"))["losses"]


async def test_a_new_worker_takes_over_the_backlog_of_a_draining_one(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,), AsyncExitStack() as stack:
        old = await stack.enter_async_context(worker(folder / "1", "old", shared=True, concurrency=1))
        await send_backlog(bus, 20)
        leaving = asyncio.create_task(stack.aclose())
        await wait_until_draining(bus)
        async with worker(folder / "1", "new", shared=True, concurrency=1) as new:
            new.gate.set()
        old.gate.set()
        await leaving
        assert (old.released, new.released) == (1, 19)


async def start_balanced(stack: AsyncExitStack, state: Path, drain: float = 30) -> Worker:
    return await stack.enter_async_context(worker(state, state.name, shared="cluster", concurrency=2, drain=drain))


async def send_balanced_backlog(bus: covey.Connection, workers: list[Worker], count: int) -> None:
    """Block both slots of each worker, and return once `count` numbered jobs wait on the sender's node."""
    for _ in range(2 * len(workers)):
        await bus.send("jobs", "hold", node="any")
    for handlers in workers:
        await handlers.holding.wait()
    for job in range(count):
        await bus.send("jobs", "run", job=job, node="any")
    await bus.call("bus", "status")


async def wait_until_first_node_knows_of_drain(bus: covey.Connection) -> None:
    await wait_until_draining(bus)
    await bus.call("bus", "status", node=1)  # This follows the report of the capacities.


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["2", "23", "12"])
async def test_the_last_workers_drain_the_requests_that_wait_on_another_node(folder: Path, nodes: str) -> None:
    async with cluster(folder, 3) as buses, AsyncExitStack() as cleanup:
        stacks = [await cleanup.enter_async_context(AsyncExitStack()) for _ in nodes]
        workers = [await start_balanced(stack, folder / node) for stack, node in zip(stacks, nodes, strict=True)]
        bus = buses[0]
        await send_balanced_backlog(bus, workers, 60)
        calls = asyncio.gather(*(bus.call("jobs", "run", job=job, node="any") for job in range(60, 80)))
        await asyncio.sleep(0)
        await bus.call("bus", "status")
        leaving = asyncio.gather(*(stack.aclose() for stack in stacks))
        for node in nodes:
            await wait_until_first_node_knows_of_drain(buses[int(node) - 1])
        with pytest.raises(errors.NoService):  # A new request cannot prolong the drain.
            await bus.call("jobs", "run", node="any")
        for handlers in workers:
            handlers.gate.set()
        await asyncio.gather(leaving, calls)
        assert sorted(job for handlers in workers for job in handlers.jobs) == list(range(80))
        assert all(["notes_dropped" not in (await each.call("bus", "status"))["losses"] for each in buses])


@pytest.mark.slow
async def test_a_draining_worker_leaves_waiting_requests_to_a_worker_on_another_node(folder: Path) -> None:
    async with cluster(folder, 3) as buses, AsyncExitStack() as staying, AsyncExitStack() as stack:
        old, other = await start_balanced(stack, folder / "2"), await start_balanced(staying, folder / "3")
        await send_balanced_backlog(buses[0], [old, other], 20)
        leaving = asyncio.create_task(stack.aclose())
        await wait_until_first_node_knows_of_drain(buses[1])
        old.gate.set()
        await leaving
        other.gate.set()
        await wait_until(lambda: len(old.jobs + other.jobs) == 20)
        assert (old.jobs, other.jobs) == ([], list(range(20)))


async def test_sends_that_wait_on_another_node_are_counted_when_the_drain_time_has_passed(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster(folder, 2) as (bus, _):
        async with AsyncExitStack() as stack:
            await send_balanced_backlog(bus, [await start_balanced(stack, folder / "2", drain=0.05)], 20)
        assert "did not finish its requests" in caplog.text

        async def all_are_counted() -> bool:
            return bool((await bus.call("bus", "status"))["losses"].get("notes_dropped") == 22)

        await wait_until(all_are_counted)


@pytest.mark.parametrize("end", ["drain", "close"])
async def test_sends_that_the_last_worker_leaves_are_counted(folder: Path, end: str) -> None:
    async with cluster(folder, 1) as (bus,), covey.connect(folder / "1") as last:
        async with last.serve("jobs", Worker("last"), shared=True, concurrency=1, drain=0.05):
            await send_backlog(bus, 50)
            if end == "close":
                await last.close()
        await last.close()
        assert (await bus.call("bus", "status"))["losses"] == {"notes_dropped": 50}


async def test_draining_ends_after_its_time(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,):
        async with worker(folder / "1", "stuck", shared=True, drain=0.05) as stuck:
            call = asyncio.create_task(bus.call("jobs", "hold"))
            await stuck.holding.wait()
        with pytest.raises(errors.ServiceDied):
            await call


async def test_a_crash_fails_only_the_request_that_was_running(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,), covey.connect(folder / "1") as doomed:
        async with doomed.serve("jobs", Worker("doomed"), shared=True, concurrency=1):
            running, waiting = (asyncio.create_task(bus.call("jobs", method)) for method in ("hold", "run"))
            await wait_for_pool(bus, queued=1)
            await doomed.close()
        assert [type(error) for error in await asyncio.gather(running, waiting, return_exceptions=True)] == [
            errors.ServiceDied,
            errors.NoService,
        ]


@pytest.mark.parametrize("shared", [False, "cluster"])
async def test_sends_to_any_node_arrive_after_the_sender_has_closed(folder: Path, shared: Any) -> None:
    async with cluster(folder, 2), worker(folder / "2", "b", shared=shared, concurrency=1) as remote:
        async with covey.connect(folder / "1") as sender:
            for job in range(12):
                await sender.send("jobs", "run", job=job, node="any")
        await wait_until(lambda: len(remote.jobs) == 12)
        assert remote.jobs == list(range(12))


async def test_blocking_handlers_run_concurrently_on_request(folder: Path) -> None:
    barrier = threading.Barrier(3)
    async with (
        cluster(folder, 1) as (bus,),
        serve_blocking(folder / "1", "jobs", lambda _: {"meet": lambda: barrier.wait(30)}, concurrency=3),
    ):
        assert sorted(await asyncio.gather(*(bus.call("jobs", "meet", timeout=60) for _ in range(3)))) == [0, 1, 2]


async def test_a_thread_that_outlasts_its_caller_keeps_its_slot(folder: Path) -> None:
    started, gate = threading.Event(), threading.Event()
    handlers = {"hold": lambda: started.set() or gate.wait(60), "run": lambda job=0: "thread"}
    async with cluster(folder, 1) as (bus,), serve_blocking(folder / "1", "jobs", lambda _: handlers, shared=True):
        call = asyncio.create_task(bus.call("jobs", "hold"))
        await wait_until(started.is_set)
        call.cancel()
        await asyncio.wait([call])
        await bus.call("jobs", "ping")
        async with worker(folder / "1", "free", shared=True, concurrency=1):
            assert await run_jobs(bus, 5) == {"free": 5}
        gate.set()
        assert await bus.call("jobs", "run") == "thread"


@pytest.mark.parametrize(
    "options", [{"shared": "clustr"}, {"concurrency": 0}, {"concurrency": 1001}, {"concurrency": 1.5}, {"drain": -1}]
)
async def test_invalid_options_are_refused(folder: Path, options: dict[str, Any]) -> None:
    async with cluster(folder, 1) as (bus,):
        with pytest.raises(errors.UsageError, match=next(iter(options))):
            await bus.serve("jobs", {}, **options).__aenter__()
