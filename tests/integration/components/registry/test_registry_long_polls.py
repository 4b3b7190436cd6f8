"""Watches that are closed or abandoned, and deletion by prefix, on both engines and through another node."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.bus.rpc.calls import long_polls
from covey.components.client.registry import prefix_deletion
from covey.components.interfaces.registry import call_registry
from covey.components.records.registry_keys import QUOTA_KEY
from covey.components.registry.requests.watchers import Watchers
from support.registry.etcd import needs_etcd, running_etcd
from support.registry.real_nodes import Servers, three_nodes
from support.waiting import wait_until

pytestmark = pytest.mark.slow

Count = Callable[[], int]


@pytest.fixture(params=["embedded", pytest.param("etcd", marks=[pytest.mark.system, needs_etcd])])
def section(request: pytest.FixtureRequest) -> Any:
    if request.param == "embedded":
        yield {"engine": "embedded"}
        return
    with running_etcd() as etcd:
        yield etcd.section(prefix=f"/{secrets.token_hex(4)}")


@pytest.fixture
def waiting(monkeypatch: pytest.MonkeyPatch) -> Count:
    """Count the watches under /app/ in the primary's table."""
    tables: set[Watchers] = set()
    add = Watchers.add
    monkeypatch.setattr(Watchers, "add", lambda table, watch: tables.add(table) or add(table, watch))
    return lambda: sum(watch.prefixes[0].startswith("/app/") for table in tables for watch in table.waiting.values())


@pytest.fixture
async def nodes(folder: Path, section: dict[str, Any]) -> AsyncIterator[Servers]:
    async with three_nodes(folder, registry=section) as servers:
        for number in (1, 2):
            await (await servers[number].start()).wait_for("registry.writes")
        yield servers


async def test_each_way_of_ending_a_watch_ends_its_poll_on_the_primary(nodes: Servers, waiting: Count) -> None:
    async def wait_for_polls(count: int) -> None:
        async with asyncio.timeout(30):  # The polls last longer.
            await wait_until(lambda: waiting() == count)

    for number in (1, 2):
        async with covey.connect(nodes[number].directory) as bus:
            closed, cancelled = (bus.registry.watch("/app/", poll=120) for _ in range(2))
            async with bus.registry.watch("/app/", poll=120) as scoped:
                reads = [asyncio.create_task(anext(watch, "ended")) for watch in (closed, scoped, cancelled)]
                await wait_for_polls(3)
            closed.close()
            reads.pop().cancel()
            assert await asyncio.gather(*reads) == ["ended", "ended"]
            await wait_for_polls(0)

    blocking = await asyncio.to_thread(covey.connect_sync, nodes[2].directory)
    try:
        watches = [blocking.registry.watch("/app/", poll=120) for _ in range(3)]
        for index in range(3):
            with pytest.raises(covey.Timeout):
                watches[index].get(timeout=0)
        await wait_for_polls(3)
        watches.pop()
        await wait_for_polls(2)
        watches[0].close()
        with watches[1]:
            await wait_for_polls(1)
        await wait_for_polls(0)
        assert [list(watch) for watch in watches] == [[], []]
    finally:
        blocking.close()


async def test_polls_that_are_never_cancelled_keep_out_no_other_request(
    nodes: Servers, waiting: Count, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_polls, "MAX_LONG_POLLS_PER_CALLER", 1_600)  # This exceeds every role's concurrency.
    monkeypatch.setattr(
        "covey.bus.rpc.services.inbox.MAX_WAIT_SECONDS", 60.0
    )  # A busy host would reject some polls as late.
    async with covey.connect(nodes[2].directory) as careless, covey.connect(nodes[2].directory) as bus:
        start = await bus.registry.put("/app/a", 1) + 1
        registry = call_registry(careless, timeout=120)
        polls = [
            asyncio.create_task(registry.watch(prefix="/app/q", from_revision=start, wait=60)) for _ in range(1_610)
        ]
        evicted = await asyncio.gather(*polls[:10], return_exceptions=True)
        assert {type(error) for error in evicted} == {covey.Overloaded}
        await wait_until(lambda: waiting() == 1_600)
        change = asyncio.create_task(call_registry(bus).watch(prefix="/app/a", from_revision=start, wait=9))
        async with bus.lock("job", wait=False):
            await bus.registry.put("/app/a", 2)
        assert (await bus.registry.get("/app/a")).value == (await change).events[0].value == 2
        await bus.registry.put("/app/q", 1)
        assert all(batch.events for batch in await asyncio.gather(*polls[10:]))


async def test_a_deletion_by_prefix_keeps_locks_and_what_was_not_counted(
    nodes: Servers, section: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with covey.connect(nodes[2].directory) as bus, bus.lock("job", ttl=600) as lock:
        for batch in "abz":
            await bus.registry.txn(then=[{"op": "put", "key": f"/app/{batch}/{n}", "value": n} for n in range(110)])
        if section["engine"] == "embedded":
            await nodes[1].bus.call("registry", "put", key=QUOTA_KEY, value=1)
            with pytest.raises(covey.QuotaExceeded, match="full"):
                await bus.registry.put("/app/more", 1)
        planned = await bus.registry.delete_prefix("/app/", dry_run=True)
        assert (planned.deleted, planned.locks) == (330, 1)
        await bus.registry.put("/app/z/1", 0)
        delete, racing_keys = prefix_deletion._delete_if_unchanged, ["/app/a/1"]

        async def write_first(*arguments: Any) -> bool:
            if racing_keys:
                await bus.registry.put(racing_keys.pop(), 0)
            return await delete(*arguments)

        monkeypatch.setattr(prefix_deletion, "_delete_if_unchanged", write_first)
        result = await bus.registry.delete_prefix("/app/", revision=planned.revision)
        assert result == covey.PrefixDeletion(planned.revision, deleted=328, newer=2, locks=1)
        assert [entry.key for entry in await bus.registry.ls("/app/")] == ["/app/a/1", lock.key, "/app/z/1"]
        refusals = {
            "/": covey.ReservedKey,
            "/app": covey.ReservedKey,
            "": covey.BadKey,
            "/app/locks/": covey.BadArguments,
        }
        for prefix, error in refusals.items():
            with pytest.raises(error):
                await bus.registry.delete_prefix(prefix)


async def test_a_prefix_that_matches_a_directory_and_other_keys_is_refused(nodes: Servers) -> None:
    async with covey.connect(nodes[2].directory) as bus:
        await bus.registry.txn(then=[{"op": "put", "key": f"/app/cache/ü{n}", "value": n} for n in range(110)])
        for other in ("/app/cache", "/app/cache-old", "/app/cache0", "/app/cache2/a"):
            await bus.registry.put(other, 1, ttl="10m")
            for dry_run in (True, False):
                with pytest.raises(covey.Refused, match=f"'/app/cache/'.*'{other}'"):
                    await bus.registry.delete_prefix("/app/cache", dry_run=dry_run)
            await bus.registry.delete(other)
        assert (await bus.registry.delete_prefix("/app/cache/ü1")).deleted == 21, "no directory has that name"
        assert (await bus.registry.delete_prefix("/app/cache")).deleted == 89, "only the directory matches"
