"""The conformance suite: what every registry engine must do. Each test runs on the embedded engine and on etcd."""

import asyncio
import functools
import itertools
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import covey
import pytest
from covey import errors
from covey.bus.rpc.client import connect
from covey.bus.server.grants import Grant
from covey.components.interfaces.resources import ACTOR_LOCKS
from covey.components.records.hold import HOLD_KEY
from covey.components.registry import administration
from covey.components.registry.runtime import forwarding
from covey.config.capabilities import SCOPED_REQUEST_IDS
from support.bus.other_users import AS_USER, UID, other_users
from support.registry.etcd import Etcd, needs_etcd, running_etcd
from support.registry.real_nodes import Servers, three_nodes

pytestmark = pytest.mark.xdist_group("engines")

ENGINES = ["embedded", pytest.param("etcd", marks=[pytest.mark.system, needs_etcd])]


@pytest.fixture(scope="module")
def etcd() -> Iterator[Etcd]:
    with running_etcd() as cluster:
        yield cluster


@pytest.fixture(params=ENGINES)
def section(request: pytest.FixtureRequest) -> dict[str, Any]:
    if request.param == "embedded":
        return {"engine": "embedded"}
    return request.getfixturevalue("etcd").section(prefix=f"/{secrets.token_hex(4)}")


class Registry:
    """The registry as a client on one node sees it."""

    def __init__(self, servers: Servers, directory: Path, node: int) -> None:
        self.servers, self.directory, self.node = servers, directory, node

    def on(self, node: int) -> Registry:
        return Registry(self.servers, self.directory, node)

    def __getattr__(self, method: str) -> Callable[..., Awaitable[Any]]:
        return functools.partial(self.servers[self.node].bus.call, "registry", method, timeout=30.0)

    async def keys(self, prefix: str = "/app/") -> dict[str, Any]:
        return {item["key"]: item["value"] for item in (await self.ls(prefix=prefix))["items"]}

    async def events(self, start: int, end: int) -> list[tuple[int, str, Any]]:
        events: list[tuple[int, str, Any]] = []
        while start <= end:
            batch = await self.watch(prefix="/app/", from_revision=start, wait=5.0)
            assert batch["from"] == start
            events += [(change["revision"], change["key"], change["value"]) for change in batch["events"]]
            start = batch["to"] + 1
        return events

    async def wait_for_primary(self, *nodes: int) -> Any:
        return await self.servers.wait_for_status(
            self.node, lambda status: status["writable"] and status["primary"] in nodes
        )


def on_both_engines(servers: int) -> Callable[[Callable[[Registry], Awaitable[None]]], Callable[..., None]]:
    """Run a test against one or three servers, as a client on node 2. Node 1 starts as the primary."""

    def decorate(test: Callable[[Registry], Awaitable[None]]) -> Callable[..., None]:
        async def run(folder: Path, section: dict[str, Any]) -> None:
            async with three_nodes(folder, registry=section) as nodes:
                if servers == 3:
                    await nodes.start_all()
                else:
                    for number in (1, 2):
                        await (await nodes[number].start()).wait_for("registry.writes")
                registry = Registry(nodes, folder, 2)
                assert (await registry.status())["engine"] == section["engine"]
                await test(registry)

        return run

    return decorate


def put(key: str, value: Any, **more: Any) -> dict[str, Any]:
    return {"op": "put", "key": key, "value": value, **more}


@on_both_engines(1)
async def test_reads_return_the_written_values_and_revisions(registry: Registry) -> None:
    values = [None, True, 1, 1.0, 2**64 - 1, -(2**63), 'é\n\0"', [1, {"a": []}], {"b": 1, "a": 2}]
    for number, value in enumerate(values):
        written = await registry.put(key=f"/app/é/{number}", value=value)
        for node, consistency in ((1, "stale"), (1, "linear"), (2, "linear")):
            result = await registry.on(node).get(key=f"/app/é/{number}", consistency=consistency)
            assert repr(result["value"]) == repr(value)
            assert result["revision"] >= result["mod_revision"] == written["revision"]
    page = await registry.ls(prefix="/app/é/", after="/app/é/2", limit=2)
    assert [item["key"] for item in page["items"]] == ["/app/é/3", "/app/é/4"] and page["more"]
    assert {key.split("/")[1] for key in await registry.keys("/")} == {"app", "cluster", "nodes"}
    with pytest.raises(errors.KeyNotFound):
        await registry.get(key="/app/é")
    with pytest.raises(errors.BadKey):
        await registry.put(key="/app//x", value=1)


