"""One node acts for a class with `scope: cluster`, and another takes over without a trace in what users see."""

import asyncio
import importlib
import sys
from types import SimpleNamespace

import covey
import pytest
import yaml
from covey.components.client.locks.client import Lock
from covey.components.client.locks.lease_machine import default_margin
from covey.components.management.declared.node.node_decisions import turn_outcome
from covey.components.resources.actors import candidacy
from covey.errors import Refused
from covey.testing import clock, cluster
from support.nodes.zones_plugin import install_zones

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

ZONES = {"zones": {}}


@pytest.fixture
def backend(tmp_path, monkeypatch):
    install_zones(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    shared = importlib.import_module("zones").backend
    shared.records["www"] = "a"
    yield shared
    del sys.modules["zones"]


@pytest.fixture
def nodes(backend, cluster):
    return cluster(2, controllers=ZONES)


def wait(node, condition, seconds=40):
    for _ in range(4 * seconds):
        if result := condition():
            return result
        node.clock.advance(0.25)
    pytest.fail("the condition was never met")


def rows(node, **options):
    return node.call("resources", "ls", cls="Record", **options)["items"]


def other_than(nodes, actor):
    return next(node for node in nodes if node is not actor)


def apply(node, prune=False, undefine=(), **sections):
    text = yaml.safe_dump({"covey": 1, **sections})
    return node.call("dcm", "cluster_apply", text=text, file="c.yaml", prune=prune, undefine=undefine, timeout=60)


def record(target, **keys):
    return {"www": {"class": "Record", "values": {"Name": "www", "Target": target}, **keys}}


def rollout(node):
    """Return the status once the rollout is not running."""
    return wait(node, lambda: (status := node.call("resources", "rollout_status"))["state"] != "running" and status)


def differences(nodes):
    return [item for node in nodes for item in node.call("resources", "declared")["items"]]


def scoped(scope):
    return {"zones": {"options": {"scope": scope}}}


def test_only_the_actor_calls_the_backend_and_commands_work_from_any_node(backend, cluster):
    nodes = cluster(3, controllers=ZONES)
    actor = nodes.actor("zones")
    for node in nodes:
        node.call("resources", "define", cls="Record", values={"Name": node.name, "Target": "a"})
        node.call("resources", "set", cls="Record", key="www", values={"Target": node.name})
        node.call("resources", "run", cls="Record", key="www", action="Flush", of_node=node.number)
        node.call("resources", "undefine", cls="Record", key=node.name)
        assert [(row["key"], row["node"]) for row in rows(node)] == [({"Name": "www"}, actor.number)]
        assert [row["attributes"]["Load"] for row in rows(node, select="Load == 0")] == [0]
        assert [each.number for each in nodes if rows(node, of_node=each.number)] == [actor.number]
        assert ("standby" in node.call("resources", "select_local", cls="Record", select="true")) == (node is not actor)
    actor.clock.advance("25s")
    assert backend.records == {"www": "n3"}
    assert backend.callers() == backend.tasks == {actor.name}


def test_a_resource_keeps_its_id_and_set_values_through_a_takeover(nodes, backend):
    first = nodes.actor("zones")
    before = first.call("resources", "set", cls="Record", key="www", values={"Remark": "mine"})
    first_token = backend.calls[-1][2]
    second = nodes.take_over("zones")
    (after,) = rows(first, gone=True)
    assert second is not first and after["node"] == second.number
    assert (after["id"], after["attributes"]["Remark"]) == (before["id"], "mine")
    own_calls = [call for call in backend.calls if call[0] == second.name]
    assert [method for _, method, _ in own_calls[:2]] == ["connect", "discover"]
    assert all(token > first_token for _, _, token in own_calls)
    assert backend.tasks == {second.name}


def test_a_watcher_sees_no_resource_vanish_in_a_takeover(backend, cluster):
    nodes = cluster(3, controllers=ZONES)  # The watcher sees a takeover between two other nodes.
    watching = other_than(nodes, nodes.actor("zones"))
    changes = []

    async def watch():
        async for change in watching.bus.resources.watch("Record"):
            changes.append((change.type, change.row.attributes["Target"]))

    async def start():
        return asyncio.ensure_future(watch())

    task = watching.run(start())
    wait(watching, lambda: changes)
    for target in "bc":
        nodes.take_over("zones").call("resources", "set", cls="Record", key="www", values={"Target": target})
        wait(watching, lambda target=target: changes[-1] == ("changed", target))
    task.cancel()
    assert [kind for kind, _ in changes if kind != "changed"] == ["appeared"]


def test_a_stream_of_changes_has_what_the_next_actor_finds_different(nodes, backend):
    backend.records |= {"same": "a", "old": "a"}
    node = nodes.actor("zones")
    position = node.call("resources", "watch_local", cls="Record", wait=0)
    backend.records = {"www": "b", "same": "a", "new": "a"}
    nodes.take_over("zones")
    batch = node.call("resources", "watch_local", cls="Record", token=position["token"], since=position["to"], wait=0)
    events = [each for each in batch["events"] if each["changed"] != ["Load"]]
    assert {each["key"]["Name"]: each["type"] for each in events} == {
        "www": "changed",
        "new": "appeared",
        "old": "gone",
    }


def test_an_alert_fires_once_and_ends_on_the_next_actor(nodes, backend):
    def transitions():
        records = nodes[1].call("resources", "condition_show", name="busy")["records"]
        return [[each["what"] for each in record["last"]] for record in records]

    nodes.actor("zones")
    apply(nodes[1], conditions={"busy": {"class": "Record", "event": "Load > 5"}})
    backend.load = 9
    wait(nodes[1], transitions)
    nodes.take_over("zones").clock.advance("8s")
    assert transitions() == [["fired"]]
    backend.load = 0
    wait(nodes[1], lambda: transitions() == [["fired", "rearmed"]])


def test_a_controller_that_keeps_failing_hands_over(nodes, backend):
    first = nodes.actor("zones")
    backend.unreachable_from.add(first.name)
    wait(first, lambda: backend.callers() != {first.name}, seconds=30)
    assert nodes.actor("zones") is not first
    wait(first, lambda: first.call("resources", "controllers")[0]["state"] == "running")


def test_a_term_ends_with_the_last_grant_that_a_frozen_controller_has_confirmed(nodes, monkeypatch):
    """The term must not outlast a discovery's timeout, which would make a rollout stuck just before the takeover."""

    def call_frozen_controller(bus, service, timeout):
        async def time_out(**_):
            await asyncio.sleep(timeout)
            raise covey.Timeout(f"{service} did not respond")

        return SimpleNamespace(act=time_out, resign=time_out)

    actor = nodes.actor("zones")
    with monkeypatch.context() as patch:
        patch.setattr(candidacy, "call_controller", call_frozen_controller)
        actor.clock.advance(candidacy.LEASE_SECONDS - default_margin(candidacy.LEASE_SECONDS))
        assert actor.call("resources", "actors")[0].get("node") is None


def test_a_change_is_cancelled_when_the_lock_is_lost(nodes, backend):
    first = nodes.actor("zones")
    backend.hanging_on.add(first.name)

    async def start():
        return asyncio.ensure_future(first.bus.resources.set("Record", "www", {"Target": "b"}))

    change = first.run(start())
    wait(first, lambda: backend.callers("set"))
    nodes.take_over("zones")
    assert isinstance(change.exception(), covey.Cancelled)
    assert [row["attributes"]["Target"] for row in rows(first)] == ["b"]


def test_a_declaration_has_one_turn_and_its_removal_too(nodes, backend):
    nodes.actor("zones")
    applied = apply(nodes[2], resources=record("b", on_change=[{"class": "Record", "key": "www", "action": "Flush"}]))
    assert [(row["nodes"], row["action"]) for row in applied["node_changes"]] == [(["actor:zones"], "set")]
    status = rollout(nodes[2])
    assert (status["state"], [row["name"] for row in status["nodes"]]) == ("complete", ["actor:zones"])
    nodes.take_over("zones")
    assert differences(nodes) == []
    assert [method for _, method, _ in backend.calls if method in ("set", "Flush")] == ["set", "Flush"]
    backend.records["www"] = "drifted"
    wait(nodes[1], lambda: backend.records == {"www": "b"})

    apply(nodes[1], prune=True, undefine=[("Record", "www", "actor:zones")], resources={})
    wait(nodes[1], lambda: not backend.records and not differences(nodes))


@pytest.mark.parametrize(("check", "state", "target"), [("true", "complete", "b"), ("false", "halted", "a")])
def test_a_turn_goes_on_after_a_takeover_and_can_be_undone_there(nodes, backend, check, state, target):
    first = nodes.actor("zones")
    backend.hanging_on.add(first.name)
    apply(first, resources=record("b", rollout={"check": [check], "timeout": "5s"}))
    wait(first, lambda: backend.records == {"www": "b"})
    nodes.take_over("zones")
    status = rollout(first)
    assert (status["state"], backend.records) == (state, {"www": target})
    assert ("the previous values are back" in status["message"]) == (state == "halted")


def test_an_actor_that_has_not_noticed_the_loss_of_its_lock_cannot_report_on_a_turn(backend, cluster, monkeypatch):
    """A Resource Manager that thaws sees its calls time out before it sees that the lock has passed on."""
    monkeypatch.setattr(Lock, "lost", lambda _: asyncio.Event().wait())
    monkeypatch.setattr(turn_outcome, "UNKNOWN_GRACE_SECONDS", 1.0)
    nodes = cluster(2, controllers=ZONES)
    first = nodes.actor("zones")
    second = nodes.take_over("zones")
    backend.unreachable_from.add(first.name)
    backend.hanging_on.add(second.name)
    apply(second, resources=record("b"))
    second.clock.advance("5s")
    assert [row["state"] for row in second.call("resources", "rollout_status")["nodes"]] == ["applying"]


def test_the_nodes_wait_for_a_change_of_the_actor_that_they_come_after(backend, cluster, tmp_path):
    nodes = cluster(2, controllers=ZONES | {"file": {}})
    actor = nodes.actor("zones")
    between = {"class": "Record", "after": ["www"], "values": {"Name": "api", "Target": "a"}}
    apply(nodes[1], resources=record("a") | {"api": between})
    assert rollout(nodes[1])["state"] == "complete"
    backend.hanging_on.add(actor.name)
    path = tmp_path / "app.conf"
    file = {"class": "File", "nodes": ["n2"], "after": ["api"], "values": {"Path": str(path), "Content": "b"}}
    apply(nodes[1], resources=record("b") | {"app": file})
    nodes[1].clock.advance("4s")
    assert not path.exists()
    nodes.take_over("zones")
    assert rollout(nodes[1])["state"] == "complete" and path.read_text() == "b"


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"resources": record("b", nodes=["n1"])}, "on no particular node"),
        ({"resources": record("b", per_node={"n1": {"Target": "c"}})}, "on no particular node"),
        ({"failover": {"dns": {"resources": [{"class": "Record", "key": "www"}]}}}, "on no node that a service"),
    ],
)
def test_what_needs_a_node_is_refused(backend, cluster, sections, message):
    node = cluster(controllers=ZONES).actor("zones")
    with pytest.raises(covey.InvalidFile, match=message):
        apply(node, **sections)


