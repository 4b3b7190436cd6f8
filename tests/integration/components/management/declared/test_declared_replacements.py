"""The order of removals and changes, with a backend that refuses them in any other order."""

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.model.removals import Removals
from covey.components.management.declared.rollouts.state import Change, Node, Progress, Rollout
from covey.components.management.declared.rollouts.succession import MAX_COMPANIONS
from covey.components.records.hold import REMOVALS_KEY
from covey.testing import clock, cluster
from msgspec import convert
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import copy

import covey

objects, copies, calls, locked = {}, {}, [], set()


def write(verb, resource, values):
    cls, name = key = resource.class_name, resource.key["Name"]
    calls.append(f"{verb} {name}")
    if name in locked:
        raise covey.Failed("it is locked")
    if values is None:
        if any(each.get("Parent") == name for each in objects.values()):
            raise covey.Failed("it is in use")
        objects.pop(key, None)
        return
    if values.get("Parent") and not any(other == values["Parent"] for _, other in objects):
        raise covey.Failed("its parent is missing")
    if name == "cname" and ("Record", "a") in objects:
        raise covey.Failed("another record has its name")
    objects.setdefault(key, {}).update(values)


class Directory(covey.Controller, covey.Restorable):
    def describe(self):
        text = {"type": "string", "kind": "persistent"}
        attributes = {
            "Name": text,
            "Parent": {**text, "optional": True, "writable": True},
            "Id": {**text, "optional": True, "create_only": True},
        }
        common = {"version": 1, "key": ["Name"], "attributes": attributes}
        classes = {
            "Team": common,
            "User": common | {"depends": ["Team"]},
            "Login": common | {"depends": ["User"]},
            "Record": common | {"replace": "remove_first"},
            "Monitor": common | {"depends": ["Record"]},
        }
        return {"covey": 6, "classes": classes}

    @classmethod
    def can_restore(cls, class_name):
        return class_name in ("Team", "User", "Login")

    async def discover(self):
        return [covey.Found(cls, key={"Name": name}, **values) for (cls, name), values in objects.items()]

    async def define(self, resource, values):
        write("define", resource, values)

    async def set(self, resource, values):
        write("set", resource, values)

    async def undefine(self, resource):
        write("undefine", resource, None)

    async def save(self, resource, point):
        copies[resource.id, point] = copy.copy(objects.get((resource.class_name, resource.key["Name"])))

    async def restore(self, resource, point):
        write("restore", resource, copies[resource.id, point])
        return copies[resource.id, point]
