"""What a class means for its changes: their role and deadline, the units of declared numbers, and removals."""

import importlib
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from covey.bus.messages import Role
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.management.cluster_file.apply import ClusterFileHandlers
from covey.components.management.declared.apply.review import Review
from covey.components.resources.rpc.change_router import ChangeRouter
from covey.components.resources.rpc.class_variants import ClassVariants
from covey.errors import ChangedMeanwhile, Denied, InvalidFile, ResourceNotFound
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import asyncio
from collections import defaultdict

import covey

roles, removed, locked, extra, timeout = defaultdict(dict), [], set(), {}, {"unit": "s"}


class Roles(covey.Controller):
    def describe(self):
        writable = {"kind": "persistent", "writable": True}
        attributes = {
            "Name": {"type": "string", "kind": "persistent"},
            "Timeout": {"type": "uint32", "default": 0, "replaced_by": ["Limits"], **timeout, **writable},
            "Limits": {"type": "map", "values": {"type": "uint32", **timeout}, "default": {}, **writable},
            "ReadOnly": {"type": "bool", "default": False, **writable},
        }
        role = {"version": 1, "key": ["Name"], "attributes": attributes, "actions": {"Notify": {"summary": "Notify."}}}
        return {"covey": 4, "classes": {"Role": role | extra}}

    async def discover(self):
        return [covey.Found("Role", key={"Name": name}, **values) for name, values in roles[self.node.name].items()]

    async def set(self, resource, values):
        await asyncio.sleep(0.5 if resource.key["Name"] == "slow" else 0)
        roles[self.node.name].setdefault(resource.key["Name"], {}).update(values)

    define = set

    async def run(self, resource, action, arguments):
        if "Notify" in locked:
            raise covey.Failed("nobody listens")
        removed.append("notified")

    async def undefine(self, resource):
        if resource.key["Name"] in locked:
            raise covey.Failed("it owns a database")
        removed.append(f"{self.node.name} {resource.key['Name']}")
        del roles[self.node.name][resource.key["Name"]]
"""

Start = Callable[..., HostedCluster]


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_package(tmp_path, "covey-roles", {"roles/__init__.py": CODE}, {"roles": "roles:Roles"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("roles")
    del sys.modules["roles"]


@pytest.fixture
def node(world: Any, cluster: Start) -> HostedNode:
    node = cluster(controllers={"roles": {}})[1]
    node.clock.advance("2s")
    return node


def role(name: str = "ann", *, after: tuple[str, ...] = (), **values: Any) -> dict[str, Any]:
    return {name: {"class": "Role", "values": {"Name": name, **values}, **({"after": list(after)} if after else {})}}


def apply(node: HostedNode, entries: dict[str, Any], others: str = "", **options: Any) -> dict[str, Any]:
    text = yaml.safe_dump({"covey": 1, "resources": entries}) + others
    result = node.call("dcm", "cluster_apply", text=text, file="c.yaml", timeout=60, **options)
    node.clock.advance("3s")
    return result


def states(node: HostedNode) -> dict[str, str]:
    return {item["name"]: item["state"] for item in node.call("resources", "declared")["items"]}


def upgrade_plugin(node: HostedNode) -> None:
    node.call("dcm", "plugin_restart", name="roles", timeout=60)
    node.clock.advance("5s")


@contextmanager
def as_operator() -> Iterator[None]:
    """Lower the role of the test's requests, since its user owns the nodes."""

    def lower(method: Any) -> Any:
        def lowered(self: Any, request: Any, *rest: Any, **named: Any) -> Any:
            return method(self, msgspec.structs.replace(request, role=Role.OPERATOR), *rest, **named)

        return lowered

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterFileHandlers, "apply", lower(ClusterFileHandlers.apply))
        patch.setattr(ChangeRouter, "route", lower(ChangeRouter.route))
        yield