def test_no_node_changes_a_class_while_they_disagree_on_its_scope(backend, cluster):
    nodes = cluster(2, controllers=ZONES, per_node={2: scoped("node")})
    wait(nodes[1], lambda: all("differs" in str(node.call("resources", "classes")["warnings"]) for node in nodes))
    for node in nodes:
        with pytest.raises(Refused, match="no node changes Record"):
            node.call("resources", "define", cls="Record", values={"Name": "new", "Target": "a"})
    with pytest.raises(covey.InvalidFile, match="no node changes Record"):
        apply(nodes[1], resources=record("b"))
    assert not backend.callers("define", "set")


@pytest.mark.parametrize("holder", [1, 2])
def test_a_change_of_scope_removes_nothing_and_keeps_set_values(backend, cluster, holder):
    """Either node may become the actor, and so may or may not be the `holder` of the set values."""
    nodes = cluster(2, controllers=ZONES)
    first = nodes[1]
    apply(first, controllers=scoped("node"))
    wait(first, lambda: {row["node"] for row in rows(first) if not row["id"].startswith("0-")} == {1, 2})
    apply(first, resources=record("b", nodes=["n2"]))
    assert rollout(first)["state"] == "complete"
    first.call("resources", "set", cls="Record", key="www", values={"Remark": "mine"}, of_node=holder)

    apply(first, controllers=scoped("cluster"))
    nodes.actor("zones")
    assert [(row["id"][:2], row["attributes"]["Remark"]) for row in rows(first, gone=True)] == [("0-", "mine")]
    assert any("remove them from www" in each for each in apply(first, resources=record("b", nodes=["n2"]))["warnings"])
    assert apply(first, prune=True, resources=record("b")).get("node_changes", []) == []
    backend.records["www"] = "drifted"
    wait(first, lambda: backend.records == {"www": "b"})

    apply(first, controllers=scoped("node"))
    wait(first, lambda: any("no node acts" in item["message"] for item in differences(nodes)))
    apply(first, resources=record("b"))
    assert [(row["name"], row["state"]) for row in rollout(first)["nodes"]] == [("n1", "done"), ("n2", "done")]
    assert [(row["id"][:2], row["attributes"]["Remark"]) for row in rows(first)] == [("1-", "mine"), ("2-", "mine")]
    assert not backend.callers("undefine")


