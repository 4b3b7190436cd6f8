"""Controllers of backends that are late, change keys, limit calls, or have values that their classes do not expect."""

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.errors import BadAttribute, Failed, InvalidFile, OtherKey, Retry
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import copy

import covey

extra, size = {}, {"type": "uint32"}
history, calls, limited = [(0, {})], [], {}
copies = 1
lag, lowers, loses_reply = 0, False, False


def change(name, values):
    buckets = copy.deepcopy(history[-1][1])
    if values is None:
        del buckets[name]
    else:
        buckets.setdefault(name, {}).update(values)
    history.append((covey.now().timestamp() + lag, buckets))


def visible():
    return [buckets for at, buckets in history if at <= covey.now().timestamp()][-1]


def call(method):
    calls.append(method)
    if method in limited:
        raise covey.Retry("too many requests", after=limited[method])


class Cloud(covey.Controller):
    def describe(self):
        name = {"type": "string", "kind": "persistent"}
        used = {"type": "uint32", "kind": "dynamic"}
        attributes = {
            "Name": name,
            "Tier": {**name, "writable": True, "enum": ["hot", "cold"], "default": "hot"},
            "Size": {"kind": "persistent", "writable": True, "optional": True, **size},
            "Region": {**name, "optional": True, "create_only": True},
            "Used": used,
        }
        common = {"version": 1, "key": ["Name"], "poll": {"every": "10s"}, "discover": {"every": "30s"}}
        classes = {
            "Bucket": common | {"attributes": attributes} | extra,
            "Quota": common | {"attributes": {"Name": name, "Used": used}},
        }
        return {"covey": 5, "classes": classes}

    async def discover(self):
        call("discover")
        buckets = [covey.Found("Bucket", key={"Name": name}, **values) for name, values in visible().items()]
        return [*buckets * copies, covey.Found("Quota", key={"Name": "total"})]

    async def read(self, resource):
        call(f"read {resource.class_name}")
        if resource.class_name == "Bucket" and resource.key["Name"] not in visible():
            raise covey.Gone()
        return {"Used": 1}

    async def define(self, resource, values):
        call("define")
        name = resource.key["Name"].lower() if lowers else resource.key["Name"]
        change(name, values)
        if loses_reply:
            raise covey.Failed("gateway timeout")
        return {"Name": name}

    async def set(self, resource, values):
        call("set")
        change(resource.key["Name"], values)
        if loses_reply:
            raise covey.Failed("gateway timeout")

    async def undefine(self, resource):
        call("undefine")
        change(resource.key["Name"], None)

    async def run(self, resource, action, arguments):
        call(f"{action} sees {visible()[resource.key['Name']]['Tier']}")
