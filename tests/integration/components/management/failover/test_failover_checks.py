"""Starts that hang, requirements that flap, and the checks of new requirements, on in-process nodes."""

import json
from pathlib import Path

import pytest
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.component.sections.section import FailoverSection
from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, ResourceRef, State
from covey.components.sections.plan import ClusterFile
from covey.components.sections.section import check_without_cluster
from covey.testing import clock, cluster
from support.failover.flags import failover
from support.failover.hosted_flags import start_flags
from support.failover.pumps import SERVICE, pumps, wait_for_state

__all__ = ["clock", "cluster", "pumps", "start_flags"]  # fixtures

LINK = {"class": "Flag", "key": "link"}


def start_with_links(start_flags, **settings):
    flags = start_flags(2)
    for node in ("n1", "n2"):
        (flags.folder / f"on/{node}.link").touch()
    failover(flags.cluster[1], "define", flags.file(requires=[LINK], nodes=["n1", "n2"], lease="10m", **settings))
    flags.wait(flags.cluster[1], "running", "n1")
    flags.wait_standby(flags.cluster[1], "n2")
    return flags


@pytest.mark.slow
def test_start_timeout_moves_a_service_whose_start_hangs(pumps, cluster) -> None:
    node = cluster(2, controllers={"pumps": {}})[1]
    pumps.slow.add("n1")
    node.call("dcm", "cluster_apply", text=f"{SERVICE}    start_timeout: 2s\n", timeout=60)
    assert node.call("dcm", "cluster_dump")["failover"]["water"]["start_timeout"] == "2s"
    assert wait_for_state(node, "running") == "n2"
    assert pumps.journal == ["Stop n1", "Start n2"]
    assert "exceeded the start_timeout of 2 s" in node.call("failover", "why", name="water")["moved"]


@pytest.mark.slow
def test_a_crash_is_reported_if_a_planned_move_cuts_its_restart_short(pumps, cluster) -> None:
    node = cluster(2, controllers={"pumps": {}})[1]
    node.call("dcm", "cluster_apply", text=SERVICE + "    nodes: [n1, n2]\n", timeout=60)
    assert wait_for_state(node, "running") == "n1"
    pumps.slow.add("n1")
    pumps.running.clear()
    assert wait_for_state(node, "starting") == "n1"

    def move(target: str) -> tuple[str, str]:
        node.call("failover", "move", name="water", to=target, timeout=60)
        assert wait_for_state(node, "running") == target
        service = node.call("failover", "why", name="water")
        return service["moved"], service["moved_at"]

    incident = move("n2")
    assert incident[0] == "from n1 to n2, because it failed (monitor of Pump main: Running is false)"
    pumps.slow.clear()
    assert move("n1") == incident
    assert move("n2") == incident


@pytest.mark.parametrize(("failed", "is_down"), [("", False), ("its start timed out", True)])
def test_a_start_counts_as_down_at_once_if_the_service_has_failed_on_another_node(failed, is_down) -> None:
    definition = Definition((ResourceRef("A", "a"),))
    members = {
        "n1": Member({"web": Status("stopped", definition.fingerprint, failed=failed)}),
        "n2": Member({"web": Status("starting", definition.fingerprint)}),
    }
    row = explain.row(Situation("web", definition, State("n2", active=True), members, holder="n2"))
    assert (row.state, row.stalled) == ("starting", is_down)


@pytest.mark.slow
def test_a_failback_waits_for_the_hold_down_but_a_move_does_not(start_flags) -> None:
    flags = start_with_links(start_flags, failback=True)
    first, link = flags.cluster[1], flags.folder / "on/n1.link"
    for seconds in (10, 20):
        link.unlink()
        flags.wait(first, "running", "n2")
        link.touch()
        note = f"n1 has lost a requirement, so a failback waits until it has met them for {seconds} s."
        why = flags.wait_for_row(first, lambda row, note=note: note in row["explanation"])
        assert why["explanation"][0] == "web is running on n2, while n1 is held down."
        if seconds == 10:
            flags.wait(first, "running", "n1")
    began_at = first.clock.now
    assert failover(first, "move", "web", "--to", "n1")["node"] == "n1"
    assert first.clock.now < began_at + 15