@on_both_engines(1)
async def test_transactions_are_atomic_and_conditional(registry: Registry) -> None:
    absent = [{"key": "/app/a", "mod_revision": 0}]
    first = await registry.txn(compare=absent, then=[put("/app/a", 1), put("/app/b", 1)], otherwise=[put("/app/c", 1)])
    assert first["succeeded"] and await registry.keys() == {"/app/a": 1, "/app/b": 1}
    second = await registry.txn(compare=absent, then=[put("/app/a", 2)], otherwise=[{"op": "delete", "key": "/app/a"}])
    assert not second["succeeded"] and second["revision"] > first["revision"]
    assert await registry.keys() == {"/app/b": 1}
    for wrong in (first["revision"] + 1, -1, 2**63):
        assert not (await registry.put(key="/app/b", value=2, if_revision=wrong))["succeeded"]
    racing = [registry.put(key="/app/b", value=value, if_revision=first["revision"]) for value in range(20)]
    winners = [number for number, outcome in enumerate(await asyncio.gather(*racing)) if outcome["succeeded"]]
    assert winners == [(await registry.get(key="/app/b"))["value"]]
    with pytest.raises(errors.Refused):
        await registry.put(key="/cluster/servers", value={})


@pytest.mark.slow
@on_both_engines(1)
async def test_a_large_transaction_of_a_component_is_atomic(registry: Registry) -> None:
    keys = [f"/conditions/{number}" for number in range(4096)]
    absent = [{"key": key, "mod_revision": 0} for key in keys]
    racing = [registry.txn(compare=absent, then=[put(key, value) for key in keys]) for value in (0, 1)]
    results = await asyncio.gather(*racing)
    (winner,) = [number for number, outcome in enumerate(results) if outcome["succeeded"]]
    items = (await registry.ls(prefix="/conditions/"))["items"]
    assert len(items) == len(keys)
    assert {(item["value"], item["mod_revision"]) for item in items} == {(winner, results[winner]["revision"])}


@on_both_engines(1)
async def test_watches_deliver_every_change_in_order_across_a_restart(registry: Registry) -> None:
    start = (await registry.watch(prefix="/app/"))["to"] + 1
    waiting = asyncio.ensure_future(registry.watch(prefix="/app/", from_revision=start, wait=20.0))
    await registry.servers.wait_for_status(registry.node, lambda status: status["watches"] > 0)
    await registry.put(key="/other/x", value=1)
    first_revision = (await registry.txn(then=[put("/app/b", 1), put("/app/a", 2)]))["revision"]
    assert [event["key"] for event in (await waiting)["events"]] == ["/app/b", "/app/a"]
    await registry.delete(key="/app/missing")
    second_revision = (await registry.delete(key="/app/a"))["revision"]
    await registry.put(key="/app/b", value=3, if_revision=0)
    last = (await registry.ls(prefix="/app/"))["revision"]
    assert await registry.events(start, last) == [
        (first_revision, "/app/b", 1),
        (first_revision, "/app/a", 2),
        (second_revision, "/app/a", None),
    ]
    quiet = await registry.watch(prefix="/app/", from_revision=last + 1, wait=0.05)
    assert quiet["events"] == [] and quiet["to"] >= last
    await registry.servers[1].stop()
    await (await registry.servers[1].start()).wait_for("registry.writes")
    await registry.wait_for_primary(1)
    assert (await registry.events(second_revision, second_revision))[0] == (second_revision, "/app/a", None), (
        "the history survives a restart"
    )


