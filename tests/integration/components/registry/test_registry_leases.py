"""Leases and locks through the public API, on real brokers and registry servers in one process."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.components.client.locks import spare_leases
from covey.components.daemon.process.test_harness import Clock, hosted_cluster
from support.registry.real_nodes import free_port, server_and_client, three_nodes
from support.waiting import wait_until

LONG = 600.0
"""A time to live that no test outlasts."""


@asynccontextmanager
async def two_clients(folder: Path) -> AsyncIterator[tuple[covey.Connection, covey.Connection]]:
    """A client on the server's node, and one whose requests are forwarded."""
    async with server_and_client(folder) as (server_node, client_node, _):
        for node in (server_node, client_node):
            await (await node.start()).wait_for("registry.writes")
        async with (
            covey.connect(server_node.directory) as local_client,
            covey.connect(client_node.directory) as remote_client,
        ):
            yield local_client, remote_client


async def next_events(bus: covey.Connection, prefix: str, revision: int) -> list[dict[str, Any]]:
    events: list[dict[str, Any]] = []
    while not events:
        events = (await bus.call("registry", "watch", prefix=prefix, from_revision=revision + 1, wait=5.0))["events"]
    return events


async def queued(bus: covey.Connection, name: str, waiting: int) -> None:
    prefix = covey.lock_prefix(name)
    while len((listed := await bus.call("registry", "ls", prefix=prefix))["items"]) != waiting + 1:
        await next_events(bus, prefix, listed["revision"])


@pytest.mark.slow
async def test_a_key_with_a_ttl_expires_as_an_ordinary_delete(folder: Path) -> None:
    async with two_clients(folder) as (local_client, remote_client):
        started = time.monotonic()
        written = await remote_client.call("registry", "put", key="/app/k", value=1, ttl=1, request_id="once")
        assert await remote_client.call("registry", "put", key="/app/k", value=1, ttl=1, request_id="once") == written
        events = await next_events(local_client, "/app/", written["revision"])
        assert events == [{"type": "delete", "key": "/app/k", "value": None, "revision": written["revision"] + 1}]
        assert time.monotonic() - started >= 1
        assert await local_client.call("registry", "leases") == []


async def test_a_replaced_or_failed_put_leaves_no_lease(folder: Path) -> None:
    async with two_clients(folder) as (local_client, remote_client):
        for _ in range(3):
            lease = (await remote_client.call("registry", "put", key="/app/k", value=1, ttl=LONG))["lease"]
        assert not (await remote_client.call("registry", "put", key="/app/k", value=2, ttl=LONG, if_revision=0))[
            "succeeded"
        ]
        bad: list[dict[str, Any]] = [{"ttl": 0}, {"ttl": float("nan")}, {"ttl": 5, "lease": lease}, {"lease": "x"}]
        for arguments in bad:
            with pytest.raises(covey.BadArguments):
                await remote_client.call("registry", "put", key="/app/k", value=3, **arguments)
        with pytest.raises(covey.ReservedKey):
            await remote_client.call("registry", "put", key="/nodes/9", value=3, ttl=LONG)
        assert [item["lease"] for item in await local_client.call("registry", "leases")] == [lease]
        await local_client.call("registry", "put", key="/app/k", value=4)
        assert "lease" not in await local_client.call("registry", "get", key="/app/k")
        assert await local_client.call("registry", "leases") == []


async def test_leaving_a_lease_deletes_its_keys_in_one_revision(folder: Path) -> None:
    async with two_clients(folder) as (local_client, remote_client):
        async with remote_client.lease(ttl=LONG) as lease:
            await lease.put("/app/a", 1)
            then = [{"op": "put", "key": "/app/b", "value": 2, "lease": lease.id}, {"op": "put", "key": "/app/c"}]
            revision = (await remote_client.call("registry", "txn", then=then))["revision"]
            shown = await local_client.call("registry", "lease_ttl", lease=lease.id)
            assert (shown["keys"], shown["node"], shown["ttl"]) == (["/app/a", "/app/b"], 2, LONG)
            with pytest.raises(covey.Denied):
                await remote_client.call("registry", "lease_renew", lease=lease.id, caller={"role": 3})
        events = await next_events(local_client, "/app/", revision)
        assert [(item["key"], item["revision"]) for item in events] == [
            ("/app/a", revision + 1),
            ("/app/b", revision + 1),
        ]
        for method in ("lease_renew", "lease_revoke", "lease_ttl"):
            with pytest.raises(covey.LeaseNotFound):
                await remote_client.call("registry", method, lease=lease.id)
        with pytest.raises(covey.LeaseNotFound):
            await remote_client.call("registry", "txn", then=then)


