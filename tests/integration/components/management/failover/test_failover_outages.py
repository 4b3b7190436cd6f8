"""What commands say before an outage, and what alerts and explanations say after one, on in-process nodes."""

import json
from pathlib import Path

import covey
import pytest
from covey.components.management.failover.component.sections import requirements
from covey.components.management.failover.component.shared_state import mirror
from covey.testing import clock, cluster
from support.failover.devices import Devices
from support.failover.flags import failover
from support.failover.hosted_flags import start_flags
from support.failover.ledger import ledger
from support.failover.pumps import SERVICE, pumps, wait_for_state
from support.nodes.hosted_commands import three_servers, with_commands
from support.nodes.two_clusters import define_to, found_cluster

__all__ = ["clock", "cluster", "ledger", "pumps", "start_flags"]  # fixtures

pytestmark = pytest.mark.slow


def apply(node, text):
    return node.call("dcm", "cluster_apply", text=text, timeout=60)


def refusal(node, *words):
    refused = node.covey(*words, "-o", "json")
    assert refused.code == 5, refused
    return refused.error["message"]


def fired(node, name):
    """Return the values with which a condition has fired, for each of its alerts."""
    records = node.call("resources", "condition_show", name=name)["records"]
    return [record["last"][-1]["values"] for record in records if record["state"] == "fired"]


def until(node, holds, seconds=30):
    for _ in range(seconds):
        if result := holds():
            return result
        node.clock.advance("1s")
    raise AssertionError(node.call("resources", "condition_ls"))


def test_hazards_are_refused_or_announced_and_a_lost_quorum_is_explained(pumps, cluster, tmp_path: Path) -> None:
    first, second, third = three_servers(cluster, "pumps")
    apply(first, f"{SERVICE}    nodes: [n1, n2]\n")
    assert wait_for_state(first, "running") == "n1"
    failover(first, "standby", "n2")
    nowhere = "water on n1 will stop: no node can run it now"
    (tmp_path / "c.yaml").write_text(f"{SERVICE}    nodes: [n2]\n")
    for words in ("failover standby n1", "plugin block failover --reason x", f"cluster apply {tmp_path}/c.yaml"):
        assert nowhere in refusal(first, *words.split())
    assert nowhere in refusal(first, "cluster", "offline", "--if-safe")
    assert nowhere in refusal(first, "node", "modify", "n1", "--port", "9", "--force", "--if-safe")
    assert "water runs on this node and needs pumps" in refusal(first, "plugin", "block", "pumps", "--reason", "x")
    assert first.covey("node", "offline", "n3").code == 0
    assert "n2 has one, so run the command there" in refusal(third, "node", "offline", "n2")
    assert "it already lacks n3" in refusal(first, "registry", "offline", "n2", "--force", "--if-safe")
    message = refusal(second, "node", "offline")
    assert "without n2, because it already lacks n3; water on n1 will stop: it needs the quorum" in message
    assert pumps.journal == ["Start n1"]

    warned = first.covey("node", "offline", "n2", "--allow-outage", "-o", "json")
    assert warned.code == 0 and "water on n1 will stop" in str(json.loads(warned.out)["warnings"])
    (alert,) = until(first, lambda: [each for each in first.call("resources", "health_alerts_local") if each["last"]])
    values = alert["last"][-1]["values"]
    assert "stop when their leases end: water" in values["Reason"]
    assert f"`covey registry force {first.state}`" in values["Hint"]
    assert pumps.running == set()
    for words in (["ls"], ["why", "water"]):
        shown = first.covey("failover", *words)
        assert shown.code == 6 and "it has stopped here" in shown.out
        assert "may be outdated" in shown.err and "covey registry force" in shown.err
    assert third.covey("node", "offline", "--if-safe").code == 0, "it is offline already"
    assert "the effects are unknown" in refusal(first, "node", "offline", "--if-safe")
    recovery_step = first.covey("node", "offline")
    assert recovery_step.code == 0 and "until its lease ends" in recovery_step.err


def test_a_balance_takes_a_node_from_another_cluster_only_if_that_is_safe(pumps, cluster, tmp_path: Path) -> None:
    first, founder, visitor = with_commands(cluster(3, controllers={"pumps": {}}))
    found_cluster(founder)
    define_to(founder, visitor)
    apply(first, f"{SERVICE}    nodes: [n3]\n")
    assert wait_for_state(first, "running") == "n3"
    (tmp_path / "pools.yaml").write_text("covey: 1\npools: {p: {nodes: [n3], clusters: {test: 0, night: 1}}}\n")
    balance = ("cluster", "balance", str(tmp_path / "pools.yaml"), "--apply")
    assert "water on n3 will stop" in refusal(first, *balance)
    assert refusal(founder, *balance) == "this is not safe: a failover service of test needs n3"
    assert pumps.running == {"n3"}
    first.call("failover", "stop", name="water", timeout=60)
    assert founder.covey(*balance).code == 0
    assert visitor.call("dcm", "cluster_status")["name"] == "night"