@on_both_engines(1)
async def test_a_revoked_lease_deletes_its_keys_in_one_revision(registry: Registry) -> None:
    lease = (await registry.lease_grant(ttl=600))["lease"]
    keys = [f"/app/{number:03}" for number in range(200)]
    for part in (keys[:100], keys[100:]):
        await registry.txn(then=[put(key, 1, lease=lease) for key in part])
    await registry.put(key=keys[0], value="detached")
    assert (await registry.get(key=keys[1]))["lease"] == lease
    assert (await registry.lease_ttl(lease=lease))["keys"] == keys[1:]
    assert await registry.lease_renew(lease=lease) == {"lease": lease, "ttl": 600}
    start = (await registry.watch(prefix="/app/"))["to"] + 1
    revoked = await registry.lease_revoke(lease=lease)
    assert await registry.keys() == {keys[0]: "detached"}
    deleted = await registry.events(start, revoked["revision"])
    assert [key for _, key, _ in deleted] == keys[1:] and len({revision for revision, _, _ in deleted}) == 1
    for method, more in (("lease_renew", {}), ("lease_revoke", {}), ("put", {"key": "/app/late", "value": 1})):
        with pytest.raises(errors.LeaseNotFound):
            await getattr(registry, method)(lease=lease, **more)
    await registry.put(key="/app/once", value=1, ttl=600)
    await registry.delete(key="/app/once")
    assert await registry.leases() == [], "the lease of a time to live ends with its key"


@pytest.mark.slow
@on_both_engines(1)
async def test_a_lease_expires_but_never_early(registry: Registry) -> None:
    now = asyncio.get_running_loop().time
    sent = now()
    written = await registry.put(key="/app/a", value=1, ttl=2.5)
    batch = await registry.watch(prefix="/app/", from_revision=written["revision"] + 1, wait=25.0)
    assert [event["type"] for event in batch["events"]] == ["delete"] and now() - sent >= 2.5
    assert await registry.leases() == []


@pytest.mark.slow
@on_both_engines(3)
async def test_a_retry_is_applied_once_even_by_another_primary(registry: Registry) -> None:
    async def requests() -> list[Any]:
        lease = await registry.lease_grant(ttl=600, request_id="grant")
        return [
            lease,
            await registry.put(key="/app/a", value=1, if_revision=0, request_id="create"),
            await registry.put(key="/app/a", value=2, if_revision=0, request_id="conflict"),
            await registry.put(key="/app/b", value=1, lease=lease["lease"], request_id="attach"),
        ]

    first, twin = await asyncio.gather(requests(), requests())
    assert first == twin and [item["succeeded"] for item in first[1:]] == [True, False, True]
    await registry.delete(key="/app/a")
    await registry.hand_over(to=3)
    await registry.wait_for_primary(3)
    assert await requests() == first
    assert await registry.keys() == {"/app/b": 1}
    assert [item["lease"] for item in await registry.leases()] == [first[0]["lease"]]


@on_both_engines(1)
async def test_a_request_id_counts_only_for_its_keys(registry: Registry) -> None:
    async def write(node: int, key: str, value: int) -> list[Any]:
        client = registry.on(node)
        return [
            await client.put(key=f"/app/{key}/put", value=value, request_id="same"),
            await client.put(key=f"/app/{key}/ttl", value=value, ttl=600, request_id="same"),
            await client.txn(then=[put(f"/app/{key}/put", 0), put(f"/app/{key}/old", value)], request_id="same"),
            await client.delete(key=f"/app/{key}/old", request_id="same"),
            await client.lease_grant(ttl=600, request_id="same"),
        ]

    first, second = await write(1, "a", 1), await write(2, "b", 1)
    assert await write(2, "a", 2) == first and await write(1, "b", 2) == second
    assert await registry.keys() == {"/app/a/put": 0, "/app/a/ttl": 1, "/app/b/put": 0, "/app/b/ttl": 1}
    assert first[1]["lease"] != second[1]["lease"]