def test_a_class_sets_the_deadline_of_its_changes(
    node: HostedNode, world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.extra["change_deadline"] = "1m"
    upgrade_plugin(node)
    monkeypatch.setattr("covey.controllers.runtime.rpc.CALL_TIMEOUT_SECONDS", 0.3)
    assert node.call("resources", "deadline", cls="Role", action="*change") == 60
    apply(node, role("slow"))
    assert ("slow" in world.roles["n1"], states(node)) == (True, {})


def test_an_operator_cannot_change_a_class_that_requires_an_admin(node: HostedNode, world: Any) -> None:
    world.extra["change_role"] = "admin"
    upgrade_plugin(node)
    apply(node, role(Timeout=1))
    apply(node, role(Timeout=2))
    assert node.call("dcm", "cluster_dump")["resources"] == role(Timeout=2)
    attempts = [
        lambda: apply(node, role("bob")),
        lambda: apply(node, {"ann": role(Timeout=2)["ann"] | {"drift": "report"}}),
        lambda: node.call("dcm", "cluster_rollback", version=1),
        lambda: apply(node, {}, prune=True),
        lambda: node.call("resources", "define", cls="Role", values={"Name": "bob"}),
        lambda: node.call("resources", "set", cls="Role", key="ann", values={"Timeout": 3}),
        lambda: node.call("resources", "undefine", cls="Role", key="ann", force=True, if_reversible=False),
    ]
    with as_operator():
        assert not apply(node, role(Timeout=2))["changed"]
        for attempt in attempts:
            with pytest.raises(Denied):
                attempt()

        async def unknown(self: ClassVariants, cls: str) -> list[Any]:
            return []

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ClassVariants, "fetch_variants", unknown)
            for attempt in attempts[3:]:
                with pytest.raises(Denied):
                    attempt()
    assert [(name, values["Timeout"]) for name, values in world.roles["n1"].items()] == [("ann", 2)]


def test_a_request_without_a_role_counts_as_an_operators(world: Any, cluster: Start) -> None:
    """That is how a node of an older release forwards it."""
    world.extra["change_role"] = "admin"
    first = cluster(2, controllers={"roles": {}})[1]
    first.clock.advance("2s")
    first.call("resources", "define", cls="Role", values={"Name": "ann"}, of_node=2)
    forwarding = ChangeRouter._forwarding

    def without_role(self: Any, request: Any, node: int, change: Any) -> Any:
        return forwarding(self, request, node, msgspec.structs.replace(change, role=None))

    with pytest.MonkeyPatch.context() as patch, pytest.raises(Denied, match="requires the role admin"):
        patch.setattr(ChangeRouter, "_forwarding", without_role)
        first.call("resources", "undefine", cls="Role", key="ann")


def test_an_operators_declaration_waits_for_an_admin_once_its_class_requires_one(node: HostedNode, world: Any) -> None:
    apply(node, role("bob", Timeout=1))
    with as_operator():
        apply(node, role(Timeout=1))
    world.extra["change_role"] = "admin"
    world.roles["n1"].clear()
    upgrade_plugin(node)
    assert (list(world.roles["n1"]), states(node)) == (["bob"], {"ann": "invalid"})
    assert "this approves resources/ann" in apply(node, role(Timeout=1))["warnings"][0]
    assert (sorted(world.roles["n1"]), states(node)) == (["ann", "bob"], {})


def test_a_number_keeps_its_unit_across_a_plugin_upgrade(node: HostedNode, world: Any) -> None:
    def timeouts() -> tuple[int, int]:
        return world.roles["n1"]["ann"]["Timeout"], world.roles["n1"]["ann"]["Limits"]["idle"]

    original = role(Timeout=30, Limits={"idle": 2})
    apply(node, original)
    world.timeout["unit"] = "ms"
    upgrade_plugin(node)
    assert timeouts() == (30_000, 2000)

    again = apply(node, original)
    assert not again["changed"] and any("30 still means 30 s" in warning for warning in again["warnings"])
    dumped = node.call("dcm", "cluster_dump")["resources"]
    assert dumped == role(Timeout="30 s", Limits={"idle": "2 s"}) and not apply(node, dumped)["changed"]
    with pytest.raises(InvalidFile, match="from s to ms, so 60 is ambiguous"):
        apply(node, role(Timeout=60))
    apply(node, role(Timeout="60ms", Limits={"idle": "1m"}))
    assert timeouts() == (60, 60_000)
    node.call("dcm", "cluster_rollback", version=1)
    node.clock.advance("3s")
    assert timeouts() == (30_000, 2000)


def test_a_number_is_not_enforced_once_its_unit_is_dropped(node: HostedNode, world: Any) -> None:
    apply(node, role(Timeout=30))
    world.timeout["unit"] = ""
    world.roles["n1"]["ann"]["Timeout"] = 30_000
    upgrade_plugin(node)
    assert (world.roles["n1"]["ann"]["Timeout"], states(node)) == (30_000, {"ann": "invalid"})
    with pytest.raises(InvalidFile, match="no longer has the unit s, so 60 is ambiguous"):
        apply(node, role(Timeout=60))
    apply(node, role(Timeout="60 plain"))
    assert (world.roles["n1"]["ann"]["Timeout"], states(node)) == (60, {})