def test_an_exec_class_runs_its_commands_on_the_actor_with_the_fencing_token(cluster, tmp_path):
    def described(scope, log):
        command = ["sh", "-c", f'echo $COVEY_NODE_NAME $COVEY_FENCING_TOKEN >> {log}; echo \'[{{"Name": "a"}}]\'']
        attributes = {"Name": {"type": "string", "kind": "persistent"}}
        return {"version": 1, "scope": scope, "key": ["Name"], "attributes": attributes, "exec": {"discover": command}}

    classes = {"Shared": described("cluster", tmp_path / "shared"), "Own": described("node", tmp_path / "own")}
    nodes = cluster(2, controllers={"exec": {"options": {"classes": classes}}})
    actor = nodes.actor("exec")
    (status,) = actor.call("resources", "actors")
    assert set((tmp_path / "shared").read_text().splitlines()) == {f"{actor.name} {status['token']}"}
    wait(actor, lambda: len(actor.call("resources", "ls", cls="Own")["items"]) == 2)
    assert len(actor.call("resources", "ls", cls="Shared")["items"]) == 1
    assert [node.call("resources", "controllers")[0]["state"] for node in nodes] == ["running", "running"]


def test_what_only_get_can_find_stays_listed_after_a_takeover(cluster, tmp_path):
    attributes = {"Name": {"type": "string", "kind": "persistent"}}
    commands = {
        "get": ["sh", "-c", f"test ! -e {tmp_path}/made || echo Name=a"],
        "define": ["touch", f"{tmp_path}/made"],
    }
    shared = {"version": 1, "scope": "cluster", "key": ["Name"], "attributes": attributes, "exec": commands}
    nodes = cluster(2, controllers={"exec": {"options": {"classes": {"Shared": shared}}}})
    nodes.actor("exec").call("resources", "define", cls="Shared", values={"Name": "a"})
    second = nodes.take_over("exec")
    assert [row["node"] for row in second.call("resources", "ls", cls="Shared")["items"]] == [second.number]