@on_both_engines(1)
async def test_a_retry_is_applied_once_across_an_upgrade(registry: Registry) -> None:
    async def write(node: int, value: int) -> list[Any]:
        client = registry.on(node)
        return [
            await client.put(key="/app/put", value=value, request_id="put"),
            await client.put(key="/app/ttl", value=value, ttl=600, request_id="ttl"),
        ]

    await registry.put(key="/features/3", value={"definition_id": "d3", "features": []})
    first = await write(2, 1)
    assert await registry.put(key="/app/other", value=1, request_id="put") == first[0], "the id was stored unscoped"

    await registry.put(key="/features/3", value={"definition_id": "d3", "features": [SCOPED_REQUEST_IDS]})
    for node in (1, 1, 2):
        assert await write(node, 2) == first
    for key in ("/app/a", "/app/b"):
        await registry.put(key=key, value=1, request_id="new")
    assert await registry.keys() == {"/app/put": 1, "/app/ttl": 1, "/app/a": 1, "/app/b": 1}


@pytest.mark.slow
@on_both_engines(3)
async def test_system_entries_are_fenced_by_the_epoch(registry: Registry) -> None:
    old = (await registry.wait_for_primary(1))["epoch"]

    def append(node: int, epoch: int, id: str, slot: str = "s", keep: int = 2) -> Awaitable[Any]:
        entry = {"kind": "test/kind", "slot": slot, "body": id.encode() + b"\n\xff", "keep": keep}
        return registry.on(node).append_system(epoch=epoch, request_id=id, **entry)

    appended = [await append(1, old, id) for id in "abc"]
    await append(1, old, "d", "other")
    await append(1, old, "e", "other", 0)
    with pytest.raises(errors.NotPrimary):
        await append(2, old, "f")
    new = (await registry.hand_over(to=2))["epoch"]
    await registry.wait_for_primary(2)
    assert new > old
    with pytest.raises(errors.NotPrimary):
        await append(1, old, "g")
    with pytest.raises(errors.StaleEpoch):
        await append(2, old, "h")
    assert await append(2, old, "c") == appended[2]
    last = await append(2, new, "i")
    result = await registry.system(kind="test/kind")
    assert result["epoch"] == new and last["index"] > appended[2]["index"] > appended[1]["index"]
    assert result["entries"] == [
        {**appended[2], "slot": "s", "body": b"c\n\xff"},
        {**last, "slot": "s", "body": b"i\n\xff"},
    ]


@pytest.mark.slow
@on_both_engines(3)
async def test_data_survives_a_change_of_primary_and_of_membership(registry: Registry) -> None:
    servers = registry.servers
    before = await registry.wait_for_primary(1)
    written = await registry.put(key="/app/a", value=1)
    await servers[1].stop()
    after = await registry.wait_for_primary(2, 3)
    assert after["epoch"] > before["epoch"]
    assert (await registry.get(key="/app/a"))["mod_revision"] == written["revision"]
    await (await servers[1].start(servers=(1, 2, 3))).wait_for("registry.writes")
    await servers.wait_for_voters(1, 2, 3, by=2)
    primary = (await registry.status())["primary"]
    assert primary not in (await servers.change_servers("undefine_server", primary))["servers"]
    await registry.wait_for_primary(*{1, 2, 3} - {primary})
    assert (await registry.put(key="/app/a", value=2, if_revision=written["revision"]))["succeeded"]
    with pytest.raises(errors.NotFound):
        await registry.define_server(server=9)
    with pytest.raises(errors.Refused):
        await registry.hand_over(to=primary)
    with pytest.raises(errors.Refused):
        await registry.on(min({1, 2, 3} - {primary})).accept_rollback()