def test_a_node_records_the_unit_of_a_released_declaration(node: HostedNode, world: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Review, "complete", lambda *_: None)
        apply(node, role(Timeout=30))
    world.timeout["unit"] = "By"
    world.roles["n1"]["ann"]["Timeout"] = 5
    upgrade_plugin(node)
    assert (world.roles["n1"]["ann"]["Timeout"], states(node)) == (5, {"ann": "invalid"})


def test_a_leading_zero_names_both_readings(node: HostedNode) -> None:
    text = "covey: 1\nresources: {ann: {class: Role, values: {Name: ann, Timeout: 0644}}}"
    results = [node.call("dcm", "cluster_apply", text=text), apply(node, role(Timeout="0644"))]
    results.append(node.call("resources", "set", cls="Role", key="ann", values={"Limits": "a=0644"}, as_text=True))
    for result in results:
        assert ["decimal 644, not as octal, which is 420" in warning for warning in result["warnings"]] == [True]


def test_a_value_that_is_no_longer_declared_is_said_to_stay(node: HostedNode) -> None:
    apply(node, role())
    assert not apply(node, role(ReadOnly=True))["warnings"]
    for plan in (True, False):
        (warning,) = node.call("dcm", "cluster_rollback", version=1, plan=plan)["warnings"]
        assert "ReadOnly, so its present value stays on n1" in warning and "resource set Role ann ReadOnly=" in warning


def test_a_value_that_another_attribute_replaces_is_not_said_to_stay(node: HostedNode) -> None:
    apply(node, role(Timeout="1s"))
    assert not apply(node, role(Limits={"a": "1s"}))["warnings"]


def test_an_action_that_needs_an_admin_needs_one_in_on_change(node: HostedNode, world: Any) -> None:
    world.extra["actions"] = {"Notify": {"summary": "Notify.", "role": "admin"}}
    upgrade_plugin(node)
    entries = {"ann": role()["ann"] | {"on_change": [{"class": "Role", "key": "ann", "action": "Notify"}]}}
    with as_operator(), pytest.raises(Denied):
        apply(node, entries)
    apply(node, entries)
    assert world.removed == ["notified"]


def test_a_plan_names_the_resources_that_cannot_be_undefined(cluster: Start) -> None:
    attributes = {"Name": {"type": "string", "kind": "persistent"}}
    commands = {"Fixed": {}, "Loose": {"undefine": ["true"]}}
    classes = {
        name: {"version": 1, "key": ["Name"], "attributes": attributes, "exec": {"get": ["echo", "Name=a"], **more}}
        for name, more in commands.items()
    }
    node = cluster(controllers={"exec": {"options": {"classes": classes}}})[1]
    node.clock.advance("2s")
    apply(node, {name: {"class": name, "values": {"Name": "a"}} for name in classes})
    rows = apply(node, {}, prune=True, plan=True)["node_changes"]
    assert [(row["class"], row["note"]) for row in rows] == [("Fixed", TEXTS[Cause.NOT_REMOVABLE]), ("Loose", "")]


def undefine(node: HostedNode, *names: str, place: str = "n1") -> None:
    apply(node, {}, prune=True, undefine=[("Role", name, place) for name in names])


def test_removals_are_retried_in_reverse_order_and_survive_a_restart(node: HostedNode, world: Any) -> None:
    apply(node, role("ann") | role("bob", after=("ann",)) | role("cid") | role("dan"))
    with pytest.raises(ChangedMeanwhile):
        undefine(node, "eve")
    world.locked.add("bob")
    undefine(node, "ann", "bob", "cid")
    assert (world.removed, states(node)) == (["n1 cid"], {"ann": "not_removed", "bob": "not_removed"})
    node.call("dcm", "node_offline")
    world.locked.clear()
    node.clock.advance("3s")
    node.call("dcm", "node_online")
    node.clock.advance("15s")
    assert (world.removed, states(node), list(world.roles["n1"])) == (["n1 cid", "n1 bob", "n1 ann"], {}, ["dan"])


