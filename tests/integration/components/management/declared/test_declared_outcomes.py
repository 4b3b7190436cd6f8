"""A dependant gets only accepted values, and an apply, the history and the alerts report what the nodes have."""

import importlib
import sys

import pytest
import yaml
from covey.errors import Failed
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import covey

objects, received, locked, without_class = {}, [], set(), set()


class Quotas(covey.Controller):
    def describe(self):
        number = {"type": "uint32", "kind": "persistent", "optional": True}
        attributes = {
            "Name": {"type": "string", "kind": "persistent"},
            "Size": number | {"writable": True},
            "Twice": number,
            "Origin": number | {"create_only": True},
            "Seen": {"type": "any", "kind": "persistent", "optional": True, "writable": True},
        }
        common = {"version": 1, "key": ["Name"], "attributes": attributes, "actions": {"Reload": {}}}
        classes = {"Quota": common, "Pool": common | {"scope": "cluster"}}
        if self.node.name not in without_class:
            classes["Extra"] = common
        return {"covey": 6, "classes": classes}

    def _place(self, cls):
        return "cluster" if cls == "Pool" else self.node.name

    def _identify(self, resource):
        return self._place(resource.class_name), resource.class_name, resource.key["Name"]

    async def discover(self):
        for (place, cls, name), values in list(objects.items()):
            if place == self._place(cls):
                yield covey.Found(cls, key={"Name": name}, Twice=2 * values.get("Size", 0), **values)

    async def define(self, resource, values):
        await self.set(resource, {name: value for name, value in values.items() if name != "Name"})

    async def set(self, resource, values):
        if self._identify(resource) in locked:
            raise covey.Failed("it is locked")
        if "Seen" in values:
            received.append(values["Seen"])
        wrong = {"Size": 9} if values.get("Size") == 90 else {}
        objects.setdefault(self._identify(resource), {}).update(values | wrong)

    async def undefine(self, resource):
        del objects[self._identify(resource)]

    async def run(self, resource, action, arguments):
        pass