@on_both_engines(1)
async def test_a_program_gets_no_new_lock_during_a_hold(registry: Registry) -> None:
    """A holder keeps its lock, covey's own locks are exempt, and a waiter goes on after the hold."""
    node = registry.servers[2]
    async with (
        covey.connect(node.directory) as bus,
        connect(node.directory, component=True) as component,
        bus.lock("kept") as kept,
    ):
        await component.call("registry", "put", key=HOLD_KEY, value={"since": "2026-01-01T00:00:00.000Z"})
        waiter = bus.lock("new")
        acquiring = asyncio.create_task(waiter.acquire())
        with patch.object(forwarding, "OPENING_GRACE_SECONDS", 0.0):
            for wait in (False, 0.05):
                with pytest.raises(errors.LockBusy, match="held after a restore"):
                    await bus.lock("new", wait=wait).acquire()
            lease = (await registry.lease_grant(ttl=600))["lease"]
            with pytest.raises(errors.ReadOnly, match="held after a restore"):  # A client retries this.
                await registry.txn(then=[put(f"/app/locks/new/{lease}", {}, lease=lease)])
        await registry.put(key="/app/leased", value=1, lease=lease)
        for name in ("covey.restart", "failover.web", f"{ACTOR_LOCKS}dns"):
            await registry.put(key=covey.lock_prefix(name) + lease, value={}, lease=lease)
        async with bus.lock("kept", lease=kept.lease.id, wait=False) as adopted:
            assert adopted.token == kept.token and not acquiring.done()
            await component.call("registry", "delete", key=HOLD_KEY)
            await acquiring
            assert waiter.held and kept.held
            await kept.abandon()


@on_both_engines(1)
async def test_a_backup_holds_the_keys_and_leases(registry: Registry) -> None:
    """A recovery from it then dismisses those who wait for a program's lock, since they could get it in the hold."""
    written = await registry.put(key="/app/a", value=[1], ttl=600)
    waiter, holder = [(await registry.lease_grant(ttl=600))["lease"] for _ in range(2)]
    for lease, name in itertools.product((holder, waiter), ("db", "failover.web")):
        await registry.put(key=covey.lock_prefix(name) + lease, value={}, lease=lease)
    waiter_key = covey.lock_prefix("db") + waiter
    begun = await registry.backup()
    record = await registry.on(begun["node"]).backup_part(token=begun["token"], part=0)
    administration.write(registry.directory / "backup", record, "now")
    result = administration.read(registry.directory / "backup")
    assert result.header.cluster_name == "blue" and result.store.mod_revision("/app/a") == written["revision"]
    assert result.store.leases.keys_of(written["lease"]) == ["/app/a"]
    writes = administration.safeguard_store(result.store, hold=None)
    assert [(write.op, write.key) for write in writes if write.key.startswith("/app/")] == [("delete", waiter_key)]


@pytest.fixture(params=ENGINES)
def three_members(request: pytest.FixtureRequest) -> Iterator[Etcd | None]:
    """Yield None for the embedded engine, or etcd members that take 5 s or more to notice that they lost quorum."""
    if request.param == "embedded":
        yield None
        return
    with running_etcd(3, ("--heartbeat-interval=500", "--election-timeout=5000")) as etcd:
        yield etcd


@pytest.mark.slow
async def test_a_primary_without_a_quorum_serves_no_linearizable_request(
    folder: Path, three_members: Etcd | None
) -> None:
    """It cannot tell whether a majority has elected another primary, which may have changed keys and leases since."""
    section = three_members and three_members.section(endpoints=[three_members.members[0].url])
    async with three_nodes(folder, registry=section) as servers:
        await servers.start_all()
        registry = Registry(servers, folder, 1)
        await registry.wait_for_primary(1)
        lease = (await registry.lease_grant(ttl=600))["lease"]
        await registry.put(key="/app/a", value=1, lease=lease)
        if three_members:
            three_members.kill(2, 3)
        else:
            await asyncio.gather(servers[2].stop(), servers[3].stop())
        requests = {
            "get": registry.get(key="/app/a", timeout=3.0),
            "get of a missing key": registry.get(key="/app/b", timeout=3.0),
            "ls": registry.ls(prefix="/app/", timeout=3.0),
            "system": registry.system(kind="test/kind", timeout=3.0),
            "backup": registry.backup(timeout=3.0),
            "lease_renew": registry.lease_renew(lease=lease, timeout=3.0),
            "lease_ttl": registry.lease_ttl(lease=lease, timeout=3.0),
            "leases": registry.leases(timeout=3.0),
            "put with an unknown lease": registry.put(key="/app/b", value=1, lease="f" * 16, timeout=3.0),
        }
        results = dict(zip(requests, await asyncio.gather(*requests.values(), return_exceptions=True), strict=True))
        assert [
            name for name, result in results.items() if not isinstance(result, errors.NoQuorum | errors.Timeout)
        ] == []
        stale = await registry.backup(consistency="stale")
        administration.write(folder / "stale", await registry.backup_part(token=stale["token"], part=0), "now", "stale")
        assert administration.read(folder / "stale").store.get("/app/a")


