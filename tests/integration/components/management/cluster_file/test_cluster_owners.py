"""The key `owner` of a cluster file, on in-process nodes. `test_declared_turns.py` has the cases with rollouts."""

import sys

import pytest
import yaml
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.components.management.cluster_file.apply import ClusterFileHandlers
from covey.components.management.cluster_file.history.recorder import SettingsHistory
from covey.components.sections.owners import OWNERS_KEY
from covey.errors import Denied, InvalidFile, NotFound, Refused
from covey.testing import clock, cluster
from support.nodes.fake_components import put_component
from support.nodes.greeter_plugin import PLUGIN

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]


@pytest.fixture
def node(cluster, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    put_component(tmp_path, "greeter", PLUGIN)
    yield cluster()[1]
    sys.modules.pop("covey_greeter", None)


def as_file(owner, entries):
    return yaml.safe_dump({"covey": 1, **entries} | ({"owner": owner} if owner else {}))


def apply(node, owner, entries, **options):
    return node.call("dcm", "cluster_apply", text=as_file(owner, entries), **options)


def greetings(**texts):
    return {"greetings": {name: {"text": text} for name, text in texts.items()}}


def everything(name, number):
    return greetings(**{name: "hello"}) | {
        "networks": {name: {}},
        "subnets": {f"10.{number}.0.0/16": {"network": name}},
        "responses": {name: {"command": ["true"]}},
        "conditions": {name: {"class": "*", "event": "false", "responses": [name]}},
    }


def owners(node):
    items = node.call("registry", "ls", prefix=OWNERS_KEY)["items"]
    return items[0]["value"] if items else {}


def state(node):
    entries = node.call("dcm", "cluster_dump")["greetings"]
    return {name: (entry["text"], owners(node).get(f"greetings/{name}")) for name, entry in entries.items()}


def test_each_file_prunes_only_its_own_entries_in_every_section_and_dumps_change_nothing(node):
    teams = ["web", None, "db"]
    for number, owner in enumerate(teams):
        result = apply(node, owner, everything(owner or "plain", number), prune=True)
        assert ({change["action"] for change in result["changes"]}, result["kept"]) == ({"create"}, {})
    for owner in teams:
        dump = node.call("dcm", "cluster_dump", owner=owner)
        assert (dump.get("owner"), len(dump["subnets"])) == (owner, 1 if owner else 3)
        assert not apply(node, None, dump, prune=True)["changed"]
    for number, owner in enumerate(teams):
        changes = apply(node, owner, {section: {} for section in everything("x", 0)}, prune=True)["changes"]
        assert sorted(change["name"] for change in changes) == [f"10.{number}.0.0/16", *[owner or "plain"] * 4]
    assert owners(node) == {}


def test_an_entry_is_adopted_protected_taken_over_and_released(node):
    apply(node, None, greetings(a="one"))
    (change,) = apply(node, "web", greetings(a="one"), plan=True)["changes"]
    assert (change["action"], change["previous_owner"], change["owner"], owners(node)) == ("update", None, "web", {})
    assert apply(node, "web", greetings(a="one"))["current_version"] == 2
    assert node.call("dcm", "cluster_diff", old=1)["changes"] == [change]
    for other in ("db", None):
        assert not apply(node, other, greetings(a="one"))["changed"]
        with pytest.raises(InvalidFile, match="greetings/a belongs to web"):
            apply(node, other, greetings(a="two", b="new"))
    assert apply(node, "db", greetings(a="two"), take_over=True)["owners"] == ["db", "web"]
    assert state(node) == {"a": ("two", "db")}
    apply(node, None, greetings(a="two"), take_over=True)
    assert state(node) == {"a": ("two", None)}
    assert [each["version"] for each in node.call("dcm", "cluster_history", owner="web")] == [2, 3]
    assert node.call("dcm", "cluster_diff", old=3, owner="web")["changes"] == []
    with pytest.raises(NotFound, match="no owner 'wbe'"):
        node.call("dcm", "cluster_dump", owner="wbe")


def test_single_commands_keep_an_owner_and_a_deleted_entry_loses_it(node):
    apply(node, "web", everything("a", 1))
    apply(node, None, greetings(a="two"), sections=["greetings"])
    node.call("greeter", "write", values={"/greetings/a": {"text": "three"}})
    node.call("dcm", "network_modify", name="a", new_name="b")
    node.call("resources", "condition_undefine", name="a")
    node.call("resources", "condition_define", text=as_file(None, {"conditions": everything("a", 1)["conditions"]}))
    assert sorted(owners(node)) == ["greetings/a", "networks/b", "responses/a", "subnets/10.1.0.0/16"]
    node.call("greeter", "erase", key="/greetings/a")
    apply(node, None, greetings(a="again"))
    assert state(node) == {"a": ("again", None)}


def test_what_another_owner_uses_is_neither_pruned_nor_renamed(node):
    entries = everything("a", 1)
    apply(node, "base", {section: entries.pop(section) for section in ("networks", "responses")})
    apply(node, "web", entries)
    for section in ("networks", "responses"):
        with pytest.raises(InvalidFile, match="cannot prune"):
            apply(node, "base", {section: {}}, prune=True)
    with pytest.raises(InvalidFile, match="belongs to web, and this would delete it"):
        apply(node, "base", {"subnets": {"renamed": {"prefix": "10.1.0.0/16"}}})


def test_a_class_that_another_owner_needs_cannot_be_removed(cluster):
    def classes(*names):
        description = {
            "version": 1,
            "key": ["Name"],
            "attributes": {"Name": {"type": "string", "kind": "persistent"}},
            "exec": {"resources": [{"Name": "a"}]},
        }
        return {"controllers": {"exec": {"options": {"classes": dict.fromkeys(names, description)}}}}

    node = cluster(controllers={"exec": {}})[1]
    apply(node, "base", classes("Used", "Unused"))
    node.clock.advance("5s")
    apply(node, "web", {"conditions": {"watch": {"class": "Used", "event": "false"}}})
    with pytest.raises(InvalidFile, match="the class Used, which is needed by conditions/watch of web"):
        apply(node, "base", classes("Unused"))
    assert apply(node, "base", classes("Used"))["changed"]


def test_a_rollback_of_one_owner_keeps_what_it_has_adopted_and_leaves_what_it_has_lost(node):
    apply(node, None, greetings(old="1", plain="1"))
    apply(node, "web", greetings(old="2", new="2", lost="2"))
    with pytest.raises(NotFound, match="no previous change"):
        node.call("dcm", "cluster_rollback", owner="web")
    apply(node, "db", greetings(lost="3"), take_over=True)
    apply(node, "web", greetings(old="4"), prune=True)
    apply(node, "db", greetings(lost="5"))
    others = {"plain": ("1", None), "lost": ("5", "db")}
    assert node.call("dcm", "cluster_rollback", owner="web")["version"] == 3
    assert state(node) == others | {"old": ("2", "web"), "new": ("2", "web")}
    with pytest.raises(Refused, match="already a rollback"):
        node.call("dcm", "cluster_rollback", owner="web")
    assert "greetings/lost (db)" in node.call("dcm", "cluster_rollback", version=2, owner="web")["warnings"][0]
    node.call("dcm", "cluster_rollback", version=1, owner="web")
    assert state(node) == others | {"old": ("1", "web")}


@pytest.mark.parametrize("former", [None, "db"])
def test_a_rollback_of_one_owner_restores_what_it_has_acquired_and_then_deleted(node, former):
    apply(node, former, greetings(old="1", reused="1", foreign="1"))
    apply(node, "web", greetings(old="1", reused="1"), take_over=True)
    apply(node, "web", greetings(renamed="1"), prune=True)
    apply(node, former, greetings(reused="4"), prune=True)
    node.call("dcm", "cluster_rollback", version=1, owner="web")
    assert state(node) == {"old": ("1", "web"), "reused": ("4", former)}


def test_keeping_or_pruning_an_entry_that_was_taken_over_names_its_former_owner(node):
    apply(node, "web", greetings(a="1"))
    apply(node, "db", greetings(a="2"), take_over=True)
    assert "web can take entries back" in node.call("dcm", "cluster_rollback", version=1, owner="db")["warnings"][0]
    assert "greetings/a (from web in version 2)" in apply(node, "db", greetings(), prune=True)["warnings"][0]
    apply(node, "db", greetings(a="its own"))
    assert apply(node, "db", greetings(), prune=True)["warnings"] == []


def test_a_new_owner_that_resembles_another_gets_a_warning(node):
    apply(node, "web", greetings(a="1"))
    for owner in ("Web", "wbe"):
        warnings = apply(node, owner, greetings(b="1"), plan=True)["warnings"]
        assert warnings == [f"{owner} is a new owner; did you mean web?"]
    for owner in ("web", "db"):
        assert apply(node, owner, greetings(b="1"), plan=True)["warnings"] == []


@pytest.mark.smoke
def test_a_whole_rollback_restores_the_owners_and_names_them(node):
    apply(node, None, greetings(a="1"))
    apply(node, "web", greetings(a="1"))
    apply(node, "db", {"networks": {"fast": {}}})
    assert "entries of db, web" in node.call("dcm", "cluster_rollback", version=1)["warnings"][0]
    assert owners(node) == {}
    node.call("dcm", "cluster_rollback", version=3)
    assert owners(node) == {"greetings/a": "web", "networks/fast": "db"}


def test_an_entry_that_is_adopted_between_plan_and_commit_is_not_pruned(cluster, monkeypatch):
    nodes = cluster(2)
    apply(nodes[1], None, {"networks": {"fast": {}}})
    commit = SettingsHistory.commit_version

    async def adopt_first(self, *arguments):
        monkeypatch.setattr(SettingsHistory, "commit_version", commit)
        await self._bus.call("dcm", "cluster_apply", node=2, text=as_file("web", {"networks": {"fast": {}}}))
        return await commit(self, *arguments)

    monkeypatch.setattr(SettingsHistory, "commit_version", adopt_first)
    assert not apply(nodes[1], None, {"networks": {}}, prune=True)["changed"]
    assert owners(nodes[1]) == {"networks/fast": "web"}


def test_adopting_an_entry_takes_the_role_for_changing_it(node, monkeypatch):
    entries = everything("a", 1)
    apply(node, None, entries)
    original = ClusterFileHandlers.apply

    def as_operator(self, request, *more, **options):
        return original(self, Request(request.service, request.node, Role.OPERATOR), *more, **options)

    monkeypatch.setattr(ClusterFileHandlers, "apply", as_operator)
    assert apply(node, "web", {"conditions": entries.pop("conditions")})["changed"]
    for section in entries:
        with pytest.raises(Denied):
            apply(node, "web", {section: entries[section]})
