"""What `wait` covers beyond the rollout that the same call starts."""

import asyncio
import sys
from importlib import import_module

import pytest
import yaml
from covey.bus.rpc.client import connect
from covey.components.interfaces.resources import DeclaredDifference, DeclaredStatus
from covey.components.management.declared.node.reporting.status import NodeStatus
from covey.components.operations import corrections
from covey.components.records.hold import HOLD_KEY
from covey.errors import Failed
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import asyncio
import covey
import pydantic

texts, broken, slow = {}, set(), set()

class Options(pydantic.BaseModel, extra="forbid"):
    book: str = "first"

class Notes(covey.Controller):
    options: Options

    def describe(self):
        text = {"type": "string", "kind": "persistent"}
        attributes = {"Name": text, "Text": text | {"writable": True}}
        return {"Note": {"version": 1, "key": ["Name"], "attributes": attributes}}

    async def discover(self):
        for (book, name), text in list(texts.items()):
            if book == self.options.book:
                yield covey.Found("Note", key={"Name": name}, Text=text)

    async def define(self, resource, values):
        await self.write(resource.key["Name"], values["Text"])

    async def set(self, resource, changes):
        await self.write(resource.key["Name"], changes["Text"])

    async def write(self, name, text):
        if name in broken:
            raise covey.Failed("the pen is broken")
        if name in slow:
            await asyncio.sleep(1.5)
        texts[self.options.book, name] = text