@on_both_engines(1)
async def test_an_application_writes_only_its_own_keys_and_locks(registry: Registry) -> None:
    broker = registry.servers[2].broker
    broker.local.set_grants({UID: Grant(("shop",), keys=("/app/shop/",), locks=("shop.*",))})
    with other_users():
        async with connect(endpoint=broker.endpoint, name=AS_USER) as app:
            call = functools.partial(app.call, "registry", timeout=30.0)
            lease = (await call("lease_grant", ttl=60))["lease"]
            await call("txn", then=[put("/app/shop/a", 1), put(f"/app/locks/shop.x/{lease}", 1, lease=lease)])
            for key in ("/app/bank/a", f"/app/locks/bank/{lease}"):
                with pytest.raises(errors.Denied, match="grant shop"):
                    await call("put", key=key, value=1, lease=lease)
            await call("lease_revoke", lease=lease)
    assert await registry.keys() == {"/app/shop/a": 1}


@on_both_engines(1)
async def test_an_application_reads_only_its_own_keys_and_locks(registry: Registry) -> None:
    own = ["/app/locks/shop.x/1", "/app/shop", "/app/shop/a"]
    foreign = ["/app/bank/a", "/app/locks/a%2Fb/1", "/app/locks/covey.actor:x/1", "/app/locks/shop/1", "/app/shopping"]
    leases = {key: (await registry.put(key=key, value=1, ttl=600))["lease"] for key in own + foreign}
    wider = ["/", "/app/", "/app/shop", "/app/l", "/app/locks/", "/app/locks/shop", "/app/locks/a%2", "/app/locks/co"]
    grant = Grant(("shop",), keys=("/app/shop",), locks=("shop.*", "a%2*", "co*"))
    for node in (1, 2):
        broker = registry.servers[node].broker
        broker.local.set_grants({UID: grant})
        with other_users():
            async with connect(endpoint=broker.endpoint, name=AS_USER) as app:
                call = functools.partial(app.call, "registry", timeout=30.0)
                for key in own:
                    found = await call("get", key=key)
                    compare = [{"key": key, "mod_revision": found["mod_revision"]}]
                    assert (await call("txn", compare=compare))["succeeded"]
                    assert (await call("lease_ttl", lease=leases[key]))["keys"] == [key]
                listing = await call("ls", prefix=["/app/shop/", "/app/locks/shop."], after="/")
                assert [item["key"] for item in listing["items"]] == ["/app/locks/shop.x/1", "/app/shop/a"]
                refused = [call("leases"), call("system", kind="groups")]
                for key in foreign:
                    refused += [
                        call("get", key=key, consistency="stale"),
                        call("get", key=key, node=3 - node),
                        call("put", key=key, value=2, if_revision=0),
                        call("txn", compare=[{"key": key, "mod_revision": 0}], then=[put("/app/shop/b", 1)]),
                        call("lease_ttl", lease=leases[key]),
                    ]
                for prefix in wider + foreign:
                    refused += [call("ls", prefix=prefix), call("watch", prefix=["/app/shop/", prefix])]
                errors_raised = await asyncio.gather(*refused, return_exceptions=True)
                assert {type(error) for error in errors_raised} == {errors.Denied}
                with pytest.raises(errors.Denied) as caught:
                    await call("ls", prefix="/app/shop")
                assert "use '/app/shop/'" in caught.value.hint


