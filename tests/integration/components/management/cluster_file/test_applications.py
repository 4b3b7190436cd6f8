"""The section `applications`, and what an operator may not overwrite, on in-process nodes."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import covey
import msgspec
import pytest
from covey.bus.rpc.client import connect
from covey.cli.registry.bulk import _read_current
from covey.components.client.failover_readiness import _read_services
from covey.components.client.registry.api import Registry
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.dcm.node import applications
from covey.components.interfaces.registry import call_registry
from covey.components.management.diagnostics.support.redactor import Redactor
from covey.components.management.diagnostics.support.settings import cluster_file_paths, redact_settings
from covey.components.records import failover
from covey.errors import Denied, InvalidFile
from covey.testing import Clock, clock, cluster, node
from support.bus.other_users import AS_OPERATOR, AS_USER, UID, USER, other_users
from support.nodes.fake_components import put_component, source
from support.nodes.in_process import until_state
from support.waiting import wait_until

__all__ = ["clock", "cluster", "node"]  # fixtures

pytestmark = pytest.mark.slow

Start = Callable[..., HostedCluster]

SHOP = {
    "users": [USER],
    "keys": ["/app/shop/"],
    "locks": ["shop.*"],
    "services": ["shop", "shop.*"],
    "calls": ["bank"],
    "topics": ["shop.*"],
    "queues": ["shop.*"],
}


@pytest.fixture(autouse=True)
def _other_users() -> Iterator[None]:
    with other_users():
        yield


def apply(bus: covey.Connection, sections: dict[str, Any], **options: Any) -> Awaitable[Any]:
    return bus.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, **sections}), timeout=60, **options)


def define(node: HostedNode, **changes: Any) -> Any:
    return node.run(apply(node.bus, {"applications": {"shop": SHOP | changes}}))


async def refusal(call: Awaitable[Any]) -> str:
    with pytest.raises(Denied) as caught:
        await call
    return f"{caught.value.message}; {caught.value.hint}"


async def serve(bus: covey.Connection, name: str, **options: Any) -> None:
    async with bus.serve(name, {}, **options):
        pass


async def role(request: covey.Request) -> str:
    return request.role.name


def test_an_application_may_use_its_own_names_and_nothing_else(cluster: Start) -> None:
    first, second = cluster(2)
    assert define(first)["warnings"] == []

    async def main() -> None:
        async with covey.connect(second.state, name=AS_USER) as app:
            await check_registry(app)
            await check_bus(app)
            for service, method in (("registry", "backup"), ("dcm", "node_offline"), ("dcm", "cluster_dump")):
                assert "needs the role operator" in await refusal(app.call(service, method))
        async with covey.connect(second.state, name=AS_USER, read_only=True) as reader:
            assert "you have look" in await refusal(reader.registry.put("/app/shop/a", 1))
            await refusal(serve(reader, "shop"))

    async def check_registry(app: covey.Connection) -> None:
        await first.bus.registry.put("/app/bank/a", 1)
        await asyncio.gather(*(app.registry.put(f"/app/shop/{number}", 1) for number in range(300)))
        await app.call("registry", "put", node=1, key="/app/shop/remote", value=1, ttl=60)
        assert (await app.registry.delete_prefix("/app/shop/")).deleted == 301
        own, other = ({"op": "put", "key": key, "value": 2} for key in ("/app/shop/a", "/app/bank/a"))
        for call in (
            app.registry.put("/app/bank/a", 2),
            app.registry.put("/app/bank/a", 2, ttl=60),
            app.registry.delete("/app/bank/a"),
            app.registry.get("/app/bank/a"),
            app.registry.delete_prefix("/app/bank/"),
            app.registry.txn(then=[own], otherwise=[other]),
            app.call("registry", "put", node=1, key="/app/bank/a", value=2),
        ):
            assert "add '/app/bank/' to `applications.shop.keys`" in await refusal(call)
        await refusal(app.registry.put("/cluster/applications/shop", {}))
        assert [(entry.key, entry.value) for entry in await first.bus.registry.ls("/app/")] == [("/app/bank/a", 1)]
        async with app.lock("shop.report") as lock, first.bus.lease(ttl=60) as foreign:
            assert lock.held
            await refusal(app.call("registry", "lease_revoke", lease=foreign.id))
        assert await app.locks("shop.") == []
        assert "`applications.shop.locks`" in await refusal(app.lock("bank.report").__aenter__())
        # The same uid can be another user on another node.
        async with covey.connect(first.state, name=AS_OPERATOR) as namesake, namesake.lease(ttl=60) as lease:
            await lease.put("/app/bank/leased", 1)
            await refusal(app.call("registry", "lease_revoke", lease=lease.id))

    async def check_bus(app: covey.Connection) -> None:
        methods = {"role": role, "wipe": covey.verb(covey.Role.ADMIN)(lambda: None)}
        async with (
            first.bus.serve("bank", methods),
            first.bus.serve("mail", methods),
            first.bus.serve("shop.jobs", methods, shared="cluster"),
            app.serve("shop", methods),
        ):
            for service, where in (("shop", None), ("bank", 1), ("bank", "n1"), ("bank", "any"), ("shop.jobs", "any")):
                assert await app.call(service, "role", node=where) == "OPERATOR"
            assert await first.bus.call("shop", "role", node=2) == "ADMIN"
            await refusal(app.call("bank", "wipe", node=1))
            assert "add 'mail' to `calls`" in await refusal(app.call("mail", "role", node=1))
            assert "`applications.shop.services`" in await refusal(serve(app, "bank", shared=True))
        async with first.bus.subscribe("bank.*", node=2) as bank, first.bus.subscribe("shop.*", node=2) as shop:
            await app.publish("bank.paid", "forged")
            await app.publish("shop.sold", 1)
            with pytest.raises(covey.Denied, match="publishing"):
                await app.flush()
            assert (await anext(shop)).body == 1
            await second.bus.publish("bank.paid", "real")
            assert (await anext(bank)).body == "real"

    first.run(main())


def test_connected_clients_follow_edits_and_have_nothing_while_their_node_is_offline(cluster: Start) -> None:
    first, second = cluster(2)

    async def main() -> None:
        async with covey.connect(second.state, name=AS_USER) as app:
            assert "`keys: ['/app/shop/']`" in await refusal(app.registry.put("/app/shop/a", 1))
            await apply(first.bus, {"applications": {"shop": SHOP}})
            lease = (await app.call("registry", "put", key="/app/shop/alive", value=1, ttl=600))["lease"]
            await app.call("registry", "lease_renew", lease=lease)
            await apply(first.bus, {"applications": {"shop": SHOP | {"keys": []}}})
            await refusal(app.call("registry", "lease_renew", lease=lease))
            async with app.serve("shop", {"role": role}) as service:
                await apply(first.bus, {"applications": {}}, prune=True)
                await wait_until(lambda: isinstance(service.error, Denied))
                await refusal(app.registry.put("/app/shop/a", 1))
                await first.bus.call("dcm", "cluster_rollback", version=1, timeout=60)
                await app.registry.put("/app/shop/a", 1)
                await second.bus.wait_for_service("shop")
            await second.bus.call("dcm", "node_offline", wait=True, timeout=60)
            assert "until the node has joined" in await refusal(serve(app, "shop"))
            async with second.bus.serve("bank", {"role": role}):
                with pytest.raises(covey.NoService, match="cannot be called yet"):
                    await app.call("bank", "role")
                await second.bus.call("dcm", "node_online", timeout=60)
                await until_state(second.bus, "online")
                assert await app.call("bank", "role") == "OPERATOR"
            await app.registry.put("/app/shop/a", 2)

    first.run(main())


def test_a_user_without_a_role_reads_only_the_status_of_covey(node: HostedNode) -> None:
    async def main() -> None:
        async with connect(node.state, component=True) as client, covey.connect(node.state, name=AS_USER) as user:
            for prefix in ("/queues/", "/backups/", failover.PREFIX, failover.SERVICES, covey.Registry.HOLD_KEY):
                assert not await user.registry.ls(prefix, limit=1)
            definition = failover.Definition((failover.ResourceRef("Flag", "private"),), ("n9",), fence=("private",))
            report = failover.StatusSummary("stopped", definition.fingerprint, 3, failed="private")
            for key, value in {
                failover.SERVICES + "db": definition,
                failover.STATES + "db": failover.State(epoch=3, failure="private"),
                failover.MEMBERS + "n9": failover.MemberSummary({"db": report}),
                "/queues/a-private": "private",
            }.items():
                await Registry(client).put(key, msgspec.to_builtins(value))
            (service,) = await _read_services(user)
            assert service.has_probed("n9") and not service.has_probed("n8")
            listings = [await user.registry.ls(each) for each in (failover.SERVICES, failover.STATES, failover.MEMBERS)]
            listings += [await user.registry.ls(each, limit=1) for each in ("/queues/", failover.PREFIX)]
            assert all(listings) and "private" not in repr(listings)
            for call in (
                user.registry.ls("/queues/"),
                user.registry.ls("/queues/", limit=1, after="/queues/a"),
                user.registry.ls([failover.SERVICES]),
                user.registry.ls("/nodes/"),
                user.registry.get(failover.SERVICES + "db"),
                user.call("registry", "watch", prefix=failover.SERVICES),
                user.call("groups", "show", name="sys.registry"),
                user.call("groups", "members", group="sys.registry"),
                user.call("groups", "transcript", name="sys.registry"),
                user.call("groups", "poll", group="sys.registry", wait=0),
            ):
                assert "needs the role operator" in await refusal(call)
            assert await user.call("groups", "ls")

    node.run(main())


def test_an_application_imports_keys_whose_common_prefix_it_lacks(node: HostedNode) -> None:
    define(node, keys=["/app/shop/", "/app/flag"])

    async def main() -> None:
        async with covey.connect(node.state, name=AS_USER) as app:
            await app.registry.put("/app/flag", 1)
            session = Mock(registry=lambda: call_registry(app))
            current = await _read_current(session, {"/app/flag": 2, "/app/shop/a": 2})
            assert {key: entry.value for key, entry in current.items()} == {"/app/flag": 1}

    node.run(main())


def test_a_user_who_is_created_later_gets_the_grant(
    node: HostedNode, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    (warning,) = define(node, users=["no-such-user"])["warnings"]
    assert "n1 has no such user or group" in warning
    monkeypatch.setattr(applications, "uids_of", lambda name: frozenset({UID}))
    clock.advance("30s")

    async def write() -> int:
        async with covey.connect(node.state, name=AS_USER) as app:
            return await app.registry.put("/app/shop/a", 1)

    assert node.run(write())


def test_the_section_is_validated_planned_and_dumped(node: HostedNode) -> None:
    for field, values, message in (
        ("keys", ["/", "/cluster/", "app/shop/"], "is not under /app/"),
        ("keys", ["/app/", "/app/locks", "/app/locks/shop/"], "reaches the locks"),
        ("keys", ["/app/shop/*"], "not a pattern"),
        ("locks", ["*", "f*", "failover.db"], "reaches the locks of failover"),
        ("locks", ["*.shop"], "before its end"),
        ("services", ["*", "registry", "re*", "backups", "controller.x", "client-*"], "reserved for covey"),
        ("calls", ["dcm", "failover", "covey-queue"], "reserved for covey"),
        ("queues", ["shop/mail", ".*", "a, b"], "no valid queue name"),
        ("topics", ["*", "liveness.view", "bus.*"], "reserved for covey"),
        ("services", ["Shop"], "no valid service name"),
        ("users", [""], "printable characters"),
    ):
        for value in values:
            with pytest.raises(InvalidFile, match=message):
                define(node, **{field: [value]})
    assert "applications" not in node.call("dcm", "cluster_dump")
    define(node)
    dump = node.call("dcm", "cluster_dump")
    assert dump["applications"] == {"shop": SHOP}
    assert redact_settings(dump, cluster_file_paths(()), Redactor()) == dump
    assert not node.run(apply(node.bus, dump, prune=True))["changed"]
    mail = {"users": ["root"], "keys": ["/app/mail", "/app/lock", "/app/mail-"], "services": ["shop.mail"]}
    warnings = node.run(apply(node.bus, {"applications": {"mail": mail}}, plan=True))["warnings"]
    for warning, words in zip(
        warnings, ("not limited", "not cover /app/mail-2", "allow serving 'shop.mail'"), strict=True
    ):
        assert words in warning


def test_a_plugin_keeps_its_section_of_the_same_name(
    cluster: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    section = """
        from pydantic import BaseModel
        class Entry(BaseModel):
            image: str
        class Apps(covey.Section):
            name, entry, prefix = "applications", Entry, "/deployer/"
    """
    main = "async with Apps().serve(context):\n    await asyncio.Event().wait()"
    text = source("deployer", main, before=section).replace("{'deployer':", "{'section.applications':")
    put_component(tmp_path, "deployer", text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "covey_deployer", raising=False)
    (node,) = cluster()
    node.run(apply(node.bus, {"applications": {"web": {"image": "nginx"}}}))
    assert node.call("registry", "get", key="/deployer/web")["value"] == {"image": "nginx"}
    findings = node.call("dcm", "doctor", timeout=60)
    assert any("deployer has the section 'applications'" in finding["message"] for finding in findings)


def test_an_operator_cannot_change_what_needed_an_admin(node: HostedNode) -> None:
    node.run(apply(node.bus, {"responses": {"other": {"log": "info"}}}))
    node.run(apply(node.bus, {"responses": {"page": {"command": ["true"]}}}))
    define(node)
    before = node.call("dcm", "cluster_dump")
    harmless = {"responses": {"page": {"log": "info"}}}

    async def main() -> None:
        async with covey.connect(node.state, name=AS_OPERATOR) as operator:
            for call in (
                apply(operator, {"applications": {"shop": SHOP | {"keys": ["/app/bank/"]}}}),
                apply(operator, {"applications": {}}, prune=True),
                operator.call("dcm", "cluster_rollback", version=2),
                apply(operator, harmless),
                apply(operator, {"responses": {}}, prune=True),
                operator.call("resources", "condition_define", text=json.dumps({"covey": 1, **harmless})),
                operator.call("resources", "response_undefine", name="page"),
            ):
                assert "admin" in await refusal(call)
            assert await operator.call("dcm", "cluster_dump") == before
            await operator.call("resources", "response_undefine", name="other")

    node.run(main())


def test_only_an_admin_writes_under_the_lock_of_a_defined_failover_service(node: HostedNode) -> None:
    async def main() -> None:
        async with (
            connect(node.state, component=True) as client,
            covey.connect(node.state, name=AS_OPERATOR) as operator,
        ):
            component = Registry(client)
            async with operator.lock("failover.db") as lock:
                assert lock.held
            await component.put(failover.SERVICES + "db", {"resources": [], "nodes": ["n9"]})
            lease = (await client.call("registry", "lease_grant", ttl=60))["lease"]
            await client.call("registry", "put", key=covey.lock_prefix("failover.db") + lease, value={}, lease=lease)
            (held,) = await operator.registry.ls(covey.lock_prefix("failover.db"))
            for call in (
                operator.registry.put(held.key, 1),
                operator.registry.put(held.key, 1, ttl=60),
                operator.registry.put("/app/locks/failover.%64b/x", 1),
                operator.registry.delete(held.key),
                operator.registry.txn(otherwise=[{"op": "delete", "key": held.key}]),
                operator.lock("failover.db").__aenter__(),
                operator.lock("failover.fence:n1").__aenter__(),
            ):
                assert "needs the role admin" in await refusal(call)
            await refusal(operator.call("registry", "lease_revoke", lease=held.lease))
            assert (await operator.registry.delete_prefix("/app/")).locks == 1
            assert await operator.registry.ls("/app/") == [held]
            await node.bus.registry.put("/app/locks/failover.db/note", 1)

    node.run(main())
