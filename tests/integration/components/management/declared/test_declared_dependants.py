"""A plan names the declared resources that a removal may take with it, and `protect` on one of them refuses it."""

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.errors import Refused
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import covey

objects, locked = {}, set()


def delete(name):
    objects.pop(name, None)
    for child in [child for child, (_, values) in objects.items() if values.get("Parent") == name]:
        delete(child)


class Repositories(covey.Controller, covey.Restorable):
    classes = {"Repository": {}, "Mirror": {"replace": "remove_first"}}

    def describe(self):
        text = {"type": "string", "kind": "persistent"}
        attributes = {"Name": text, "Parent": text | {"optional": True, "writable": True}}
        common = {"version": 1, "key": ["Name"], "attributes": attributes}
        return {"covey": 6, "classes": {name: common | keys for name, keys in self.classes.items()}}

    async def discover(self):
        own = {name: each for name, each in objects.items() if each[0] in self.classes}
        return [covey.Found(cls, key={"Name": name}, **values) for name, (cls, values) in own.items()]

    async def set(self, resource, values):
        objects.setdefault(resource.key["Name"], (resource.class_name, {}))[1].update(values)

    define = set

    async def undefine(self, resource):
        if resource.key["Name"] in locked:
            raise covey.Failed("it is locked")
        delete(resource.key["Name"])

    async def save(self, resource, point):
        pass

    async def has_removal_copy(self, resource):
        return False

    async def restore(self, resource, point):
        await self.define(resource, {})
        return {}


class Hooks(Repositories):
    classes = {"Hook": {"depends": ["Repository", "Mirror"]}, "Token": {"depends": ["Hook"]}}


class Badges(Repositories):
    classes = {"Badge": {"depends": ["Repository"], "scope": "cluster"}}