"""


@pytest.fixture
def notes(tmp_path, monkeypatch):
    put_package(tmp_path, "covey-notes", {"covey_notes/__init__.py": CODE}, {"notes": "covey_notes:Notes"})
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("covey_notes")
    del sys.modules["covey_notes"]


@pytest.fixture
def node(notes, cluster):
    return cluster(1, controllers={"notes": {}})[1]


@pytest.fixture
def apply(node, tmp_path):
    def apply(*declarations, **keys):
        file = tmp_path / "cluster.yaml"
        resources = {each["values"]["Name"]: each for each in declarations}
        file.write_text(yaml.safe_dump({"covey": 1, "resources": resources, **keys}))
        return node.run(node.bus.cluster.apply(file, timeout=120))

    return apply


def note(name, text="v1", **keys):
    return {"class": "Note", "values": {"Name": name, "Text": text}, **keys}


@pytest.mark.parametrize("owner", [None, "web"])
def test_a_repeated_rollback_fails_until_its_changes_are_rolled_out(notes, node, apply, owner) -> None:
    keys = {"owner": owner} if owner else {}

    def roll_back(version):
        return node.run(node.bus.cluster.rollback(version, owner=owner, yes=True))

    apply(note("a", rollout={"at_once": 1}), **keys)
    apply(note("a", "v2", rollout={"at_once": 1}), **keys)
    notes.broken.add("a")
    for version in (1, 1, 3):  # The first rollback makes version 3.
        with pytest.raises(Failed, match="the pen is broken"):
            roll_back(version)

    apply(note("b"), **keys)  # This parks `a`.
    with pytest.raises(Failed, match="the pen is broken"):
        roll_back(1)

    notes.broken.clear()
    node.call("resources", "rollout_retry")
    roll_back(1)
    assert notes.texts["first", "a"] == "v1"


def test_a_repeated_rollback_does_not_fail_for_another_owner(notes, node, apply) -> None:
    apply(note("a"), owner="web")
    apply(note("a", "v2"), owner="web")
    notes.broken.add("b")
    with pytest.raises(Failed):
        apply(note("b", rollout={"at_once": 1}), owner="db")
    for _ in range(2):
        node.run(node.bus.cluster.rollback(1, owner="web"))


@pytest.mark.parametrize("drifted", [{}, {("first", "a"): "edited"}], ids=["define", "set"])
def test_an_unchanged_file_waits_for_its_corrections(notes, node, apply, drifted, monkeypatch) -> None:
    monkeypatch.setitem(corrections.PATIENCE_SECONDS, corrections._State.FAILING, 0.5)
    apply(note("a"))
    notes.broken.add("a")
    notes.texts = dict(drifted)
    node.call("resources", "refresh")
    with pytest.raises(Failed, match=r"n1: resources/a: .* the pen is broken"):
        apply(note("a"))

    notes.broken.clear()
    notes.slow.add("a")  # The node reports the earlier failure for as long as the new attempt takes.
    apply(note("a"))
    assert notes.texts == {("first", "a"): "v1"}


def test_a_changed_option_waits_for_the_corrections_that_it_causes(notes, apply) -> None:
    apply(note("a"))
    apply(note("a"), controllers={"notes": {"options": {"book": "second"}}})
    assert notes.texts["second", "a"] == "v1"

    notes.broken.add("a")
    with pytest.raises(Failed, match=r"the settings were applied, but .* the pen is broken"):
        apply(note("a"), controllers={"notes": {"options": {"book": "third"}}})


def test_an_older_listing_does_not_stand_in_for_a_discovery_that_never_finishes(notes, apply, monkeypatch) -> None:
    async def compare(self, fresh_since, wait):
        """Report that the last listing matches, and that no new one arrives."""
        if fresh_since is None:
            return DeclaredStatus(1, [], [])
        await asyncio.sleep(wait)
        return DeclaredStatus(1, [DeclaredDifference("a", "Note", "a", "unknown", [], "no new listing", "")], [])

    apply(note("a"))
    monkeypatch.setattr(NodeStatus, "compare", compare)
    with pytest.raises(Failed, match="no new listing"):
        apply(note("a"), controllers={"notes": {"options": {"book": "second"}}})


def test_during_a_hold_an_apply_stores_its_change_and_says_so(notes, node, apply) -> None:
    async def hold():
        async with connect(node.state, component=True) as bus:
            await bus.call("registry", "put", key=HOLD_KEY, value={"since": "2026-01-01T00:00:00.000Z"})

    apply(note("a"))
    node.run(hold())
    notes.texts.clear()
    node.call("resources", "refresh")
    for text, is_changed in (("v1", False), ("v2", True)):
        applied = apply(note("a", text))
        assert (applied.changed, "stored, but this did not wait" in applied.warnings[-1]) == (is_changed, True)
    assert not notes.texts


def test_an_apply_without_declarations_neither_waits_nor_fails_for_another_rollout(notes, node, apply) -> None:
    notes.broken.add("a")
    node.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": {"a": note("a")}}))
    applied = apply(responses={"noted": {"log": "warning"}})
    assert applied.rollout.state == "running" and "did not wait for other declarations" in applied.warnings[-1]


def test_the_corrections_of_an_actor_on_any_node_are_awaited(notes, cluster, tmp_path, monkeypatch) -> None:
    described = notes.Notes.describe(None)["Note"] | {"scope": "cluster"}
    monkeypatch.setattr(notes.Notes, "describe", lambda _: {"covey": 5, "classes": {"Note": described}})
    monkeypatch.setitem(corrections.PATIENCE_SECONDS, corrections._State.FAILING, 0.5)
    nodes = cluster(2, controllers={"notes": {}})
    actor = nodes.actor("notes")
    other = nodes[3 - actor.number]
    file = tmp_path / "cluster.yaml"
    file.write_text(yaml.safe_dump({"covey": 1, "resources": {"a": note("a")}}))
    other.run(other.bus.cluster.apply(file))
    notes.broken.add("a")
    notes.texts.clear()
    actor.call("resources", "refresh")
    with pytest.raises(Failed, match="the pen is broken"):
        other.run(other.bus.cluster.apply(file))

    notes.broken.clear()
    notes.slow.add("a")
    other.run(other.bus.cluster.apply(file))
    assert notes.texts == {("first", "a"): "v1"}


def test_an_apply_does_not_wait_for_differences_that_are_not_its_own_to_correct(notes, node, apply) -> None:
    apply(note("foreign"), owner="db")
    apply(note("omitted"), note("reported", drift="report"), owner="web")
    notes.broken.update({"foreign", "omitted", "reported"})
    notes.texts.clear()
    node.call("resources", "refresh")
    applied = apply(note("reported", drift="report"), owner="web")
    assert {row.name for row in applied.node_changes} == {"foreign", "omitted", "reported"}