"""

FAILING_CHECK = {"check": ["false"], "timeout": "3s"}


@pytest.fixture
def backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_package(tmp_path, "covey-directory", {"directory/__init__.py": CODE}, {"directory": "directory:Directory"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("directory")
    del sys.modules["directory"]


@pytest.fixture
def node(backend: Any, cluster: Callable[..., HostedCluster]) -> HostedNode:
    node = cluster(controllers={"directory": {}})[1]
    node.clock.advance("2s")
    return node


def entry(cls: str, name: str, rollout: dict[str, Any] | None = None, **values: str) -> dict[str, Any]:
    return {name: {"class": cls, "values": {"Name": name, **values}} | ({"rollout": rollout} if rollout else {})}


def apply(node: HostedNode, entries: dict[str, Any], **keys: str) -> tuple[str, list[str]]:
    """Apply with `--prune --undefine`, and return the rollout's state and the backend's calls."""
    calls = sys.modules["directory"].calls
    calls.clear()
    request = {"text": yaml.safe_dump({"covey": 1, "resources": entries, **keys}), "file": "c.yaml", "prune": True}
    rows = node.call("dcm", "cluster_apply", plan=True, **request)["node_changes"]
    confirmed = [(row["class"], row["key"], "n1") for row in rows if row["action"] == "release"]
    node.call("dcm", "cluster_apply", undefine=confirmed, **request)
    node.clock.advance("12s")
    return node.call("resources", "rollout_status")["state"], list(calls)


def team(name: str, rollout: dict[str, Any] | None = None) -> dict[str, Any]:
    return entry("Team", name) | entry("User", "ann", rollout, Parent=name)


def test_a_group_is_removed_after_its_member_has_moved(node: HostedNode) -> None:
    apply(node, team("old"))
    assert apply(node, team("new")) == ("complete", ["define new", "set ann", "undefine old"])
    assert apply(node, {}) == ("complete", ["undefine ann", "undefine new"])


def test_a_failed_replacement_is_undone_in_the_opposite_order(node: HostedNode) -> None:
    apply(node, team("old"))
    state, calls = apply(node, team("new", FAILING_CHECK))
    assert (state, calls[3:]) == ("halted", ["restore old", "set ann"])


def test_a_group_stays_if_its_member_cannot_move(backend: Any, node: HostedNode) -> None:
    apply(node, team("old"))
    backend.locked.add("ann")
    assert apply(node, team("new")) == ("halted", ["define new", "set ann"])


def test_replacements_follow_a_chain_of_classes(node: HostedNode) -> None:
    apply(node, team("old") | entry("Login", "ssh", Parent="ann"))
    new = entry("Team", "new") | entry("User", "bob", Parent="new") | entry("Login", "ssh", Parent="bob")
    assert apply(node, new) == ("complete", ["define new", "define bob", "set ssh", "undefine ann", "undefine old"])


def test_a_restorable_resource_goes_first_if_no_dependant_changes(node: HostedNode) -> None:
    apply(node, team("staff") | entry("Team", "old"))
    assert apply(node, team("staff") | entry("Team", "new")) == ("complete", ["undefine old", "define new"])


@pytest.mark.parametrize("rollout", [None, {"timeout": "5s"}])
def test_remove_first_makes_way_for_a_creation(node: HostedNode, rollout: dict[str, Any] | None) -> None:
    apply(node, entry("Record", "a", rollout) | entry("Monitor", "ping", Parent="a"))
    expected = ["undefine ping", "undefine a", "define cname"]
    assert apply(node, entry("Record", "cname", rollout)) == ("complete", expected)


def test_a_creation_waits_for_a_failing_removal_that_must_go_first(backend: Any, node: HostedNode) -> None:
    apply(node, entry("Record", "a"))
    backend.locked.add("a")
    state, calls = apply(node, entry("Record", "cname"))
    assert (state, set(calls)) == ("stuck", {"undefine a"})
    backend.locked.clear()
    node.clock.advance("20s")
    assert list(backend.objects) == [("Record", "cname")]


@pytest.mark.parametrize(("cls", "given"), [("Record", {"new", "a", "ping"}), ("Monitor", {"new"})])
def test_an_unchecked_change_withholds_no_removal_that_it_needs(
    backend: Any, node: HostedNode, cls: str, given: set[str]
) -> None:
    apply(node, entry("Record", "a") | entry("Monitor", "ping", Parent="a"))
    backend.locked.add("ping")  # This keeps both removals pending.
    apply(node, entry(cls, "new"))
    removals = convert(node.call("registry", "get", key=REMOVALS_KEY)["value"], Removals)
    host = Node(removals.definitions["1"], "n1")
    wanted = removals.tombstones() | {"new": Declaration(cls=cls, values={"Name": "new"})}
    progress = Progress(state="waiting", unproved=tuple(wanted), unchecked=dict.fromkeys(wanted, False))
    rollout = Rollout(wanted, dict.fromkeys(wanted, Change(begun=(host.id,))), progress)
    assert {each.values["Name"] for each in rollout.assignment(host).declarations.values()} == given


def test_remove_first_awaits_the_checks_if_its_class_creates_nothing(node: HostedNode) -> None:
    apply(node, entry("Record", "a"))
    assert apply(node, team("new", FAILING_CHECK))[1] == ["define new", "define ann"]


@pytest.mark.parametrize("was_applied", [True, False])
def test_another_owners_failure_blocks_no_change_or_repair(backend: Any, node: HostedNode, was_applied: bool) -> None:
    backend.objects["Team", "dba"] = {"Id": "1" if was_applied else "2"}
    apply(node, entry("Team", "dba", Id="1"), owner="db")
    backend.objects["Team", "dba"] = {"Id": "2"}
    assert apply(node, team("www"), owner="web")[1] == ["define www", "define ann"]
    backend.objects["User", "ann"]["Parent"] = "dba"
    node.call("resources", "refresh")
    node.clock.advance("5s")
    assert backend.objects["User", "ann"]["Parent"] == "www"
    assert apply(node, {}, owner="web")[1] == ["undefine ann", "undefine www"]


def test_a_prune_removes_a_resource_that_is_missing_only_during_its_plan(backend: Any, node: HostedNode) -> None:
    apply(node, entry("Record", "a"))
    backend.locked.add("a")
    hidden = backend.objects.pop(("Record", "a"))
    node.call("resources", "refresh")
    request = {"text": "{covey: 1, resources: {}}", "prune": True}
    (row,) = node.call("dcm", "cluster_apply", plan=True, **request)["node_changes"]
    backend.objects["Record", "a"] = hidden
    backend.locked.clear()
    node.call("dcm", "cluster_apply", undefine=[("Record", row["key"], "n1")], **request)
    node.clock.advance("6s")
    assert not backend.objects


@pytest.mark.parametrize(
    ("keys", "is_confirmed", "stays"), [({}, False, True), ({"nodes": {"role": "wbe"}}, True, True), ({}, True, False)]
)
def test_the_correction_of_a_halted_replacement_removes_only_what_it_confirms(
    backend: Any, node: HostedNode, keys: dict[str, Any], is_confirmed: bool, stays: bool
) -> None:
    apply(node, entry("Monitor", "old"))
    assert apply(node, entry("Monitor", "new", FAILING_CHECK))[0] == "halted"
    text = yaml.safe_dump({"covey": 1, "resources": {"new": entry("Monitor", "new")["new"] | keys}})
    result = node.call("dcm", "cluster_apply", text=text, undefine=[("Monitor", "old", "n1")] if is_confirmed else [])
    node.clock.advance("6s")
    assert (("Monitor", "old") in backend.objects, "cancelled_removals" in result) == (stays, stays)
    assert node.call("resources", "rollout_status")["state"] == "complete"


def test_the_correction_of_a_large_apply_cancels_the_removal_when_little_else_remains(
    backend: Any, node: HostedNode
) -> None:
    apply(node, entry("Monitor", "old"))
    others = {name: each for number in range(MAX_COMPANIONS) for name, each in entry("Record", f"r{number}").items()}
    assert apply(node, others | entry("Monitor", "new", FAILING_CHECK))[0] == "halted"
    for entries in (others, entry("Team", "unrelated"), entry("Monitor", "new")):
        result = node.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": entries}))
        node.clock.advance("4s")
    assert {("Monitor", "old"), ("Monitor", "new")} <= backend.objects.keys()
    assert result["cancelled_removals"]


def test_a_rollback_does_not_claim_to_cancel_a_removal_that_has_happened(backend: Any, node: HostedNode) -> None:
    apply(node, entry("Record", "a"))
    backend.locked.add("cname")
    apply(node, entry("Record", "cname"))
    version = node.call("dcm", "cluster_apply", text="covey: 1", plan=True)["current_version"]
    assert "cancels" not in str(node.call("dcm", "cluster_rollback", version=version - 1, plan=True)["warnings"])


def test_a_returning_node_removes_neither_what_it_never_adopted_nor_what_a_rollback_spares(
    backend: Any, cluster: Callable[..., HostedCluster]
) -> None:
    def declare(*names: str, **arguments: Any) -> int:
        entries = {name: entry("Team", name)[name] | {"nodes": ["n2"]} for name in names}
        text = yaml.safe_dump({"covey": 1, "resources": entries})
        result = nodes[1].call("dcm", "cluster_apply", text=text, prune=True, **arguments)
        nodes[1].clock.advance("3s")
        return int(result["current_version"])

    found = {("Team", name): {"Id": "1"} for name in ("kept", "restored", "unheard")}
    backend.objects.update(found)
    nodes = cluster(2, controllers={"directory": {}})
    nodes[1].clock.advance("2s")
    first = declare("base")
    declare("base", "kept", "restored", "created")
    nodes[2].call("dcm", "node_offline")
    nodes[1].clock.advance("3s")
    removals = [("Team", name, "n2") for name in ("kept", "restored", "created")]
    declare("base", undefine=removals)
    nodes[1].call("dcm", "cluster_rollback", version=first, undefine=removals[1:])
    declare("base", "unheard")
    declare(undefine=[("Team", "base", "n2"), ("Team", "unheard", "n2")])
    nodes[2].call("dcm", "node_online")
    nodes[1].clock.advance("10s")
    assert backend.objects.keys() == found.keys()