def test_a_node_whose_copy_the_commits_need_is_kept(ledger, cluster) -> None:
    ledger.create("n1", ["a"], "primary")
    first, _, _ = with_commands(cluster(3, controllers={"ledger": {}}))
    apply(first, "covey: 1\nfailover:\n  db:\n    replicated: {class: Ledger, key: main, copies: 3}\n")
    until(first, lambda: first.call("failover", "ls")[0]["replication"]["commits_wait"] is False, 60)
    assert "db on n1 may make commits wait: they need 3 copies" in refusal(first, "node", "offline", "n3")
    assert first.call("failover", "predict", standby=["n3"]) == [], "its replica runs on while it is needed"


def test_a_lost_requirement_is_the_cause_of_a_stop_and_of_an_alert(start_flags, monkeypatch) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster
    for node in ("n1", "n2"):
        (flags.folder / f"on/{node}.link").touch()
    link = {"class": "Flag", "key": "link", "check": ["test", "-d", str(flags.folder)]}
    failover(first, "define", flags.file(requires=[link], lease="10m"))
    flags.wait(first, "running", "n1")
    flags.wait_standby(first, "n2")
    assert first.call("dcm", "cluster_dump")["failover"]["web"]["requires"] == [link]
    unmet = flags.file(requires=[link, {"class": "Flag", "key": "query"}], lease="10m")
    assert "web on n1 will stop: no node can run it now" in refusal(first, "failover", "define", unmet)
    assert failover(first, "move", "web", "--to", "n2")["moved"] == ""

    (flags.folder / "on/n2.link").unlink()
    cause = "because a requirement was lost (Flag link: Running is false)"
    assert until(first, lambda: fired(first, "service-moved"))[0]["Moved"] == f"from n2 to n1, {cause}"
    flags.wait(first, "running", "n1")
    stops = [each["detail"] for each in first.call("failover", "history") if each["event"] == "stopped"]
    assert [detail.partition(", ")[2] for detail in stops] == ["because an operator moved it", cause]
    monkeypatch.setattr(mirror, "RECENT_SECONDS", 1.0)
    until(first, lambda: not fired(first, "service-moved"))


def test_a_service_without_a_spare_is_unprotected_unless_that_is_planned(pumps, cluster) -> None:
    first, _, _ = three_servers(cluster, "pumps")
    apply(first, f"{SERVICE}    nodes: [n1, n2]\nconditions: {{service-unprotected: {{for: 5s}}}}\n")
    assert wait_for_state(first, "running") == "n1"
    first.call("dcm", "node_offline", number=2)
    assert "bring back the registry server on n2" in str(until(first, lambda: fired(first, "service-unprotected")))
    first.call("failover", "standby", name="n2")
    until(first, lambda: not fired(first, "service-unprotected"))


def test_a_lasting_pause_raises_an_alert(pumps, cluster) -> None:
    (node,) = cluster(controllers={"pumps": {}})
    apply(node, f"{SERVICE}conditions: {{service-paused: {{for: 5s}}}}\n")
    wait_for_state(node, "running")
    node.call("failover", "pause", name="water")
    assert until(node, lambda: fired(node, "service-paused"))[0]["Reason"] == "an operator paused it"
    node.call("failover", "resume", name="water", timeout=60)
    until(node, lambda: not fired(node, "service-paused"))


def test_a_command_that_gets_a_node_fenced_says_so_and_the_alerts_follow(pumps, cluster, tmp_path: Path) -> None:
    (first, second), devices = with_commands(cluster(2, controllers={"pumps": {}})), Devices(tmp_path)
    (tmp_path / "broken.bmc").touch()
    fencing = json.dumps({"bmc": devices.entry("bmc", ["n2"], monitor="1h")})
    apply(first, f"{SERVICE}    nodes: [n2, n1]\n    kill: false\nfencing: {fencing}\n")
    assert wait_for_state(first, "running") == "n2"
    until(first, lambda: fired(first, "fence-device-broken"), 5)
    (tmp_path / "broken.bmc").unlink()
    pumps.stuck.add("n2")
    failed = second.covey("node", "offline", "--wait")
    assert failed.code == 1 and "the stop of water failed on n2" in failed.err and "n2 is fenced" in failed.err
    assert until(first, lambda: fired(first, "node-fenced"))[0]["Fenced"] == "n1 fenced n2, turned off by bmc"
    until(first, lambda: not fired(first, "fence-device-broken"), 5)
    pumps.stuck.clear()
    pumps.running.discard("n2")
    second.call("dcm", "node_online")
    until(first, lambda: not fired(first, "node-fenced"))
    assert first.call("registry", "ls", prefix="/failover-fenced/")["items"] == []