@pytest.mark.slow
async def test_a_lock_is_fair_and_its_token_fences_transactions(folder: Path) -> None:
    async with two_clients(folder) as (local_client, remote_client):
        order: list[tuple[int, int]] = []

        async def contend(number: int) -> None:
            async with (local_client, remote_client)[number % 2].lock("a/b", LONG) as lock:
                order.append((number, lock.token))

        async with asyncio.TaskGroup() as tasks, remote_client.lock("a/b", LONG, value="me") as first:
            for number in range(5):
                tasks.create_task(contend(number))
                await queued(local_client, "a/b", number + 1)
            with pytest.raises(covey.LockBusy) as busy:
                await local_client.lock("a/b", wait=False).acquire()
            assert busy.value.details["holder"]["token"] == first.token
            async with local_client.lock("a", LONG, wait=False):
                assert [item.name for item in await local_client.locks()] == ["a", "a/b"]
            holder = await local_client.lock_holder("a/b")
            assert holder and (holder.token, holder.value, holder.node, holder.waiting) == (first.token, "me", "n2", 5)
            assert (await local_client.call("registry", "txn", compare=[first.guard]))["succeeded"]
            assert not order
        tokens = [first.token] + [token for _, token in order]
        assert [number for number, _ in order] == list(range(5)) and tokens == sorted(set(tokens))
        assert not (await local_client.call("registry", "txn", compare=[first.guard]))["succeeded"]
        assert await local_client.lock_holder("a/b") is None and await local_client.call("registry", "leases") == []


@pytest.fixture
def endless_bursts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_leases, "BURST_GAP_SECONDS", LONG)
    monkeypatch.setattr(spare_leases, "BURST_LOCKS", 1)


async def lock_once(bus: covey.Connection, name: str = "x", ttl: float = LONG) -> tuple[str, int]:
    """Return the lease and the token of a lock that was taken and released."""
    async with bus.lock(name, ttl) as lock:
        holder = await bus.lock_holder(name)
        assert holder and holder.token == lock.token
    assert await bus.lock_holder(name) is None
    assert not await bus.registry.txn([lock.guard])
    return holder.lease, lock.token


async def test_a_burst_of_locks_shares_a_lease_that_ends_with_the_connection(
    folder: Path, endless_bursts: None
) -> None:
    async with two_clients(folder) as (local_client, remote_client):
        leases, tokens = zip(*[await lock_once(remote_client, name) for name in "xxxy"], strict=True)
        assert leases[0] != leases[1] == leases[2] == leases[3]
        assert list(tokens) == sorted(set(tokens))
        assert (await lock_once(remote_client, ttl=LONG / 2))[0] not in leases
        await remote_client.close()
        assert await local_client.call("registry", "leases") == []


async def test_a_spare_lease_is_revoked_after_its_burst(folder: Path) -> None:
    async with two_clients(folder) as (bus, _):
        await lock_once(bus)
        assert await bus.call("registry", "leases") == []
        for _ in range(2 * spare_leases.BURST_LOCKS):
            await lock_once(bus)

        async def has_no_lease() -> bool:
            return not await bus.call("registry", "leases")

        await wait_until(has_no_lease)


async def test_a_lease_with_other_keys_or_one_that_was_revoked_is_not_reused(
    folder: Path, endless_bursts: None
) -> None:
    async with two_clients(folder) as (bus, _):
        await lock_once(bus)
        revoked, _ = await lock_once(bus)
        await bus.call("registry", "lease_revoke", lease=revoked)
        assert (await lock_once(bus))[0] != revoked
        await lock_once(bus)
        async with bus.lock("x", LONG) as lock:
            await lock.lease.put("/app/note", 1)
        assert await bus.registry.ls("/app/") == await bus.call("registry", "leases") == []