def test_a_pending_removal_ends_when_its_resource_is_wanted_or_may_be_another(node: HostedNode, world: Any) -> None:
    names = ["ann", "bob", "cid", "dan"]
    apply(node, {name: role(name)[name] for name in names})
    world.locked.update(names)
    undefine(node, *names)
    assert "cancels its pending removal" in apply(node, {"other": role()["ann"]})["warnings"][0]
    assert node.call("resources", "keep", cls="Role", key="bob")["nodes"] == [1]
    with pytest.raises(ResourceNotFound):
        node.call("resources", "keep", cls="Role", key="bob")
    world.locked.remove("cid")
    node.call("resources", "undefine", cls="Role", key="cid")
    node.call("resources", "define", cls="Role", values={"Name": "cid"})
    apply(node, {}, "controllers: {roles: {memory: 2GiB}}", prune=True)
    world.locked.clear()
    node.clock.advance("20s")
    assert (sorted(world.roles["n1"]), states(node)) == (names, {"dan": "not_removed"})


def test_a_controller_that_finds_only_declared_resources_can_remove_one(cluster: Start, tmp_path: Path) -> None:
    node, path = cluster(controllers={"file": {}})[1], tmp_path / "motd"
    node.clock.advance("2s")
    apply(node, {"motd": {"class": "File", "values": {"Path": str(path), "Content": "hello"}}})
    assert path.read_text() == "hello"
    apply(node, {}, prune=True, undefine=[("File", str(path), "n1")])
    assert (path.exists(), states(node)) == (False, {})


def test_on_change_follows_removals_once_and_survives_a_restart(node: HostedNode, world: Any) -> None:
    on_change = [{"class": "Role", "key": "dan", "action": "Notify"}]
    apply(node, {name: role(name)[name] | {"on_change": on_change} for name in ("ann", "bob")} | role("dan"))
    world.removed.clear()
    world.locked.add("Notify")
    result = apply(node, {}, prune=True, undefine=[("Role", "ann", "n1"), ("Role", "bob", "n1")])
    assert [(each["service"], each["action"]) for each in result["effects"]] == [("Role dan", "run")]
    assert (list(world.roles["n1"]), states(node)) == (["dan"], {"ann": "not_removed", "bob": "not_removed"})
    node.call("dcm", "node_offline")
    world.locked.clear()
    node.clock.advance("3s")
    node.call("dcm", "node_online")
    node.clock.advance("15s")
    assert (world.removed[2:], states(node)) == (["notified"], {})


def test_a_plan_compares_a_newly_declared_path_with_the_host(cluster: Start, tmp_path: Path) -> None:
    node = cluster(controllers={"file": {}})[1]
    node.clock.advance("2s")
    (tmp_path / "same").write_text("hello")
    (tmp_path / "other").write_text("mine")
    names = ("new", "other", "same")
    entries = {name: {"class": "File", "values": {"Path": str(tmp_path / name), "Content": "hello"}} for name in names}
    rows = apply(node, entries, plan=True)["node_changes"]
    assert [(row["name"], row["action"]) for row in rows] == [("new", "define"), ("other", "set")]
    assert node.call("resources", "ls", cls="File")["items"] == []
    values = f"{{Path: {tmp_path}/same, Template: hello, Variables: {{a: [1.10, 1.5, 0755]}}}}"
    text = f"covey: 1\nresources: {{same: {{class: File, values: {values}}}}}"
    result = node.call("dcm", "cluster_apply", text=text, plan=True)
    assert not result.get("node_changes") and len(result["warnings"]) == 2 and "prints as 1.1" in result["warnings"][0]


def test_slips_are_explained(node: HostedNode) -> None:
    mistyped = role("dir")["dir"] | {"on_change": [{"class": "Role", "key": "dir", "action": "notify"}]}
    with pytest.raises(InvalidFile, match=r"(?s)did you mean dir\?.*did you mean 'Notify'"):
        apply(node, role(after=("dri",)) | {"dir": mistyped})


def test_an_operators_plan_shows_the_destruction_that_needs_an_admin(node: HostedNode) -> None:
    apply(node, {"ann": role()["ann"] | {"rollout": {"at_once": 1}}})
    checked = {"bob": role("bob")["bob"] | {"rollout": {"check": ["true"]}}}
    with as_operator():
        plan = apply(node, checked, prune=True, plan=True)
    assert [(row["key"], row["removal"], row["is_irreversible"]) for row in plan["node_changes"]] == [
        ("ann", "delete", True)
    ]