def test_a_change_of_requirements_is_judged_by_what_the_nodes_have_now(start_flags) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster
    link = {"class": "Flag", "key": "link"}
    links = [flags.folder / f"on/{node}.link" for node in ("n1", "n2")]
    for path in links:
        path.touch()
    failover(first, "define", flags.file(lease="10m"))
    flags.wait(first, "running", "n1")
    flags.wait_standby(first, "n2")
    nowhere = "web on n1 will stop: no node can run it now"
    misspelt = flags.file(requires=[link | {"check": ["/no/such/program"]}], lease="10m")
    assert nowhere in refusal(first, "failover", "define", misspelt)
    for path in links:
        path.unlink()
    assert nowhere in refusal(first, "failover", "define", flags.file(requires=[link], lease="10m"))


def test_standby_fails_if_the_service_does_not_start_elsewhere(start_flags) -> None:
    flags = start_flags(2)
    first, _ = flags.cluster
    failover(first, "define", flags.file(lease="10m", restarts=1, failures=1))
    flags.wait(first, "running", "n1")
    flags.wait_standby(first, "n2")
    (flags.folder / "refuse-start.n2.a").touch()
    failed = first.covey("failover", "standby", "n1")
    assert failed.code == 1 and "n1 is in standby, but web is" in failed.err and "it is stuck" in failed.err


def test_settings_that_no_longer_meet_a_requirement_are_a_hazard(start_flags) -> None:
    flags = start_flags(1)
    (first,) = flags.cluster

    def file(running: int) -> str:
        attributes = {"Name": {"type": "string", "kind": "persistent"}, "Running": {"type": "bool", "kind": "dynamic"}}
        commands = {"resources": [{"Name": "san"}], "command": ["echo", f"Running={running}"]}
        classes = {"Link": {"version": 1, "key": ["Name"], "attributes": attributes, "exec": commands}}
        path = flags.folder / "link.yaml"
        path.write_text(json.dumps({"covey": 1, "controllers": {"exec": {"options": {"classes": classes}}}}))
        return str(path)

    assert first.covey("cluster", "apply", file(1)).code == 0
    failover(first, "define", flags.file(requires=[{"class": "Link", "key": "san"}], lease="10m"))
    flags.wait(first, "running", "n1")
    assert "web on n1 may stop: the new settings do not meet" in refusal(first, "cluster", "apply", file(0))


@pytest.mark.parametrize(
    ("values", "key"), [({"Port": 1}, "1"), ({"Port": 1}, "Port=1"), ({"Port": 1, "Lane": 2}, "1,2")]
)
def test_a_new_requirement_is_read_with_any_form_of_its_key(start_flags, values, key) -> None:
    flags = start_flags(1)
    (first,) = flags.cluster
    attributes = {name: {"type": "uint32", "kind": "persistent"} for name in values}
    attributes["Running"] = {"type": "bool", "kind": "dynamic"}
    commands = {"resources": [values], "command": ["echo", "Running=1"]}
    classes = {"Link": {"version": 1, "key": list(values), "attributes": attributes, "exec": commands}}
    path = flags.folder / "link.yaml"
    path.write_text(json.dumps({"covey": 1, "controllers": {"exec": {"options": {"classes": classes}}}}))
    assert first.covey("cluster", "apply", str(path)).code == 0
    failover(first, "define", flags.file(lease="10m"))
    flags.wait(first, "running", "n1")
    failover(first, "define", flags.file(requires=[{"class": "Link", "key": key}], lease="10m"))


def test_a_requirement_that_cannot_be_read_is_a_hazard(start_flags, monkeypatch) -> None:
    flags = start_flags(1)
    (first,) = flags.cluster
    (flags.folder / "on/n1.link").touch()
    failover(first, "define", flags.file(lease="10m"))
    flags.wait(first, "running", "n1")
    path = flags.file(requires=[{"class": "Flag", "key": "link"}], lease="10m")

    def fail(*arguments, **keywords):
        raise covey.Timeout("no response")

    with monkeypatch.context() as patch:
        patch.setattr(requirements, "call_resources", fail)
        message = refusal(first, "failover", "define", path)
    assert "web on n1 may stop: no node can run it now, and Flag link could not be read on n1" in message
    failover(first, "define", path)


@pytest.mark.parametrize("noun", ["registry", "node"])
def test_a_fencing_that_waits_is_announced_before_it_is_released(pumps, cluster, tmp_path: Path, noun: str) -> None:
    (first, _, third), devices = three_servers(cluster, "pumps"), Devices(tmp_path)
    fencing = json.dumps({"bmc": devices.entry("bmc", ["n2"], monitor="1h")})
    apply(first, f"{SERVICE}    nodes: [n2, n1]\n    kill: false\nfencing: {fencing}\n")
    assert wait_for_state(first, "running") == "n2"
    assert first.covey(noun, "offline", "n3", "--wait").code == 0
    pumps.stuck.add("n2")
    first.call("failover", "move", name="water", to="n1", wait=False)
    waits = "n2 will be fenced, but not while the registry would lose its majority without n2"
    assert waits in until(first, lambda: fired(first, "service-blocked"))[0]["Reason"]
    assert waits in first.covey("doctor", "-o", "json").out
    returned = third.covey(noun, "online", "n3")
    assert returned.code == 0 and waits in " ".join(returned.err.split())
