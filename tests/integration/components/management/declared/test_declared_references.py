"""References between declarations on in-process nodes, judged by what the controllers receive."""

import importlib
import sys
from typing import Any

import covey
import msgspec
import pytest
import yaml
from covey.components.interfaces.cluster_file import Applied
from covey.components.management.declared.apply import review
from covey.components.operations.logged import LoggedOperation
from covey.components.operations.removals import require_known_resources, resources_to_undefine
from covey.components.operations.rollouts import wait_after_retry
from covey.errors import Denied, Failed, InvalidFile
from covey.testing import clock, cluster
from support.bus.other_users import AS_OPERATOR, other_users
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import asyncio
import itertools

import covey

resources, calls, silent, rejected = {}, [], set(), set()
refused, had_bad_value, broken = set(), set(), set()
ports = itertools.count(7001)


class Ports(covey.Controller):
    description = "ports.yaml"

    def _place(self, cls):
        return "cluster" if cls in ("Address", "Balancer") else self.node.name

    async def discover(self):
        if self.node.name in broken:
            raise covey.Failed("the backend is down")
        for (place, cls, name), values in list(resources.items()):
            if place == self._place(cls):
                hidden = {"Port": None} if cls == "Server" and place in silent else {}
                yield covey.Found(cls, key={"Name": name}, **values | hidden)

    async def read(self, resource):
        return {"Load": 0} if resource.class_name == "Server" else {}

    async def define(self, resource, values):
        await self.set(resource, values)

    async def set(self, resource, values):
        cls, place = resource.class_name, self._place(resource.class_name)
        values = {name: value for name, value in values.items() if name not in ("Name", "Password")}
        if any(text in str(values.get("Extra")) for text in refused):
            raise covey.Failed("refused")
        if "bad" in str(values):
            had_bad_value.add((place, resource.key["Name"]))
        if cls in ("Server", "Address") and values.get("Text") != "keeps its port":
            values["Port"] = next(ports)  # Only a discovery shows it.
        resources.setdefault((place, cls, resource.key["Name"]), {}).update(values)
        calls.append((place, cls, values.get("Ports") or values.get("Port")))

    async def undefine(self, resource):
        del resources[self._place(resource.class_name), resource.class_name, resource.key["Name"]]
        calls.append((self.node.name, "undefine", resource.key["Name"]))

    @covey.action("Server", "Restart")
    async def restart(self, resource):
        resources[self.node.name, "Server", resource.key["Name"]]["Port"] = next(ports)

    @covey.action("Probe", "Reload")
    async def reload(self, resource):
        values = resources[self.node.name, "Probe", resource.key["Name"]]
        port = values.get("Port")
        calls.append((self.node.name, "reload", port))
        if port in rejected or "bad" in str(values.get("Extra")):
            await asyncio.sleep(1)  # A value that is stored too early reaches other nodes meanwhile.
            raise covey.Failed("bad port")
"""

DESCRIPTION = """\
covey: 5
controller: ports
classes:
  Server:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Text: {type: string, kind: persistent, writable: true, optional: true}
      Port: {type: uint32, kind: persistent, optional: true}
      Delay: {type: uint32, unit: ms, kind: persistent, optional: true}
      Extra: {type: any, kind: persistent, writable: true, optional: true}
      Load: {type: uint32, kind: dynamic}
      Password: {type: string, kind: persistent, writable: true, optional: true, sensitive: true}
    actions: {Restart: {}}
    discover: {every: 10s}
  Probe:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Port: {type: uint32, kind: persistent, writable: true, default: 80}
      Timeout: {type: uint32, unit: s, kind: persistent, writable: true, optional: true}
      Ports: {type: map, values: uint32, kind: persistent, writable: true, optional: true}
      Extra: {type: any, kind: persistent, writable: true, optional: true}
    actions: {Reload: {}}
  Address:
    version: 1
    scope: cluster
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Text: {type: string, kind: persistent, writable: true, optional: true}
      Port: {type: uint32, kind: persistent}
  Balancer:
    version: 1
    scope: cluster
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Port: {type: uint32, kind: persistent, writable: true, optional: true}
      Ports: {type: map, values: uint32, kind: persistent, writable: true, optional: true}