async def test_a_waiter_that_gives_up_leaves_the_queue(folder: Path) -> None:
    async with two_clients(folder) as (local_client, remote_client), local_client.lock("x", LONG):
        waiting = asyncio.create_task(remote_client.lock("x", LONG).acquire())
        await queued(local_client, "x", 1)
        waiting.cancel()
        await queued(local_client, "x", 0)
        with pytest.raises(covey.LockBusy):
            await remote_client.lock("x", LONG, wait=0.1).acquire()
        await queued(local_client, "x", 0)


async def test_a_revoked_lease_cancels_the_block(folder: Path) -> None:
    async with two_clients(folder) as (local_client, remote_client):
        with pytest.raises(covey.LockLost, match="revoked"):
            async with remote_client.lock("x", LONG) as lock:
                await local_client.call("registry", "lease_revoke", lease=lock.lease.id)
                await asyncio.Event().wait()
        task = asyncio.current_task()
        assert task and not task.cancelling() and not lock.held


async def test_a_blocked_event_loop_does_not_hide_the_loss(folder: Path) -> None:
    async with two_clients(folder) as (local_client, _):
        with pytest.raises(covey.LockLost, match="no renewal"):
            async with local_client.lock("x", 1) as lock:
                time.sleep(max(lock.deadline - covey.lease_clock(), 0))  # noqa: ASYNC251
                assert not lock.held


async def test_another_client_adopts_an_abandoned_lock(folder: Path) -> None:
    async with two_clients(folder) as (local_client, remote_client):
        async with local_client.lock("x", LONG) as first:
            await first.abandon()
        deadlines: list[float] = []
        async with remote_client.lock("x", LONG, lease=first.lease.id, on_renew=deadlines.append) as second:
            assert (second.token, deadlines) == (first.token, [second.deadline])
        with pytest.raises(covey.LeaseNotFound):
            await remote_client.lock("x", LONG, lease=first.lease.id).acquire()


async def test_the_blocking_client_reports_a_loss(folder: Path) -> None:
    async with two_clients(folder):

        def work() -> None:
            with covey.connect_sync(folder / "n2") as bus:
                with bus.lease(LONG) as lease:
                    lease.put("/app/a", 1)
                assert bus.call("registry", "ls", prefix="/app/")["items"] == []
                with pytest.raises(covey.LockLost), bus.lock("x", LONG) as lock:
                    assert [item.token for item in bus.locks()] == [lock.token]
                    bus.call("registry", "delete", key=lock.key)
                    lock.sleep(LONG)

        await asyncio.to_thread(work)


@pytest.mark.slow
async def test_a_lock_and_its_queue_survive_the_loss_of_the_primary(folder: Path) -> None:
    async with three_nodes(folder) as servers, AsyncExitStack() as stack:
        await servers.start_all()
        two, third = [await stack.enter_async_context(covey.connect(servers[n].directory)) for n in (2, 3)]
        successor = third.lock("x", LONG)
        async with two.lock("x", LONG) as lock:
            waiting = asyncio.create_task(successor.acquire())
            await queued(two, "x", 1)
            await servers[1].stop()
            await servers.wait_for_status(2, lambda status: status["writable"] and status["primary"] != 1)
            assert (await two.call("registry", "lease_renew", lease=lock.lease.id))["ttl"] == LONG
            assert lock.held and not waiting.done()
        await waiting
        assert successor.token > lock.token
        await successor.release()


@pytest.mark.parametrize(
    "arguments",
    [{"name": ""}, {"name": "a\n"}, {"name": "x" * 257}, {"ttl": 0.5}, {"ttl": "1ms"}, {"margin": 7}, {"wait": -1}],
    ids=str,
)
def test_bad_arguments_are_refused_before_any_request(arguments: dict[str, Any]) -> None:
    with pytest.raises(covey.BadArguments):
        covey.Connection("inproc://unused").lock(**{"name": "x", **arguments})


@pytest.mark.slow
def test_a_lock_follows_the_virtual_clock_of_hosted_nodes() -> None:
    with closing(Clock()) as clock, hosted_cluster(clock, [["127.1.0.1/16"]], free_port()) as nodes:

        async def hold() -> None:
            async with nodes[1].bus.lock("x", 10) as lock:
                await asyncio.sleep(60)
                assert lock.held and await nodes[1].bus.lock_holder("x")

        clock.run(hold())