"""

CONTROLLERS = {"repositories": "forge:Repositories", "hooks": "forge:Hooks", "badges": "forge:Badges"}


@pytest.fixture
def backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_package(tmp_path, "covey-forge", {"forge/__init__.py": CODE}, CONTROLLERS)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("forge")
    del sys.modules["forge"]


@pytest.fixture
def node(backend: Any, cluster: Callable[..., HostedCluster]) -> HostedNode:
    """The owner `git` has the repositories `docs` and, from version 2 of the settings, `shop`."""
    node = cluster(controllers={name: {} for name in CONTROLLERS})[1]
    node.clock.advance("2s")
    apply(node, "git", DOCS)
    apply(node, "git", entry("Repository", "shop") | DOCS)
    return node


def entry(cls: str, name: str, parent: str = "", **keys: Any) -> dict[str, Any]:
    return {name: {"class": cls, "values": {"Name": name} | ({"Parent": parent} if parent else {}), **keys}}


DOCS = entry("Repository", "docs")


def plan(node: HostedNode, owner: str, entries: dict[str, Any], **options: Any) -> list[dict[str, Any]]:
    text = yaml.safe_dump({"covey": 1, "owner": owner, "resources": entries})
    return node.call("dcm", "cluster_apply", text=text, prune=True, **{"plan": True, **options})["node_changes"]


def apply(node: HostedNode, owner: str, entries: dict[str, Any]) -> list[dict[str, Any]]:
    """Apply with `--prune --undefine`, and return the rows."""
    released = [row for row in plan(node, owner, entries) if row["action"] == "release"]
    confirmed = [(row["class"], row["key"], name) for row in released for name in row["nodes"]]
    rows = plan(node, owner, entries, plan=False, undefine=confirmed)
    node.clock.advance("6s")
    return rows


def losses(rows: list[dict[str, Any]]) -> dict[str, str]:
    """Return what may go with each resource whose removal is irreversible."""
    marked = [row for row in rows if row.get("is_irreversible")]
    suffix = " may go with it, without a saved copy"
    return {row["key"]: row.get("removal_note", "").split("; ")[-1].removesuffix(suffix) for row in marked}


def test_a_removal_names_the_dependants_of_other_owners_and_is_irreversible(node: HostedNode) -> None:
    hooks = entry("Hook", "deploy", "shop") | entry("Token", "key", "deploy") | entry("Hook", "publish", "docs")
    apply(node, "ci", hooks | entry("Badge", "green", "shop"))
    planned = losses(plan(node, "git", DOCS))
    assert planned == losses(apply(node, "git", DOCS))
    assert planned == {
        "shop": "Hook deploy (resources/deploy of ci), Badge green (resources/green of ci), "
        "Token key (resources/key of ci)"
    }


def test_a_deletion_by_hand_respects_the_dependants(backend: Any, node: HostedNode) -> None:
    node.call("resources", "define", cls="Repository", values={"Name": "undeclared"})
    apply(node, "ci", entry("Hook", "deploy", "shop", protect=True) | entry("Hook", "test", "undeclared"))
    with pytest.raises(Refused, match="resources/deploy protects Hook deploy, which may go with Repository shop"):
        node.call("resources", "undefine", cls="Repository", key="shop", if_reversible=False)
    with pytest.raises(Refused, match=r"irreversible: Hook test \(resources/test\) may go with it"):
        node.call("resources", "undefine", cls="Repository", key="undeclared")
    assert backend.objects.keys() == {"docs", "shop", "undeclared", "deploy", "test"}


def test_a_protected_dependant_refuses_only_the_removal_of_its_own_parent(backend: Any, node: HostedNode) -> None:
    apply(node, "ci", entry("Hook", "deploy", "shop", protect=True))
    message = "resources/deploy protects Hook deploy, which may go with Repository shop on n1"
    with pytest.raises(Refused, match=message):
        apply(node, "git", DOCS)
    with pytest.raises(Refused, match=message):
        node.call("dcm", "cluster_rollback", version=1, owner="git", undefine=[("Repository", "shop", "n1")])
    assert losses(apply(node, "git", entry("Repository", "shop"))) == {}
    assert backend.objects.keys() == {"shop", "deploy"}
    plan(node, "git", {}, plan=False)  # Without `--undefine`, nothing is removed.


def test_a_dependant_that_names_no_parent_may_go_with_any(node: HostedNode) -> None:
    apply(node, "ci", entry("Hook", "deploy", "/srv/git/shop.git"))
    assert losses(plan(node, "git", {})) == dict.fromkeys(("docs", "shop"), "Hook deploy (resources/deploy of ci)")


def test_a_dependant_that_is_deleted_or_moved_first_is_not_lost(node: HostedNode) -> None:
    shop = entry("Repository", "shop")
    apply(node, "git", shop | DOCS | entry("Hook", "old", "shop") | entry("Hook", "deploy", "shop", protect=True))
    moved = DOCS | entry("Hook", "deploy", "docs", protect=True)
    only_repository = [("Repository", "shop", "n1")]
    assert losses(plan(node, "git", moved, undefine=only_repository)) == {"shop": "Hook old (resources/old of git)"}
    assert losses(plan(node, "git", moved)) == losses(apply(node, "git", moved)) == {}


def test_a_dependant_cannot_move_before_a_parent_that_is_removed_first(node: HostedNode) -> None:
    apply(node, "ci", entry("Mirror", "old") | entry("Hook", "sync", "old"))
    rows = plan(node, "ci", entry("Mirror", "new") | entry("Hook", "sync", "new"))
    assert losses(rows) == {"old": "Hook sync (resources/sync of ci)"}


def test_another_attempt_at_a_removal_names_a_dependant_that_was_declared_since(backend: Any, node: HostedNode) -> None:
    backend.locked.add("shop")
    apply(node, "git", DOCS)
    apply(node, "ci", entry("Hook", "deploy", "shop"))
    attempts = [row["halted_step"] for row in plan(node, "git", DOCS)]
    assert losses(plan(node, "git", DOCS, attempts=attempts)) == {"shop": "Hook deploy (resources/deploy of ci)"}
    apply(node, "ci", entry("Hook", "deploy", "shop", protect=True))
    with pytest.raises(Refused, match="resources/deploy protects Hook deploy"):
        plan(node, "git", DOCS, attempts=attempts)


def test_a_dependant_stays_protected_while_no_node_has_its_class(backend: Any, node: HostedNode) -> None:
    apply(node, "ci", entry("Hook", "deploy", "shop", protect=True))
    backend.Hooks.classes = {"Other": {}}
    node.call("dcm", "plugin_restart", name="hooks", timeout=60)
    node.clock.advance("2s")
    with pytest.raises(Refused, match="resources/deploy protects Hook, which may go with Repository shop"):
        apply(node, "git", DOCS)
    assert losses(apply(node, "git", entry("Repository", "shop"))) == {}


def test_only_the_nodes_of_a_dependant_are_marked(backend: Any, cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(2, controllers={"repositories": {}, "hooks": {}})[1]
    node.clock.advance("2s")
    backend.objects["shop"] = ("Repository", {})  # The nodes share the backend, so both must adopt it.
    apply(node, "git", entry("Repository", "shop"))
    apply(node, "ci", entry("Hook", "deploy", "shop", nodes=["n2"]))
    rows = plan(node, "git", {})
    assert [(row["nodes"], row.get("is_irreversible")) for row in rows] == [(["n1"], None), (["n2"], True)]