"""

Start = Callable[..., HostedCluster]
PLAIN_AND_GUARDED = pytest.mark.parametrize("keys", [{}, {"rollout": {"timeout": "15s"}}], ids=["plain", "guarded"])


@pytest.fixture
def cloud(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_package(tmp_path, "covey-cloud", {"cloud/__init__.py": CODE}, {"cloud": "cloud:Cloud"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("cloud")
    del sys.modules["cloud"]


@pytest.fixture
def node(cloud: Any, cluster: Start) -> HostedNode:
    node = cluster(controllers={"cloud": {}})[1]
    node.clock.advance("2s")
    return node


@pytest.fixture
def late(cloud: Any) -> None:
    cloud.lag = 20
    cloud.extra["settle"] = "40s"


def apply(node: HostedNode, values: dict[str, Any], wait: str = "3s", **keys: Any) -> dict[str, Any]:
    entry = {"class": "Bucket", "values": {"Name": "logs", **values}, **keys}
    text = yaml.safe_dump({"covey": 1, "resources": {"logs": entry}})
    result = node.call("dcm", "cluster_apply", text=text, file="c.yaml", timeout=60)
    node.clock.advance(wait)
    return result


def drift(node: HostedNode) -> list[tuple[str, str]]:
    return [(item["state"], item["message"]) for item in node.call("resources", "declared")["items"]]


def rows(node: HostedNode, **options: Any) -> dict[str, Any]:
    return {row["key"]["Name"]: row for row in node.call("resources", "ls", cls="Bucket", **options)["items"]}


def changes(cloud: Any) -> list[str]:
    return [method for method in cloud.calls if method in ("define", "set", "undefine")]


def rollout_state(node: HostedNode) -> str:
    return node.call("resources", "rollout_status")["state"]


# --- settle ---


@PLAIN_AND_GUARDED
def test_late_changes_are_made_once(late: None, cloud: Any, node: HostedNode, keys: dict[str, Any]) -> None:
    apply(node, {"Tier": "hot"}, "35s", **keys)
    assert (drift(node), rollout_state(node)) == ([], "complete")
    apply(node, {"Tier": "cold"}, "35s", **keys)
    assert (drift(node), rollout_state(node)) == ([], "complete")
    assert changes(cloud) == ["define", "set"]
    assert cloud.calls.count("discover") < 30


def test_a_late_removal_is_made_once(late: None, cloud: Any, node: HostedNode) -> None:
    apply(node, {}, "35s")
    confirmed = [("Bucket", "logs", "n1")]
    node.call("dcm", "cluster_apply", text="covey: 1\nresources: {}", file="c.yaml", prune=True, undefine=confirmed)
    node.clock.advance("35s")
    assert (changes(cloud), drift(node), rollout_state(node)) == (["define", "undefine"], [], "complete")


def test_a_guarded_change_that_never_appears_fails(late: None, cloud: Any, node: HostedNode) -> None:
    apply(node, {"Tier": "hot"}, "45s")
    cloud.lag = 1000
    apply(node, {"Tier": "cold"}, "38s", rollout={"timeout": "1m"})
    assert rollout_state(node) == "running"
    node.clock.advance("10s")
    assert rollout_state(node) == "halted"


def test_the_actions_after_an_undo_wait_until_it_appears(late: None, cloud: Any, cluster: Start) -> None:
    cloud.extra["actions"] = {"Flush": {}}
    node = cluster(controllers={"cloud": {}})[1]
    node.clock.advance("2s")
    apply(node, {"Tier": "hot"}, "45s")
    flush = [{"class": "Bucket", "key": "logs", "action": "Flush"}]
    apply(node, {"Tier": "cold"}, "80s", on_change=flush, rollout={"check": ["false"], "timeout": "5s"})
    assert rollout_state(node) == "halted"
    assert [call for call in cloud.calls if call.startswith("Flush")] == ["Flush sees cold", "Flush sees hot"]


def test_a_change_is_repeated_after_the_settle_time(late: None, cloud: Any, node: HostedNode) -> None:
    cloud.lag = 1000
    apply(node, {}, "38s")
    assert changes(cloud) == ["define"]
    node.clock.advance("8s")
    assert changes(cloud) == ["define", "define"]


def test_a_failed_define_may_still_appear(late: None, cloud: Any, node: HostedNode) -> None:
    cloud.loses_reply = True
    apply(node, {}, "60s")
    assert (changes(cloud), drift(node)) == (["define"], [])


def test_a_failed_define_that_appears_after_its_prune_is_removed(late: None, cloud: Any, node: HostedNode) -> None:
    cloud.loses_reply = True
    apply(node, {})
    prune = {"text": "covey: 1\nresources: {}", "file": "c.yaml", "prune": True}
    [row] = node.call("dcm", "cluster_apply", plan=True, **prune)["node_changes"]
    assert (row["key"], row["action"]) == ("logs", "release")
    node.call("dcm", "cluster_apply", undefine=[("Bucket", "logs", "n1")], **prune)
    node.clock.advance("70s")
    assert (changes(cloud), cloud.visible(), rollout_state(node)) == (["define", "undefine"], {}, "complete")


def test_a_failed_set_that_appears_later_is_undone(late: None, cloud: Any, node: HostedNode) -> None:
    apply(node, {"Tier": "hot"}, "45s")
    cloud.loses_reply = True
    apply(node, {"Tier": "cold"}, rollout={"timeout": "1m"})
    cloud.loses_reply = False
    for _ in range(100):
        if rollout_state(node) == "halted":
            break
        node.clock.advance("1s")
    assert rollout_state(node) == "halted"
    assert (changes(cloud), cloud.visible()["logs"]["Tier"]) == (["define", "set", "set"], "hot")


def test_a_rollback_says_that_a_failed_creation_may_not_exist(late: None, cloud: Any, node: HostedNode) -> None:
    text = "{covey: 1, resources: {other: {class: Bucket, nodes: {role: none}, values: {Name: other}}}}"
    version = node.call("dcm", "cluster_apply", text=text)["current_version"]
    cloud.loses_reply = True
    apply(node, {}, "3s")
    [row] = node.call("dcm", "cluster_rollback", version=version, plan=True)["node_changes"]
    assert "may not exist" in row["removal_note"]


def test_late_discoveries_do_not_take_back_single_commands(late: None, cloud: Any, node: HostedNode) -> None:
    node.call("resources", "define", cls="Bucket", values={"Name": "logs"})
    node.clock.advance("10s")
    node.call("resources", "set", cls="Bucket", key="logs", values={"Tier": "cold"})
    node.clock.advance("15s")
    node.call("resources", "refresh")
    assert rows(node)["logs"]["attributes"]["Tier"] == "cold"
    node.call("resources", "undefine", cls="Bucket", key="logs")
    node.call("resources", "refresh")
    assert rows(node) == {}


# --- wrong listings ---


def prune(node: HostedNode) -> None:
    request = {"text": "covey: 1\nresources: {}", "file": "c.yaml", "prune": True}
    [row] = node.call("dcm", "cluster_apply", plan=True, **request)["node_changes"]
    assert row["action"] == "release"
    node.call("dcm", "cluster_apply", undefine=[("Bucket", "logs", "n1")], **request)


@pytest.fixture
def settled(late: None, cloud: Any, node: HostedNode) -> None:
    cloud.lag = 0
    apply(node, {}, "45s")


def test_each_absence_gets_the_whole_settle_time(settled: None, cloud: Any, node: HostedNode) -> None:
    for _ in range(2):
        cloud.copies = 0
        node.call("resources", "refresh")
        node.clock.advance("30s")
        assert ([state for state, _ in drift(node)], list(rows(node))) == (["unknown"], ["logs"])
        cloud.copies = 1
        node.call("resources", "refresh")
    assert (changes(cloud), drift(node)) == (["define"], [])


def test_a_confirmed_absence_is_repaired(settled: None, cloud: Any, node: HostedNode) -> None:
    cloud.change("logs", None)
    assert rows(node, fresh=True)["logs"]["unreadable"]
    cloud.calls.clear()
    node.clock.advance("38s")
    assert changes(cloud) == [] and len(cloud.calls) < 25
    node.clock.advance("6s")
    assert (changes(cloud), drift(node)) == (["define"], [])


def test_a_prune_during_an_empty_listing_removes_the_resource(settled: None, cloud: Any, node: HostedNode) -> None:
    cloud.copies = 0
    node.call("resources", "refresh")
    prune(node)
    node.clock.advance("10s")
    assert rollout_state(node) == "running"
    cloud.copies = 1
    node.clock.advance("15s")
    assert (changes(cloud), cloud.visible(), rollout_state(node)) == (["define", "undefine"], {}, "complete")


def test_a_confirmation_does_not_use_up_the_timeout_of_a_turn(settled: None, cloud: Any, node: HostedNode) -> None:
    cloud.change("logs", None)
    apply(node, {"Tier": "cold"}, "50s", rollout={"timeout": "15s"})
    assert (changes(cloud), rollout_state(node)) == (["define", "define"], "complete")


@pytest.mark.parametrize("scope", ["node", "cluster"])
def test_an_absence_is_confirmed_after_a_restart_or_takeover(
    late: None, cloud: Any, cluster: Start, scope: str
) -> None:
    cloud.extra["scope"] = scope
    cloud.lag = 0
    nodes = cluster(controllers={"cloud": {}})
    node = nodes[1]
    node.clock.advance("2s")
    apply(node, {}, "45s")
    cloud.change("logs", None)
    if scope == "cluster":
        nodes.take_over("cloud")
    else:
        node.call("dcm", "node_offline", timeout=60)
        node.call("dcm", "node_online", timeout=60)
    node.clock.advance("30s")
    assert changes(cloud) == ["define"]
    node.clock.advance("20s")
    assert (changes(cloud), drift(node)) == (["define", "define"], [])


def test_two_objects_with_one_key_are_drift_and_are_left_alone(cloud: Any, node: HostedNode) -> None:
    apply(node, {})
    cloud.copies = 2
    node.call("resources", "refresh")
    assert drift(node) == [("different", "Bucket 'logs' exists more than once")]
    prune(node)
    node.clock.advance("15s")
    assert (changes(cloud), rollout_state(node)) == (["define"], "stuck")
    cloud.copies = 1
    node.clock.advance("35s")
    assert (changes(cloud), rollout_state(node)) == (["define", "undefine"], "complete")


# --- another key ---


@PLAIN_AND_GUARDED
def test_a_define_that_returns_another_key_is_not_repeated(cloud: Any, node: HostedNode, keys: dict[str, Any]) -> None:
    cloud.lowers = True
    apply(node, {"Name": "Logs"}, "20s", **keys)
    apply(node, {"Name": "Logs", "Tier": "cold"}, "20s", **keys)
    assert "declare it with Name: logs" in str(node.call("resources", "rollout_status"))
    apply(node, {"Name": "logs"}, **keys)
    assert (changes(cloud), drift(node)) == (["define"], [])


def test_a_prune_names_what_was_created_under_another_key(cloud: Any, node: HostedNode) -> None:
    cloud.lowers = True
    apply(node, {"Name": "Logs"})
    [row] = node.call("dcm", "cluster_apply", text="covey: 1\nresources: {}\n", prune=True, plan=True)["node_changes"]
    assert row["action"] == "skip" and "stays: Bucket 'Logs' was created as 'logs'" in row["note"]


def test_a_single_define_names_the_other_key(cloud: Any, node: HostedNode) -> None:
    cloud.lowers = True
    with pytest.raises(OtherKey, match="'Logs' was created as 'logs'") as raised:
        node.call("resources", "define", cls="Bucket", values={"Name": "Logs"})
    node.clock.advance("1s")
    assert isinstance(raised.value, Failed) and list(rows(node)) == ["logs"]


# --- Retry(after=) ---


@pytest.mark.parametrize("method", ["discover", "read Bucket", "set"])
def test_a_pause_holds_back_all_calls_about_the_class(cloud: Any, node: HostedNode, method: str) -> None:
    apply(node, {})
    cloud.limited[method] = 100
    apply(node, {"Tier": "cold"}, "15s")
    cloud.limited.clear()
    cloud.calls.clear()
    node.clock.advance("80s")
    assert set(cloud.calls) == (set() if method == "discover" else {"read Quota"})
    assert "too many requests" in rows(node)["logs"]["reason"]
    assert "paused until" in drift(node)[0][1]
    node.clock.advance("20s")
    assert drift(node) == [] and "unreadable" not in rows(node)["logs"]


def test_a_pause_does_not_hold_back_an_operator(cloud: Any, node: HostedNode) -> None:
    apply(node, {})
    cloud.limited["set"] = 600
    with pytest.raises(Retry) as raised:
        node.call("resources", "set", cls="Bucket", key="logs", values={"Size": 1})
    assert raised.value.details["after"] == 600
    cloud.limited.clear()
    cloud.calls.clear()
    node.call("resources", "set", cls="Bucket", key="logs", values={"Size": 1})
    assert rows(node, fresh=True)["logs"]["attributes"]["Used"] == 1
    assert cloud.calls == ["set", "read Bucket"]
    node.call("resources", "refresh")
    assert "discover" in cloud.calls


def test_a_guarded_turn_waits_out_a_pause(cloud: Any, node: HostedNode) -> None:
    cloud.limited["define"] = 20
    apply(node, {}, rollout={"timeout": "1m"})
    cloud.limited.clear()
    states = set()
    for _ in range(30):
        states.add(rollout_state(node))
        node.clock.advance("1s")
    assert states == {"running", "complete"}
    assert (changes(cloud), drift(node), rollout_state(node)) == (["define", "define"], [], "complete")


def test_a_guarded_turn_fails_if_a_pause_outlasts_its_timeout(cloud: Any, node: HostedNode) -> None:
    cloud.limited["define"] = 600
    apply(node, {}, rollout={"timeout": "30s"})
    node.clock.advance("1m")
    assert rollout_state(node) == "halted"


# --- values that do not match the class ---


def test_an_invalid_discovered_value_is_unknown_until_it_is_valid(cloud: Any, node: HostedNode) -> None:
    node.call("resources", "define", cls="Bucket", values={"Name": "logs", "Tier": "cold"})
    cloud.change("logs", {"Tier": "frozen"})
    node.clock.advance("45s")
    row = rows(node)["logs"]
    assert (row["attributes"]["Tier"], row["last_known"]["Tier"]["value"], row["unreadable"]) == (None, "cold", True)
    assert "'frozen' is not one of" in row["reason"]
    cloud.change("logs", {"Tier": "hot"})
    node.clock.advance("35s")
    assert "unreadable" not in rows(node)["logs"]


@pytest.mark.parametrize(("name", "declared", "found"), [("Tier", "hot", "frozen"), ("Size", None, -1)])
def test_an_invalid_discovered_value_is_corrected(
    cloud: Any, node: HostedNode, name: str, declared: Any, found: Any
) -> None:
    apply(node, {name: declared})
    cloud.change("logs", {name: found})
    node.clock.advance("35s")
    assert (cloud.visible()["logs"][name], drift(node)) == (declared, [])


def test_an_invalid_discovered_value_is_reported(cloud: Any, node: HostedNode) -> None:
    apply(node, {"Tier": "hot"}, drift="report")
    cloud.change("logs", {"Tier": "frozen"})
    node.clock.advance("35s")
    [(state, message)] = drift(node)
    assert state == "different" and "Tier is unknown" in message


# --- create_only ---


def test_a_create_only_value_is_given_once_and_a_difference_is_reported(cloud: Any, node: HostedNode) -> None:
    apply(node, {"Region": "eu"})
    assert (cloud.visible()["logs"]["Region"], drift(node)) == ("eu", [])
    with pytest.raises(BadAttribute, match="only when the resource is defined"):
        node.call("resources", "set", cls="Bucket", key="logs", values={"Region": "us"})
    apply(node, {"Region": "us", "Tier": "cold"}, "20s")
    assert changes(cloud) == ["define", "set"]
    assert drift(node) == [("different", "Bucket 'logs' differs: Region is 'eu', not 'us'")]


def test_a_create_only_value_that_the_backend_never_shows_is_kept(cloud: Any, node: HostedNode) -> None:
    apply(node, {"Region": "eu"})
    del cloud.visible()["logs"]["Region"]
    node.clock.advance("35s")
    assert drift(node) == []


# --- a new version of the class ---

CONDITION = "covey: 1\nconditions:\n  large: {class: Bucket, event: 'Size > 5'}\n"


def restart_warnings(node: HostedNode) -> list[str]:
    warnings = node.call("dcm", "plugin_restart", name="cloud", timeout=60)["warnings"]
    return [warning for warning in warnings if warning.startswith("controller cloud")]


def test_a_restart_names_what_a_new_type_breaks(cloud: Any, node: HostedNode) -> None:
    apply(node, {"Size": 1})
    node.call("resources", "condition_define", text=CONDITION)
    assert restart_warnings(node) == []
    cloud.size["type"] = "string"
    cloud.extra["version"] = 2
    declaration, condition = restart_warnings(node)
    assert "resources/logs is not enforced" in declaration and "version 2" in declaration
    assert "the condition large is not evaluable" in condition and "version 2" in condition


def test_a_refusal_names_the_node_and_the_version(cloud: Any, cluster: Start) -> None:
    nodes = cluster(2, controllers={"cloud": {}})
    nodes[1].clock.advance("2s")
    cloud.size["type"] = "bool"
    cloud.extra["version"] = 2
    nodes[2].call("dcm", "plugin_restart", name="cloud", timeout=60)
    nodes[1].clock.advance("2s")
    with pytest.raises(InvalidFile, match="in version 2 of the class, on n2"):
        apply(nodes[1], {"Size": 7})
    with pytest.raises(BadAttribute, match="in version 2 of the class, on n2"):
        nodes[1].call("resources", "define", cls="Bucket", values={"Name": "a", "Size": 7}, of_node=2)


def test_a_new_actor_waits_for_the_late_changes_of_the_last(late: None, cloud: Any, cluster: Start) -> None:
    cloud.extra["scope"] = "cluster"
    nodes = cluster(controllers={"cloud": {}})
    node = nodes.actor("cloud")
    apply(node, {"Tier": "hot"})
    nodes.take_over("cloud").clock.advance("50s")
    assert (changes(cloud), rollout_state(node)) == (["define"], "complete")

    apply(node, {"Tier": "cold"})
    apply(nodes.take_over("cloud"), {"Tier": "hot"})
    assert rollout_state(node) == "running"
    node.clock.advance("70s")
    assert (cloud.history[-1][1]["logs"]["Tier"], rollout_state(node)) == ("hot", "complete")