"""

PORT = {"resource": "web", "attribute": "Port"}
PORTS = PORT | {"nodes": "all"}
RELOAD = [{"class": "Probe", "key": "probe", "action": "Reload"}]


@pytest.fixture
def world(tmp_path, monkeypatch):
    files = {"ports/__init__.py": CODE, "ports/ports.yaml": DESCRIPTION}
    put_package(tmp_path, "covey-ports", files, {"ports": "ports:Ports"})
    sys.modules.pop("ports", None)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("ports")
    del sys.modules["ports"]


@pytest.fixture
def start(world, cluster):
    def start(count=1, **controllers):
        nodes = list(cluster(count, controllers={"ports": {}, **controllers}))
        nodes[0].clock.advance("3s")
        return nodes

    return start


def web(text="a", cls="Server", **entry):
    return {"web": {"class": cls, "values": {"Name": "web", "Text": text}, **entry}}


def probe(cls="Probe", entry=None, **values):
    return {"probe": {"class": cls, "values": {"Name": "probe", **values}, **(entry or {})}}


def apply(node, entries, seconds=4, **options) -> dict[str, Any]:
    result = node.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": entries}), **options)
    node.clock.advance(f"{seconds}s")
    return result


def plan(node, entries):
    rows = apply(node, entries, 0, plan=True)["node_changes"]
    return [(row["action"], row["nodes"], row["references"]) for row in rows if "references" in row]


def drift(node):
    return [item["message"] for item in node.call("resources", "declared", fresh=True)["items"]]


def rollout(node):
    return node.call("resources", "rollout_status")


def ports_of(world, cls="Server"):
    return {place: values["Port"] for (place, each, _), values in world.resources.items() if each == cls}


def test_a_dependant_follows_its_source_through_an_apply_a_discovery_and_a_rollback(world, start):
    (node,) = start()
    dependant = probe(Port=PORT, entry={"on_change": RELOAD})
    assert plan(node, web() | dependant) == [("define", ["n1"], {"web.Port": "known after apply"})]
    version = apply(node, web() | dependant)["current_version"]
    assert world.calls == [("n1", "Server", 7001), ("n1", "Probe", 7001), ("n1", "reload", 7001)]
    assert plan(node, web("b") | dependant) == [("unknown", ["n1"], {"web.Port": "known after apply"})]
    apply(node, web("b") | dependant)
    assert world.calls[3:] == [("n1", "Server", 7002), ("n1", "Probe", 7002), ("n1", "reload", 7002)]
    world.resources["n1", "Server", "web"]["Port"] = 9
    node.clock.advance("15s")
    assert world.calls[6:] == [("n1", "Probe", 9), ("n1", "reload", 9)]
    node.call("dcm", "cluster_rollback", version=version)
    node.clock.advance("4s")
    assert world.calls[8:] == [("n1", "Server", 7003), ("n1", "Probe", 7003), ("n1", "reload", 7003)]
    dump = node.call("dcm", "cluster_dump")
    assert dump["resources"] == web() | dependant and not apply(node, dump["resources"])["changed"]
    node.call("dcm", "node_offline")
    node.call("dcm", "node_online")
    node.clock.advance("6s")
    assert (world.calls[11:], drift(node), rollout(node)["state"]) == ([], [], "complete")


def test_a_dependant_is_removed_before_its_source(world, start):
    (node,) = start()
    apply(node, web() | probe(Port=PORT))
    apply(node, {}, prune=True, undefine=[("Server", "web", "n1"), ("Probe", "probe", "n1")], if_reversible=False)
    assert world.calls[2:] == [("n1", "undefine", "probe"), ("n1", "undefine", "web")]


def test_a_value_is_read_after_the_actions_of_its_source(world, start):
    (node,) = start()
    apply(node, web(on_change=[{"class": "Server", "key": "web", "action": "Restart"}]) | probe(Port=PORT))
    assert (world.calls[1:], rollout(node)["state"]) == ([("n1", "Probe", 7002)], "complete")


def test_a_failing_dependant_undoes_the_change_of_its_source_and_halts_the_rollout(world, start):
    first, _ = start(2)
    dependant = probe(Port=PORT, entry={"on_change": RELOAD})
    apply(first, web() | dependant, 8)
    world.rejected.add(7003)
    apply(first, web("b") | dependant, 12)
    assert rollout(first)["state"] == "halted" and "resources/probe: on_change failed" in rollout(first)["message"]
    assert [world.resources[name, "Server", "web"]["Text"] for name in ("n1", "n2")] == ["a", "a"]
    assert ports_of(world, "Probe") == ports_of(world) == {"n1": 7004, "n2": 7002}


def test_an_unknown_value_is_awaited_and_never_replaced_by_a_default(world, start):
    (node,) = start()
    world.silent.add("n1")
    apply(node, web() | probe(Port=PORT), 15)
    reason = "waits for the value of web.Port, which is unknown"
    assert drift(node) == [f"Probe 'probe' does not exist, and {reason}"] and reason in rollout(node)["message"]
    world.silent.clear()
    node.clock.advance("12s")
    assert (world.calls[1:], rollout(node)["state"]) == ([("n1", "Probe", 7001)], "complete")


@pytest.mark.parametrize("cls", ["Probe", "Balancer"])
def test_all_nodes_are_collected_after_their_turns_and_one_without_a_value_is_named(world, start, cls):
    nodes = start(3)
    world.silent.add("n3")
    entries = web() | probe(cls, Ports=PORTS, entry={"nodes": ["n1"]} if cls == "Probe" else {})
    apply(nodes[0], entries, 0)
    assert "the rollout of probe waits for web.Port from all nodes" in rollout(nodes[0])["message"]
    nodes[0].clock.advance("9s")
    ports = ports_of(world)
    assert [value for _, each, value in world.calls if each == cls] == [{"n1": ports["n1"], "n2": ports["n2"]}]
    assert rollout(nodes[0])["state"] == "complete"
    assert [each for node in nodes for each in drift(node)] == [
        f"{cls} 'probe' lacks web.Port of n3, which has not been reported"
    ]
    world.silent.clear()
    nodes[0].clock.advance("12s")
    assert world.calls[-1][1:] == (cls, ports)


def test_a_new_dependant_gets_all_existing_values_at_once_and_the_plan_shows_them(world, start):
    first, _ = start(2)
    apply(first, web())
    entries = web() | probe(Port=PORT, Ports=PORTS)
    shown = {"web.Port on all nodes": '{"n1": 7001, "n2": 7002}'}
    assert plan(first, entries) == [
        ("define", ["n1"], {"web.Port": "7001", **shown}),
        ("define", ["n2"], {"web.Port": "7002", **shown}),
    ]
    apply(first, entries, 8)
    assert world.calls[2:] == [("n1", "Probe", ports_of(world)), ("n2", "Probe", ports_of(world))]
    assert ports_of(world, "Probe") == ports_of(world)


def test_a_replaced_source_is_removed_only_after_its_dependant_has_changed(world, start):
    first, _ = start(2)
    old = {"old": {"class": "Server", "values": {"Name": "old"}}}
    apply(first, old | probe(Ports=PORTS | {"resource": "old"}, entry={"nodes": ["n2"]}), 8)
    world.calls.clear()
    removals = [("Server", "old", "n1"), ("Server", "old", "n2")]
    entries = web() | probe(Ports=PORTS, entry={"nodes": ["n2"]})
    apply(first, entries, 15, prune=True, undefine=removals, if_reversible=False)
    assert [call[1] for call in world.calls] == ["Server", "Server", "Probe", "undefine", "undefine"]


@pytest.mark.parametrize("seconds", [0, 6], ids=["at once", "after the halt"])
def test_another_owners_failure_does_not_hold_up_a_queued_dependant(world, start, seconds):
    first, _ = start(2)
    world.rejected.add(1)

    def apply_as(owner, entries):
        first.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "owner": owner, "resources": entries}))

    apply_as("them", probe(Port=1, entry={"on_change": RELOAD}))
    first.clock.advance(f"{seconds}s")
    apply_as("us", web() | {"balancer": probe("Balancer", Ports=PORTS)["probe"]})
    for _ in range(200):
        if rollout(first)["state"] != "running":
            break
        first.clock.advance("100ms")
    assert (rollout(first)["unfinished"], world.calls[-1][2]) == (["probe"], ports_of(world))


def test_each_node_gets_the_newest_value_of_a_cluster_scoped_source(world, start):
    first, _ = start(2)
    apply(first, web(cls="Address") | probe(Port=PORT), 8)
    apply(first, web("b", "Address"), 8)
    assert [port for _, cls, port in world.calls if cls == "Probe"] == [7001, 7001, 7002, 7002]
    assert rollout(first)["state"] == "complete"


def test_a_dependant_with_a_pace_takes_turns_for_a_value_from_elsewhere(world, start):
    first, second = start(2)
    apply(first, web(cls="Address") | probe(Port=PORT, entry={"on_change": RELOAD, "rollout": {"at_once": 1}}), 8)
    world.rejected.add(7002)
    apply(first, web("b", "Address"), 2)
    assert drift(second) == ["Probe 'probe' waits for its turn, because a value that it refers to has changed"]
    first.clock.advance("15s")
    assert rollout(first)["state"] == "halted" and ("n2", "Probe", 7002) not in world.calls
    world.rejected.clear()
    first.call("resources", "rollout_retry")
    first.clock.advance("8s")
    assert (ports_of(world, "Probe"), rollout(first)["state"]) == ({"n1": 7002, "n2": 7002}, "complete")


def test_a_key_is_a_value_once_its_resource_exists(world, start, tmp_path):
    first, _ = start(2, file={})
    target = {"class": "File", "nodes": ["n1"], "values": {"Path": f"{tmp_path}/target", "Content": "text"}}
    values = {"Path": f"{tmp_path}/link", "Type": "link", "Target": {"resource": "target", "attribute": "Path"}}
    files = {"target": target, "link": {"class": "File", "nodes": ["n1"], "values": values}}
    entries = files | web() | probe(Extra=PORTS | {"attribute": "Name"})
    assert not apply(first, entries, 12)["warnings"]
    assert (rollout(first)["state"], (tmp_path / "link").read_text()) == ("complete", "text")
    assert world.resources["n2", "Probe", "probe"]["Extra"] == {"n1": "web", "n2": "web"}
    assert plan(first, entries | probe(Extra=PORT | {"attribute": "Name"})) == [
        ("set", ["n1", "n2"], {"web.Name": '"web"'})
    ]


def test_a_template_gets_a_value_but_a_source_cannot_make_it_read_a_secret_file(world, start, tmp_path):
    (node,) = start(file={})
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("hunter22")

    def entries(extra, template="{{ server.port }} {{ extra }}"):
        variables = {"server": {"port": PORT}, "extra": PORT | {"attribute": "Extra"}}
        values = {"Path": f"{tmp_path}/conf", "Template": template, "Variables": variables}
        source = {"class": "Server", "values": {"Name": "web", "Extra": extra}, "drift": "report"}
        return {"web": source, "conf": {"class": "File", "values": values}}

    with pytest.raises(InvalidFile, match="'prot' is undefined"):
        apply(node, entries("x", "{{ prot }}"))
    maybe_absent = {"class": "File", "values": {"Path": f"{tmp_path}/conf", "Type": PORT | {"attribute": "Text"}}}
    with pytest.raises(InvalidFile, match="Type cannot be a reference"):
        apply(node, entries("x") | {"conf": maybe_absent})
    apply(node, entries("x"))
    assert (tmp_path / "conf").read_text() == "7001 x"
    (row,) = apply(node, entries("x", "{{ server.port }}"), plan=True)["node_changes"]
    assert "+7001" in row["diffs"]["Template"]
    world.resources["n1", "Server", "web"]["Extra"] = {"file": f"{tmp_path}/secret"}
    node.clock.advance("15s")
    assert (tmp_path / "conf").read_text() == "7001 x" and "the value of web.Extra" in str(drift(node))


def test_a_reference_lets_an_operator_neither_read_nor_set_more_than_its_role_permits(world, start, tmp_path):
    (node,) = start(file={})
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("hunter22")
    source = web()
    source["web"]["values"]["Password"] = {"file": f"{tmp_path}/secret"}
    checked = {"rollout": {"check": ["true"]}}
    apply(node, source | conf(tmp_path, "for admins {{ v }}", PORT))

    async def apply_as_operator(entries, **options):
        async with covey.connect(node.state, name=AS_OPERATOR) as bus:
            text = yaml.safe_dump({"covey": 1, "resources": entries})
            return await bus.call("dcm", "cluster_apply", text=text, timeout=60, **options)

    with other_users():
        for reference, message in [
            (PORT | {"attribute": "Password"}, "web.Password is sensitive"),
            (PORTS | {"attribute": "Password"}, "web.Password is sensitive"),
            ({"resource": "conf", "attribute": "Template"}, "conf.Template is a content"),
        ]:
            with pytest.raises(InvalidFile, match=message):
                node.run(apply_as_operator(probe(Extra=reference), plan=True))
        for entries in (conf(tmp_path, "for admins {{ v }}", PORTS), probe(Port=PORT, entry=checked)):
            with pytest.raises(Denied):
                node.run(apply_as_operator(entries))
        node.run(apply_as_operator(probe(Port=PORT)))
        node.clock.advance("4s")
        planned = node.run(apply_as_operator(conf(tmp_path, "{{ v }}", PORT), plan=True))
    assert "for admins 7001" not in str(planned)
    assert (ports_of(world, "Probe"), (tmp_path / "conf").read_text()) == ({"n1": 7001}, "for admins 7001")


def test_a_plan_refuses_invalid_references_and_warns_of_interpolation(world, start):
    node, _ = start(2)
    cycle = {"web": {"class": "Server", "values": {"Name": "web", "Extra": PORT | {"resource": "probe"}}}}
    secret = {"other": {"class": "Server", "values": {"Name": "other", "Password": PORT | {"attribute": "Text"}}}}
    for entries, message in [
        (cycle | probe(Port=PORT), "wait for each other"),
        (probe(Port=PORT | {"attribute": "Text"}), "web.Text is string, but Port takes uint32"),
        (probe(Port=PORTS), "web.Port is map of uint32, but Port takes uint32"),
        (probe(Timeout=PORT | {"attribute": "Delay"}), "is uint32 in ms, but Timeout takes uint32 in s"),
        (probe(Port=PORT | {"resource": "wep"}), "no declaration of that name"),
        (probe(Port=PORT | {"attribute": "Prot"}), "Server has no attribute 'Prot'"),
        (probe(Prot=PORT), "Probe has no attribute 'Prot'"),
        (probe(Port=[PORT]), "has no part 0"),
        (probe(Name=PORT | {"attribute": "Text"}), "part of the key"),
        (probe(Extra=PORT | {"attribute": "Password"}), "web.Password is sensitive"),
        (secret, "Password is sensitive"),
        (probe(Port=PORT | {"attribute": "Load"}), "web.Load is dynamic"),
        (probe(Ports=PORT | {"nodes": ["n1"]}), "can only be all"),
        (web(nodes=["n1"]) | probe(Port=PORT), "web is not declared for n2"),
        (web(cls="Address") | probe(Ports=PORTS), "has only one value"),
        (probe("Balancer", Port=PORT), "not on the same node"),
    ]:
        with pytest.raises(InvalidFile, match=message):
            apply(node, web() | entries, plan=True)
    assert "${web.Port} is not replaced" in str(apply(node, web() | probe(Extra="${web.Port} ${a.b}"), 0, plan=True))
    assert "Extra is no reference" in str(apply(node, web() | probe(Extra=PORT | {"node": "all"}), 0, plan=True))
    apply(node, web() | probe(Port=PORT), 0)
    with pytest.raises(InvalidFile, match="probe refers to 'web'"):
        apply(node, probe(Port=PORT), prune=True)
    with pytest.raises(InvalidFile, match="web is not declared for n2"):
        apply(node, web(nodes=["n1"]))


@pytest.mark.parametrize("source", ["web", "renamed"])
def test_undefine_accepts_a_changed_dependant_whose_value_is_known_after_apply(world, start, source):
    (node,) = start()
    other = {"other": {"class": "Server", "values": {"Name": "other"}}}
    known = PORT | {"resource": "other"}
    spare = {"spare": {"class": "Server", "values": {"Name": "spare"}}}
    version = apply(node, web() | other | spare | probe(Extra=[known, PORT]))["current_version"]
    entries = {source: web("b")["web"]} | other | probe(Extra=[known, PORT | {"resource": source}], Timeout=1)
    planned = msgspec.convert(apply(node, entries, 0, prune=True, plan=True), Applied)
    require_known_resources(planned)
    assert resources_to_undefine(planned) == {("Server", "spare", "n1")}
    (row,) = [each for each in planned.node_changes if each.name == "probe"]
    assert (row.action, row.note) == ("unknown", "it depends on a value that is not known yet")
    assert [name for name, value in row.references.items() if value == "known after apply"] == [f"{source}.Port"]
    apply(node, entries, prune=True, undefine=[("Server", "spare", "n1")], if_reversible=False)
    assert ("n1", "undefine", "spare") in world.calls
    require_known_resources(msgspec.convert(node.call("dcm", "cluster_rollback", version=version, plan=True), Applied))


def test_a_plan_knows_a_declared_value_of_a_changing_source_only_if_the_resource_has_it(world, start):
    first, _ = start(2)
    text = PORT | {"attribute": "Text"}
    dependant = probe(Extra=[text, text | {"nodes": "all"}], Timeout=1)
    apply(first, web())
    changed = web()
    changed["web"]["values"]["Extra"] = 1
    shown = {"web.Text": '"a"', "web.Text on all nodes": '{"n1": "a", "n2": "a"}'}
    assert plan(first, changed | dependant) == [("define", ["n1", "n2"], shown)]
    assert plan(first, web(per_node={"n2": {"Text": "b"}}) | dependant) == [
        ("define", ["n1"], shown | {"web.Text on all nodes": "known after apply"}),
        ("define", ["n2"], dict.fromkeys(shown, "known after apply")),
    ]


def test_a_plan_knows_the_values_on_the_nodes_that_have_finished_a_halted_rollout(world, start):
    first, _ = start(2)
    world.rejected.add(2)
    source = probe(Port=1, entry={"on_change": RELOAD, "per_node": {"n2": {"Port": 2}}})
    apply(first, source, 12)
    assert rollout(first)["state"] == "halted"
    world.resources["n1", "Probe", "probe"]["Timeout"] = 5
    drift(first)  # This takes a new discovery.
    timeout = {"resource": "probe", "attribute": "Timeout"}
    assert plan(first, source | {"web": {"class": "Server", "values": {"Name": "web", "Extra": timeout}}}) == [
        ("define", ["n1"], {"probe.Timeout": "5"}),
        ("define", ["n2"], {"probe.Timeout": "known after apply"}),
    ]


def conf(tmp_path, template, value):
    values = {"Path": f"{tmp_path}/conf", "Template": template, "Variables": {"v": value}}
    return {"conf": {"class": "File", "values": values}}


def test_a_template_may_use_a_reference_as_a_value_of_any_type(world, start, tmp_path):
    (node,) = start(file={})
    apply(node, web() | conf(tmp_path, "{{ v.n1 }} {{ v.n1 + 1 }}", PORTS))
    assert (tmp_path / "conf").read_text() == "7001 7002"
    guarded = "{% if v.n1 is defined %}{% set port = v.n1 %}{% endif %}\n{{ port }}"
    (row,) = apply(node, web() | conf(tmp_path, guarded, PORTS), 0, plan=True)["node_changes"]
    assert "+7001" in row["diffs"]["Template"]
    (row,) = apply(node, web() | conf(tmp_path, "{{ v.Port }}", PORT), 0, plan=True)["node_changes"]
    assert "'int object' has no attribute 'Port'" in row["note"]
    for value in ({"port": PORT}, {"file": "/secret"}):
        with pytest.raises(InvalidFile, match="has no attribute 'prot'"):
            apply(node, web() | conf(tmp_path, "{{ v.prot }}", value), plan=True)


def test_a_misspelt_reference_is_named_before_the_error_that_it_causes(world, start, tmp_path):
    (node,) = start(file={})
    for value in [
        {"resource": "web", "atribute": "Port"},
        {"resource": "web"},
        {"resources": "web", "attribute": "Port"},
        {"resorce": "web", "attribute": "Port"},
        {"Resource": "web", "Attribute": "Port"},
    ]:
        with pytest.raises(InvalidFile, match=r"Variables.v is no reference, .*; Template: line 1: a mapping"):
            apply(node, web() | conf(tmp_path, "{{ v }}", value), plan=True)
    with pytest.raises(InvalidFile, match="Port is no reference"):
        apply(node, web() | probe(Port={"resource": "web"}), plan=True)
    planned = apply(node, web() | conf(tmp_path, "{{ v }}", "{{ web.Port }}"), 0, plan=True)
    assert "{{ web.Port }} is not replaced" in str(planned)
    unrelated = conf(tmp_path, "{% set web = v %}{{ web.source }}", {"source": "web"})
    assert "as it stands" not in str(apply(node, web() | unrelated, 0, plan=True))


def test_a_mapping_that_was_stored_as_a_value_stays_one(world, start, monkeypatch):
    (node,) = start()
    entries = probe(Extra=PORT | {"resource": "elsewhere"})
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(review, "with_sources", lambda entry, _: entry)
        version = apply(node, entries)["current_version"]
    assert not apply(node, entries)["changed"]
    apply(node, probe(Extra=1))
    node.call("dcm", "cluster_rollback", version=version)
    node.clock.advance("4s")
    assert world.resources["n1", "Probe", "probe"]["Extra"] == PORT | {"resource": "elsewhere"}


def apply_and_wait(node, directory, entries):
    (directory / "cluster.yaml").write_text(yaml.safe_dump({"covey": 1, "resources": entries}))
    return node.run(node.bus.cluster.apply(directory / "cluster.yaml", timeout=120))


def roll_back_and_wait(node, version):
    return node.run(node.bus.cluster.rollback(version, yes=True, timeout=120))


def endings(node):
    return [each["rollout"] for each in node.call("dcm", "cluster_history") if "rollout" in each]


@pytest.mark.parametrize(("attempts", "pace"), [(2, {}), (1, {"rollout": {"at_once": 1}})], ids=["twice", "paced"])
def test_a_changed_source_retries_its_failed_dependant_and_gets_its_outcome(world, start, tmp_path, attempts, pace):
    first, _ = start(2)
    texts = PORTS | {"attribute": "Text"}
    dependant = probe(Extra=texts, entry={"nodes": ["n2"], "on_change": RELOAD, **pace})
    apply_and_wait(first, tmp_path, web("good") | dependant)
    good = first.call("dcm", "cluster_history")[-1]["version"]
    for _ in range(attempts):
        with pytest.raises(Failed, match="resources/probe"):
            apply_and_wait(first, tmp_path, web("bad"))
    assert endings(first) == ["complete", "halted"]
    roll_back_and_wait(first, good)
    assert (rollout(first)["state"], endings(first)) == ("complete", ["complete", "halted", "complete"])
    assert world.resources["n2", "Probe", "probe"]["Extra"] == {"n1": "good", "n2": "good"}
    with pytest.raises(Failed, match="resources/probe"):
        roll_back_and_wait(first, good + 1)
    apply_and_wait(first, tmp_path, web("better"))
    assert world.resources["n2", "Probe", "probe"]["Extra"] == {"n1": "better", "n2": "better"}
    assert endings(first)[3:] == ["halted", "complete"]


def test_other_nodes_get_the_value_after_an_undo_but_not_that_of_the_failed_change(world, start):
    first, _ = start(2)
    local = probe(Port=PORT, entry={"on_change": RELOAD, "nodes": ["n1"]})
    balancer = {"balancer": probe("Balancer", Ports=PORTS)["probe"]}
    apply(first, web(nodes=["n1"]) | local | balancer, 8)
    world.rejected.add(7002)
    apply(first, web("b", nodes=["n1"]), 12)
    assert rollout(first)["state"] == "halted"
    assert [ports for _, cls, ports in world.calls if cls == "Balancer"] == [{"n1": 7001}, {"n1": 7003}]


def test_a_new_source_that_has_failed_is_left_out_until_it_passes(world, start):
    first, _ = start(2)
    entries = probe(Port=PORT, entry={"on_change": RELOAD}) | {"balancer": probe("Balancer", Ports=PORTS)["probe"]}
    apply(first, entries | web(nodes=["n1"]) | probe(Port=PORT, entry={"on_change": RELOAD, "nodes": ["n1"]}), 8)
    world.rejected.add(7002)
    apply(first, entries | web(), 12)
    assert (rollout(first)["state"], world.resources["cluster", "Balancer", "probe"]["Ports"]) == (
        "halted",
        {"n1": 7001},
    )
    world.rejected.clear()
    first.call("resources", "rollout_retry")
    first.clock.advance("8s")
    assert world.resources["cluster", "Balancer", "probe"]["Ports"] == ports_of(world)


def test_only_a_dependant_in_the_turn_of_its_source_gets_the_mapping_before_the_checks(world, start):
    first, _ = start(2)
    texts = PORTS | {"attribute": "Text"}
    dependant = probe(Port=PORT, Extra=texts, entry={"on_change": RELOAD})
    other = {"other": {"class": "Probe", "values": {"Name": "other", "Extra": texts}}}
    apply(first, web() | dependant | other, 8)
    apply(first, web("bad"), 12)
    assert world.had_bad_value == {("n1", "web"), ("n1", "probe")}
    assert (rollout(first)["state"], "bad" in str(world.resources)) == ("halted", False)
    apply(first, web("b"), 8)
    extras = [values["Extra"] for (_, cls, _), values in world.resources.items() if cls == "Probe"]
    assert (rollout(first)["state"], extras) == ("complete", [{"n1": "b", "n2": "b"}] * 4)


@pytest.mark.parametrize("cls", ["Server", "Address"])
def test_a_dependant_that_keeps_failing_makes_the_version_of_its_source_stuck(world, start, tmp_path, cls):
    (node,) = start()
    dependant = probe(Extra=(PORTS if cls == "Server" else PORT) | {"attribute": "Text"})
    apply_and_wait(node, tmp_path, web("good", cls) | dependant)
    world.refused.update(["bad", "worse"])
    with pytest.raises(Failed, match="resources/probe"):
        apply_and_wait(node, tmp_path, web("bad", cls))
    assert endings(node) == ["complete", "stuck"]
    apply_and_wait(node, tmp_path, web("better", cls))
    assert endings(node) == ["complete", "stuck", "complete"]
    apply(node, web("worse", cls), 20)
    assert endings(node)[3:] == ["stuck"]
    world.refused.clear()
    node.clock.advance("30s")
    assert (endings(node)[3:], drift(node)) == (["complete"], [])


def test_a_new_value_that_a_dependant_cannot_get_makes_the_version_of_its_source_stuck(world, start):
    first, second = start(2)
    apply(first, web("a", nodes=["n1"]) | probe(Ports=PORTS, entry={"nodes": ["n2"]}), 8)
    world.broken.add("n2")
    second.call("dcm", "node_offline")
    second.call("dcm", "node_online")
    first.clock.advance("30s")
    assert (endings(first), rollout(first)["state"]) == (["complete"], "complete")  # The value is still the same.
    apply(first, web("b", nodes=["n1"]), 30)
    assert endings(first) == ["complete", "stuck"] and "the backend is down" in rollout(first)["message"]
    world.broken.clear()
    first.clock.advance("60s")
    assert (endings(first), world.calls[-1]) == (["complete", "complete"], ("n2", "Probe", {"n1": 7002}))


def test_a_dependant_gets_the_value_that_the_undo_of_its_source_has_left(world, start):
    (node,) = start()
    entries = {"web": {"class": "Server", "values": {"Name": "web", "Text": "keeps its port"}}}
    rejecting = probe(Extra=PORT | {"attribute": "Text"}, entry={"on_change": RELOAD})
    other = {"other": {"class": "Probe", "values": {"Name": "other", "Port": PORT}}}
    world.resources["n1", "Server", "web"] = {"Text": "keeps its port", "Port": 1}
    apply(node, entries | rejecting | other)
    apply(node, web("bad"), 12)
    assert world.resources["n1", "Server", "web"] == {"Text": "keeps its port", "Port": 7001}
    assert (rollout(node)["state"], world.resources["n1", "Probe", "other"]["Port"]) == ("halted", 7001)


def test_a_dependant_with_a_pace_gets_the_value_that_the_undo_of_its_source_has_left(world, start):
    (node,) = start()
    balancer = {"balancer": probe("Balancer", Ports=PORTS, entry={"rollout": {"at_once": 1}})["probe"]}
    apply(node, web() | probe(Port=PORT, entry={"on_change": RELOAD}) | balancer, 8)
    world.rejected.add(7002)
    apply(node, web("b"), 15)
    halted = rollout(node)
    node.clock.advance("12s")
    assert (halted["state"], rollout(node)["id"]) == ("halted", halted["id"])
    assert world.resources["cluster", "Balancer", "probe"]["Ports"] == {"n1": 7003}


def test_a_node_that_is_down_keeps_its_entry_when_the_source_is_renamed(world, start):
    first, _, third = start(3)
    apply(first, web() | probe(Ports=PORTS, entry={"nodes": ["n1"]}), 8)
    third.call("dcm", "node_offline")
    first.clock.advance("3s")
    world.calls.clear()
    dependant = probe(Ports=PORTS | {"resource": "renamed"}, entry={"nodes": ["n1"]})
    apply(first, {"renamed": web()["web"]} | dependant, 8, prune=True)
    assert (world.calls, drift(first), rollout(first)["state"]) == ([], [], "complete")
    world.broken.add("n3")
    third.call("dcm", "node_online")
    first.clock.advance("8s")
    assert (world.calls, drift(first)) == ([], [])


def test_a_value_that_has_become_null_is_left_out_and_an_empty_mapping_is_awaited(world, start):
    first, _ = start(2)
    dependant = probe(Ports=PORTS, entry={"nodes": ["n1"]})
    apply(first, web() | dependant, 8)
    world.silent.add("n2")
    first.clock.advance("15s")
    assert world.calls[3:] == [("n1", "Probe", {"n1": 7001})]
    assert drift(first) == ["Probe 'probe' lacks web.Port of n2, which has not been reported"]
    apply(first, web(nodes={"role": "none"}) | dependant, 15)
    assert not world.calls[4:] and "waits for the value of web.Port" in drift(first)[0]


def test_all_variables_of_a_template_can_be_one_reference(world, start, tmp_path):
    (node,) = start(file={})
    values = {"Path": f"{tmp_path}/conf", "Template": "{{ n1 }}", "Variables": PORTS}
    apply(node, web() | {"conf": {"class": "File", "values": values}}, 8)
    assert (tmp_path / "conf").read_text() == "7001"
    with pytest.raises(InvalidFile, match="Port is uint32, but Variables takes"):
        apply(node, web() | {"conf": {"class": "File", "values": values | {"Variables": PORT}}})


def test_a_retry_of_a_source_fails_with_its_dependant_on_another_node(world, start, tmp_path):
    first, _ = start(2)
    allowed = tmp_path / "allowed"
    source = {"nodes": ["n1"], "rollout": {"check": ["test", "-e", str(allowed)], "timeout": "2s"}}
    dependant = probe(Extra=PORTS | {"attribute": "Text"}, entry={"nodes": ["n2"], "on_change": RELOAD})
    allowed.touch()
    apply_and_wait(first, tmp_path, web("good", **source) | dependant)
    allowed.unlink()
    with pytest.raises(Failed, match="resources/web"):
        apply_and_wait(first, tmp_path, web("bad", **source))
    allowed.touch()

    async def retry():
        await first.bus.call("resources", "rollout_retry")
        await wait_after_retry(LoggedOperation(first.bus, 120, 120))

    with pytest.raises(Failed, match="n2: resources/probe"):
        first.run(retry())
