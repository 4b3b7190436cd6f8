"""`bus.registry` against a real registry: reads, writes, and watches through outages, compaction and pagination."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import covey
import msgspec
import pytest
from covey.components.client.registry import watch as watch_module
from support.registry.real_nodes import Node, server_and_client
from support.waiting import wait_until


@pytest.fixture
async def server(folder: Path) -> AsyncIterator[Node]:
    async with server_and_client(folder) as (node, _, _):
        await (await node.start()).wait_for("registry.writes")
        yield node


@pytest.fixture
async def bus(server: Node) -> AsyncIterator[covey.Connection]:
    async with covey.connect(server.directory) as connection:
        yield connection


async def put(server: Node, **values: Any) -> None:
    """Write keys under /app/ in one transaction. None deletes a key."""
    operations = [
        {"op": "delete", "key": f"/app/{name}"}
        if value is None
        else {"op": "put", "key": f"/app/{name}", "value": value}
        for name, value in values.items()
    ]
    await server.bus.call("registry", "txn", compare=[], then=operations)


async def take(watch: covey.RegistryWatch, count: int) -> list[tuple[str, str, Any]]:
    changes = [await anext(watch) for _ in range(count)]
    return [(change.type, change.key.removeprefix("/app/"), change.value) for change in changes]


def intercept(bus: covey.Connection, before_call: Callable[[str], Awaitable[None]]) -> None:
    call = bus.call

    async def intercepted(service: str, method: str, *mapping: Any, **arguments: Any) -> Any:
        await before_call(method)
        return await call(service, method, *mapping, **arguments)

    bus.call = intercepted


async def test_reads_and_writes_have_typed_results(bus: covey.Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_module, "PAGE_KEYS", 1)
    revision = await bus.registry.put("/app/a", [5], if_revision=0)
    entry = await bus.registry.get("/app/a")
    assert entry == covey.RegistryEntry("/app/a", [5], revision) and entry.value_as(set[int]) == {5}
    with pytest.raises(covey.Malformed, match="the value of '/app/a'"):
        entry.value_as(int)
    last_revision = await bus.registry.put("/app/b", None, ttl=600)
    listing = await bus.registry.ls("/app/")
    assert (listing[0], listing[1].key, listing.revision) == (entry, "/app/b", last_revision) and listing[1].lease
    assert await bus.registry.delete("/app/a") > last_revision
    with pytest.raises(covey.KeyNotFound):
        await bus.registry.get("/app/a")


async def test_a_listing_with_a_limit_is_one_page(server: Node, bus: covey.Connection) -> None:
    await put(server, a=1, b=2, c=3)

    async def ls(**options: Any) -> tuple[list[int], bool]:
        listing = await bus.registry.ls("/app/", **options)
        return [entry.value for entry in listing], listing.more

    assert await ls(limit=2) == ([1, 2], True)
    assert await ls(after="/app/b", limit=2) == ([3], False)
    assert await ls(after="/app/a") == ([2, 3], False)
    with pytest.raises(covey.UsageError):
        await ls(limit=0)


async def test_a_failed_comparison_cannot_be_overlooked(bus: covey.Connection) -> None:
    await bus.registry.put("/app/a", 1)
    entry = await bus.registry.get("/app/a")
    increment = [{"op": "put", "key": "/app/a", "value": 2}]
    assert await bus.registry.txn([entry.guard], increment)
    assert not await bus.registry.txn([entry.guard], increment)
    with pytest.raises(covey.CompareFailed, match="already exists"):
        await bus.registry.put("/app/a", 3, if_revision=0)
    with pytest.raises(covey.CompareFailed):
        await bus.registry.delete("/app/a", if_revision=entry.mod_revision)
    assert (await bus.registry.get("/app/a")).value == 2


async def test_existing_keys_come_first_and_a_cancelled_wait_loses_nothing(server: Node, bus: covey.Connection) -> None:
    await put(server, a=1, b=2)
    watch = bus.registry.watch("/app/")
    assert await take(watch, 2) == [("put", "a", 1), ("put", "b", 2)]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(watch), 0.01)
    await put(server, a=None)
    await put(server, c=3)
    assert await take(watch, 2) == [("delete", "a", None), ("put", "c", 3)]


async def test_after_an_outage_it_resumes_without_listing_again(server: Node, bus: covey.Connection) -> None:
    await put(server, a=1)
    watch = bus.registry.watch("/app/", retry=covey.RetryDelay(0.001, 0.001))
    await take(watch, 1)
    await put(server, a=2)
    await put(server, a=3)
    failures = [covey.NoQuorum("election"), covey.ConnectionLost("restart"), covey.Timeout("slow")]

    async def fail(_method: str) -> None:
        if failures:
            raise failures.pop()

    intercept(bus, fail)
    assert await take(watch, 2) == [("put", "a", 2), ("put", "a", 3)]


@pytest.mark.parametrize("error", [covey.Compacted("compacted"), covey.WrongCluster("moved")])
async def test_when_it_cannot_resume_it_yields_the_difference(
    server: Node, bus: covey.Connection, error: covey.CoveyError
) -> None:
    await put(server, changed=1, deleted=1, unchanged=1)
    watch = bus.registry.watch("/app/", retry=covey.RetryDelay(0.001, 0.001))
    await take(watch, 3)
    await put(server, changed=2, deleted=None)
    await put(server, changed=3, created=1)
    failures = [error]

    async def fail(_method: str) -> None:
        if failures:
            raise failures.pop()

    intercept(bus, fail)
    assert await take(watch, 3) == [("put", "changed", 3), ("put", "created", 1), ("delete", "deleted", None)]
    await put(server, last=1)
    assert await take(watch, 1) == [("put", "last", 1)]


@pytest.mark.parametrize("unknown_from_the_start", [False, True])
async def test_a_broker_that_does_not_know_its_cluster_yet_causes_no_gap_or_duplicate(
    server: Node, bus: covey.Connection, unknown_from_the_start: bool
) -> None:
    """A restarted broker welcomes its clients before the DCM has configured it."""
    known, unknown = bus.node, msgspec.structs.replace(bus.node, cluster_id="")
    await put(server, old=1)
    bus.node = unknown if unknown_from_the_start else known
    watch = bus.registry.watch("/app/")
    await take(watch, 1)
    for node in (unknown, known):
        bus.node = node
        await put(server, a=1)
        await put(server, a=2)
        assert await take(watch, 2) == [("put", "a", 1), ("put", "a", 2)]


async def test_after_a_move_every_key_counts_as_changed(server: Node, bus: covey.Connection) -> None:
    await put(server, a=1)
    watch = bus.registry.watch("/app/")
    await take(watch, 1)
    watch._cluster_id = "the previous cluster"
    assert await take(watch, 1) == [("put", "a", 1)]


@pytest.mark.parametrize("blocking", [False, True])
async def test_a_lock_is_released_after_the_deadline_of_its_handler(
    server: Node, bus: covey.Connection, blocking: bool
) -> None:
    """Neither handler can be cancelled before it leaves the block: one has a thread, and the other blocks its loop."""
    caller_gave_up, stop = threading.Event(), threading.Event()
    is_serving, is_held = threading.Event(), threading.Event()

    def hold() -> None:
        is_held.set()
        caller_gave_up.wait(60)

    def serve_blocking() -> None:
        with covey.connect_sync(server.directory) as own:

            def run() -> None:
                with own.lock("job", ttl=600):
                    hold()

            with own.serve("jobs", {"run": run}):
                is_serving.set()
                stop.wait(120)

    async def serve_async() -> None:
        async with covey.connect(server.directory) as own:

            async def run() -> None:
                async with own.lock("job", ttl=600):
                    hold()

            async with own.serve("jobs", {"run": run}):
                is_serving.set()
                await asyncio.to_thread(stop.wait, 120)

    serving = asyncio.create_task(asyncio.to_thread(serve_blocking if blocking else lambda: asyncio.run(serve_async())))
    try:
        await wait_until(is_serving.is_set)
        while not is_held.is_set():  # On a slow host, the deadline can pass before the lock is acquired.
            with pytest.raises(covey.Timeout):
                await bus.call("jobs", "run", timeout=0.3)
        assert await bus.lock_holder("job")
        await asyncio.sleep(0.1)  # The handler's deadline is slightly later than the caller's.
        caller_gave_up.set()
        async with bus.lock("job", wait=30) as lock:
            assert lock.held
    finally:
        caller_gave_up.set()
        stop.set()
        await serving


async def test_a_listing_of_several_pages_is_consistent_despite_concurrent_writes(
    server: Node, bus: covey.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "PAGE_KEYS", 2)
    await put(server, a=1, b=1, c=1, d=1)
    methods = []

    async def write_between_pages(method: str) -> None:
        methods.append(method)
        if methods == ["ls", "ls"]:
            await put(server, a=2, b=None, d=2)

    intercept(bus, write_between_pages)
    batches = bus.registry.watch("/app/").batches()
    listing = await anext(batches)
    assert listing.is_listing
    assert {change.key: change.value for change in listing.changes} == {"/app/a": 2, "/app/c": 1, "/app/d": 2}
    await put(server, e=1, f=1)
    batch = await anext(batches)
    assert (batch.is_listing, [change.key for change in batch.changes]) == (False, ["/app/e", "/app/f"])
    await batches.aclose()


async def test_an_invalid_prefix_raises_and_a_closed_connection_ends_the_iteration(bus: covey.Connection) -> None:
    with pytest.raises(covey.BadKey):
        await anext(bus.registry.watch("no-slash"))
    waiting = asyncio.ensure_future(anext(bus.registry.watch("/app/"), "ended"))
    await bus.call("registry", "status")
    await bus.close()
    assert await waiting == "ended"


async def test_the_blocking_connection_has_the_same_watch(server: Node) -> None:
    def first_change() -> covey.RegistryChange:
        with covey.connect_sync(server.directory) as connection:
            return next(connection.registry.watch("/app/"))

    await put(server, a=1)
    change = await asyncio.to_thread(first_change)
    assert (change.key, change.value) == ("/app/a", 1)


async def test_waits_that_are_shorter_than_a_poll_see_every_change(server: Node, bus: covey.Connection) -> None:
    async with bus.registry.watch("/app/") as watch:
        await put(server, a=1)
        with pytest.raises(covey.Timeout):
            await watch.get(timeout=0)
        change = None
        while change is None:
            with suppress(covey.Timeout):
                change = await watch.get(timeout=0)
        with pytest.raises(covey.Timeout):
            await watch.get(timeout=0)
        await put(server, b=2)
        assert (change.value, await take(watch, 1)) == (1, [("put", "b", 2)])
        with pytest.raises(covey.Timeout):
            await watch.get(timeout=0)
    with pytest.raises(StopAsyncIteration):
        await watch.get()