"""

WEB = {"role": "web"}


@pytest.fixture
def backend(tmp_path, monkeypatch):
    put_package(tmp_path, "covey-quotas", {"quotas/__init__.py": CODE}, {"quotas": "quotas:Quotas"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("quotas")
    del sys.modules["quotas"]


@pytest.fixture
def start(backend, cluster):
    def start(count=2, labels=None, **controllers):
        nodes = list(cluster(count, controllers={"quotas": {}, **controllers}, labels=labels))
        nodes[0].clock.advance("3s")
        return nodes

    return start


@pytest.fixture
def apply(tmp_path):
    def apply(node, entries, **options):
        (tmp_path / "cluster.yaml").write_text(yaml.safe_dump({"covey": 1, "resources": entries}))
        return node.run(node.bus.cluster.apply(tmp_path / "cluster.yaml", timeout=300, **options))

    return apply


def declare(name, cls="Quota", entry=None, **values):
    return {name: {"class": cls, "values": {"Name": name, **values}, **(entry or {})}}


def reload(name, cls="Quota"):
    return {"on_change": [{"class": cls, "key": name, "action": "Reload"}]}


def size_of(cls="Quota", attribute="Size"):
    """Return a reference to `source` whose value goes through the registry."""
    return {"resource": "source", "attribute": attribute} | ({} if cls == "Pool" else {"nodes": "all"})


def drift(node):
    return node.call("resources", "declared", fresh=True)["items"]


def discover(node, then="2s"):
    node.call("resources", "refresh")
    node.clock.advance(then)


def endings(node):
    return [each["rollout"] for each in node.call("dcm", "cluster_history") if "rollout" in each]


@pytest.mark.parametrize(("cls", "is_guarded"), [("Quota", False), ("Pool", True)], ids=["retried", "undone"])
def test_a_value_that_the_verification_rejects_reaches_no_dependant(backend, start, apply, cls, is_guarded):
    first, _ = start()
    entry = reload("source", cls) if is_guarded else {}
    local = {"resource": "source", "attribute": "Twice"}
    dependants = declare("far", Seen=size_of(cls)) | declare("derived", Seen=size_of(cls, "Twice"))
    dependants |= declare("near", cls, Seen=local)
    apply(first, declare("source", cls, entry, Size=10) | dependants)
    backend.received.clear()
    with pytest.raises(Failed, match=r"resources/source: .*Size is 9, not 90"):
        apply(first, declare("source", cls, entry, Size=90) | dependants)
    first.clock.advance("5s")
    assert backend.received == []
    apply(first, declare("source", cls, entry, Size=30) | dependants)
    assert backend.objects["n2", "Quota", "far"]["Seen"] == (30 if cls == "Pool" else {"n1": 30, "n2": 30})


def test_drift_reaches_the_dependants_only_if_the_source_tolerates_it(backend, start, apply):
    first, _ = start()
    dependant = declare("far", entry={"nodes": ["n2"]}, Seen=size_of())
    apply(first, declare("source", entry={"nodes": ["n1"]}, Size=10) | dependant)
    backend.objects["n1", "Quota", "source"]["Size"] = 11
    discover(first)
    assert (backend.objects["n1", "Quota", "source"], backend.received) == ({"Size": 10}, [{"n1": 10}])
    apply(first, declare("source", entry={"nodes": ["n1"], "drift": "report"}, Size=10) | dependant)
    backend.objects["n1", "Quota", "source"]["Size"] = 12
    discover(first)
    assert backend.received[1:] == [{"n1": 12}]


def test_a_source_that_stays_missing_is_left_out_but_not_one_that_is_repaired(backend, start, apply):
    first, second = start()
    apply(first, declare("source", Size=10) | declare("far", entry={"nodes": ["n1"]}, Seen=size_of()))
    del backend.objects["n2", "Quota", "source"]
    discover(second)
    assert backend.received == [{"n1": 10, "n2": 10}]
    backend.locked.add(("n2", "Quota", "source"))
    del backend.objects["n2", "Quota", "source"]
    discover(second, "6s")
    assert backend.received[1:] == [{"n1": 10}]


def test_a_link_that_is_declared_absent_has_no_attributes(start, apply, tmp_path):
    (node,) = start(1, file={})

    def link(**values):
        return {"link": {"class": "File", "values": {"Path": f"{tmp_path}/link", **values}}}

    dependants = declare("near", Seen={"resource": "link", "attribute": "Target"})
    dependants |= declare("far", Seen={"resource": "link", "attribute": "Path", "nodes": "all"})
    apply(node, link(Type="link", Target="old") | dependants)
    with pytest.raises(Failed, match=r"waits for the value of link\.Target"):
        apply(node, link(Type="absent") | dependants, yes=True)
    assert {item["name"] for item in drift(node)} == {"near", "far"}
    (row,) = node.call("resources", "ls", cls="File")["items"]
    assert {name: value for name, value in row["attributes"].items() if value and name != "Path"} == {"Type": "absent"}


def test_a_selected_node_without_the_class_fails_each_apply_and_has_an_alert(backend, start, apply):
    backend.without_class.add("n2")
    first, second = start(labels={1: WEB})
    entries = declare("web", "Extra", {"nodes": WEB}, Size=1) | declare("anywhere", "Extra", Size=1)
    apply(first, entries)
    assert not apply(first, entries).changed
    second.set_labels(WEB)
    first.clock.advance("1s")
    with pytest.raises(Failed, match=r"n2: resources/web: .*no running controller has the class Extra"):
        apply(first, entries)
    apply(first, declare("anywhere", "Extra", Size=1))
    findings = first.call("dcm", "doctor")
    assert [each["node"] for each in findings if each["code"] == "doctor.declaration"] == [2]  # It raises the alert.


def test_the_summary_names_a_declaration_that_is_on_no_node(start, apply):
    (node,) = start(1)
    summary = "resources/lost is on no node, because none matches its selector"
    assert apply(node, declare("lost", entry={"nodes": WEB}, Size=1)).rollout.message == summary
    both = declare("lost", entry={"nodes": WEB}, Size=2) | declare("found", Size=1)
    assert apply(node, both).rollout.message == f"the rollout is complete, but {summary}"


@pytest.mark.parametrize(
    ("pace", "ending"),
    [({}, "halted"), ({}, "complete"), ({"at_once": 1}, "halted")],
    ids=["fails", "succeeds", "fails in its turn"],
)
def test_a_version_is_running_until_its_remote_dependant_has_followed(start, apply, tmp_path, pace, ending):
    """The apply of another declaration stores the endings of the earlier versions, and must leave this one open."""
    first, _ = start()
    policy = {"check": ["test", "!", "-e", f"{tmp_path}/halted"], **pace}
    dependant = declare("far", entry={"nodes": ["n2"], "rollout": policy}, Seen=size_of())
    apply(first, declare("source", entry={"nodes": ["n1"]}, Size=10) | dependant)
    (tmp_path / ending).touch()
    apply(first, declare("source", entry={"nodes": ["n1"]}, Size=20), wait=False)
    while first.call("resources", "rollout_status")["state"] == "running":
        first.clock.advance("100ms")
    assert endings(first) == ["complete", "running"]
    apply(first, declare("other", entry={"nodes": ["n1"]}, Size=1), wait=False)
    first.clock.advance("12s")
    assert endings(first) == ["complete", ending, "complete"]


def test_a_create_only_reference_whose_source_was_recreated_says_what_to_do(backend, start, apply):
    (node,) = start(1)
    backend.objects["n1", "Quota", "source"] = {"Origin": 1}
    entries = declare("source") | declare("near", Origin={"resource": "source", "attribute": "Origin"})
    apply(node, entries)
    backend.objects["n1", "Quota", "source"] = {"Origin": 2}
    discover(node, "18s")
    (item,) = drift(node)
    for text in (item["hint"], node.call("resources", "rollout_status")["message"]):
        assert "Origin follows source.Origin" in text and "`covey resource undefine Quota near --node n1`" in text
    del backend.objects["n1", "Quota", "near"]
    discover(node)
    assert (backend.objects["n1", "Quota", "near"], drift(node)) == ({"Origin": 2}, [])