@pytest.mark.parametrize(
    ("failback", "others", "choice"), [(True, "", "n2"), (True, "it is down", "n1"), (False, "", "n1")]
)
def test_a_hold_down_never_leaves_a_service_without_a_node(failback, others, choice) -> None:
    definition = Definition((ResourceRef("A", "a"),), failback=failback)
    members = {
        "n1": Member({"web": Status("stopped", definition.fingerprint, hold_down=10)}),
        "n2": Member({"web": Status("stopped", definition.fingerprint, unmet=others)}),
    }
    assert Situation("web", definition, State(target="n1"), members).choice == choice


@pytest.mark.slow
def test_a_new_check_that_fails_on_all_nodes_is_a_hazard(start_flags, tmp_path: Path) -> None:
    flags = start_with_links(start_flags)
    first = flags.cluster[1]
    check = ["cat", f"{tmp_path}/ready"]
    path = flags.file(requires=[LINK | {"check": check}], nodes=["n1", "n2"], lease="10m")
    text = Path(path).read_text()
    refused = first.covey("cluster", "apply", path, "--if-safe")
    assert refused.code == 5 and "web on n1 will stop: no node can run it now" in " ".join(refused.err.split())
    warnings = first.call("dcm", "cluster_apply", text=text, plan=True, timeout=60)["warnings"]
    assert "web cannot run on n1, n2 with the new requirement on Flag link: its check failed" in str(warnings)
    (tmp_path / "ready").touch()
    assert first.covey("cluster", "apply", path, "--if-safe").code == 0
    assert flags.active == ["n1.a", "n1.b", "n1.link", "n2.link"]


@pytest.mark.slow
def test_a_new_check_is_not_run_if_the_same_file_changes_what_it_checks(start_flags, tmp_path: Path) -> None:
    flags = start_flags(1, file={})
    (first,) = flags.cluster
    path = flags.file(requires=[LINK | {"check": ["cat", f"{tmp_path}/ready"]}])

    def is_run(name: str, **entry) -> bool:
        declaration = {"class": "File", "values": {"Path": str(tmp_path / name), "Content": "x"}, **entry}
        file = json.loads(Path(path).read_text()) | {"resources": {"site": declaration}}
        warnings = str(first.call("dcm", "cluster_apply", text=json.dumps(file), plan=True, timeout=60)["warnings"])
        assert ("its check failed" in warnings) != ("was not run" in warnings)
        return "its check failed" in warnings

    assert is_run("unrelated")
    assert not is_run("ready")
    assert not is_run("settings", on_change=[LINK | {"action": "Start"}])


@pytest.mark.parametrize(
    ("words", "is_warned"),
    [
        ("curl http://monitor:hunter2@localhost/", True),
        ("curl -fsSu monitor:hunter2 http://localhost/", True),
        ("wget --password=hunter2 http://localhost/", True),
        ("curl -H Authorization: Bearer hunter2 http://localhost/", True),
        ("curl --netrc-file /etc/covey/netrc http://monitor@localhost:8080/", False),
        ("redis-cli -u redis://localhost:6379 ping", False),
    ],
)
def test_a_password_in_a_check_gives_a_warning_that_does_not_repeat_it(words: str, is_warned: bool) -> None:
    service = {"resources": [{"class": "Flag", "key": "a"}], "requires": [LINK | {"check": words.split()}]}
    findings = check_without_cluster(
        FailoverSection, ClusterFile(json.dumps({"covey": 1, "failover": {"web": service}}))
    )
    messages = " ".join(finding.message for finding in findings)
    assert ("--netrc-file" in messages) == is_warned
    assert "hunter2" not in messages