@on_both_engines(1)
async def test_a_watch_outlasts_other_changes_of_the_grants_and_ends_with_its_own(registry: Registry) -> None:
    for node, called_node in ((1, 1), (2, 2), (2, 1)):
        grants = registry.servers[node].broker.local
        async with application(registry.on(node), "shop", UID) as shop:
            start = (await shop("watch", prefix="/app/shop/"))["to"] + 1
            watch = functools.partial(shop, "watch", node=called_node, from_revision=start, wait=20)
            kept, withdrawn, idle = (asyncio.ensure_future(watch(prefix=f"/app/shop/{name}/")) for name in "abc")
            await shop("ls", prefix="/app/shop/", node=called_node)  # The watches were received before this.
            grants.set_grants({UID: Grant(("shop",), keys=("/app/shop/a",))})
            await registry.on(1).txn(then=[put("/app/shop/a/1", 1), put("/app/shop/b/1", 1)])
            assert [event["key"] for event in (await kept)["events"]] == ["/app/shop/a/1"]
            if called_node != node:  # Only the caller's node announces the change.
                await registry.put(key="/app/shop/c/1", value=1)
            for ended in (withdrawn, idle, shop("get", key="/app/shop/b/1", node=called_node)):
                with pytest.raises(errors.Denied):
                    await asyncio.wait_for(ended, 10)


@asynccontextmanager
async def application(registry: Registry, name: str, uid: int) -> AsyncIterator[Callable[..., Awaitable[Any]]]:
    """Call the registry as the only application of a node."""
    broker = registry.servers[registry.node].broker
    broker.local.set_grants({uid: Grant((name,), keys=(f"/app/{name}/",))})
    with other_users(), patch("support.bus.other_users.UID", uid):
        async with connect(endpoint=broker.endpoint, name=AS_USER) as app:
            yield functools.partial(app.call, "registry", timeout=30.0)


@on_both_engines(1)
async def test_an_application_has_its_own_request_ids_on_all_nodes(registry: Registry) -> None:
    async def write(call: Callable[..., Awaitable[Any]], name: str) -> list[Any]:
        lease = (await call("lease_grant", ttl=600, request_id="grant"))["lease"]
        return [
            await call("put", key=f"/app/{name}/put", value=1, request_id="x" * 512),
            await call("put", key=f"/app/{name}/ttl", value=1, ttl=600, request_id="ttl"),
            await call("txn", then=[put(f"/app/{name}/txn", 1), put(f"/app/{name}/old", 1)], request_id="txn"),
            await call("delete", key=f"/app/{name}/old", request_id="delete"),
            await call("put", key=f"/app/{name}/leased", value=1, lease=lease, request_id="leased"),
            await call("lease_revoke", lease=lease, request_id="revoke"),
        ]

    with_role = functools.partial(registry.servers[2].bus.call, "registry", timeout=30.0)
    await write(with_role, "admin")
    async with application(registry, "mail", UID) as mail:
        await write(mail, "mail")
    async with application(registry, "shop", UID) as shop:
        results = await write(shop, "shop")
        with pytest.raises(errors.BadArguments, match="more than 512 bytes"):
            await shop("put", key="/app/shop/long", value=1, request_id="x" * 513)
    async with application(registry.on(1), "shop", UID - 1) as shop:
        assert await write(shop, "shop") == results
    expected = {f"/app/{name}/{key}" for name in ("admin", "mail", "shop") for key in ("put", "ttl", "txn")}
    assert set(await registry.keys()) == expected
    assert len(await registry.leases()) == 3


@pytest.mark.slow
@on_both_engines(1)
async def test_an_application_is_told_that_a_lease_is_not_its_own(registry: Registry) -> None:
    async with application(registry, "mail", UID) as mail:
        lease = (await mail("put", key="/app/mail/a", value=1, ttl=600))["lease"]
    for node, uid in ((2, UID - 1), (1, UID)):
        async with application(registry.on(node), "shop", uid) as shop:
            for method in ("lease_renew", "lease_revoke"):
                with pytest.raises(errors.Denied, match="does not belong to this user of the grant shop") as caught:
                    await shop(method, lease=lease)
                assert "only their own leases" in caught.value.hint
                assert "/app/mail/" not in caught.value.message
    assert await registry.keys() == {"/app/mail/a": 1}
