"""What an operator learns about a replicated service, from commands, findings and alerts."""

import pytest
from covey.testing import clock, cluster
from support.failover.ledger import ledger
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "ledger"]  # fixtures

SERVICE = "covey: 1\nfailover:\n  db:\n    replicated: {class: Ledger, key: main}\n"


def define(cluster, text=SERVICE, size=2):
    node = with_commands(cluster(size, controllers={"ledger": {}}))[1]
    return node, node.call("dcm", "cluster_apply", text=text, timeout=60).get("warnings")


def wait_for_sentence(node, text):
    """Return the result of `why`, once it says something."""
    return node.wait(text, lambda why: text in " ".join(why["explanation"]), ask=("failover", "why"), name="db")


def wait_until_complete(node):
    return node.wait(
        "all copies", lambda why: why["replication"]["degraded"] is False, ask=("failover", "why"), name="db"
    )


def takeovers(service):
    return [each["can_take_over"] for each in service["instances"]]


def wait_for_alerts(node, names):
    node.wait(f"the alerts {names}", lambda conditions: fired(conditions) == names, ask=("resources", "condition_ls"))


def fired(conditions):
    return {each["name"] for each in conditions if each["fired"] and each["name"].startswith("service-")}


def findings(node):
    return [(each["severity"], each["message"]) for each in node.call("failover", "findings")]


@pytest.mark.slow
@pytest.mark.extended
def test_a_broken_stream_is_an_alert_until_it_is_back_but_planned_work_is_not(ledger, cluster):
    ledger.create("n1", ["a"])
    node, _ = define(cluster, SERVICE + "conditions: {service-down: {for: 3s}, service-degraded: {for: 3s}}", size=3)
    why = wait_until_complete(node)
    assert "n2 has a replica, in sync, 0 bytes behind." in why["explanation"]
    assert takeovers(why) == [False] * 3  # The only registry server is on n1.

    node.call("failover", "move", name="db", to="n2", timeout=60)
    assert takeovers(wait_until_complete(node)) == [True, False, True]
    node.call("failover", "standby", name="n3", timeout=60)
    node.clock.advance("5s")
    assert ledger.copies["n3"].role == "stopped" and not fired(node.call("resources", "condition_ls"))

    ledger.cut.add("n1")
    why = wait_for_sentence(node, "commits wait, because they need 2 copies in sync and have 1")
    assert not ledger.write("n2", "b")
    assert ("error", f"the service db lacks copies: {why['reason']}") in findings(node)
    wait_for_alerts(node, {"service-down", "service-degraded"})

    node.call("failover", "unstandby", name="n3")
    why = wait_for_sentence(node, "n1 has a replica, not in sync, with an unknown lag: it is not streaming.")
    wait_for_alerts(node, {"service-degraded"})
    assert ledger.write("n2", "c") and why["reason"] == "no replica keeps up on n1"

    ledger.cut.clear()
    wait_for_alerts(node, set())
    node.call("failover", "pause", name="db", timeout=60)
    assert takeovers(wait_until_complete(node)) == [False] * 3
    node.call("failover", "resume", name="db", timeout=60)
    stopped = node.call("failover", "stop", name="db", timeout=60)["replication"]
    assert stopped["degraded"] is stopped["commits_wait"] is False


@pytest.mark.slow
def test_why_names_the_awaited_copy_and_the_command_that_gives_it_up(ledger, cluster):
    ledger.create("n2", ["a"])
    nodes = with_commands(cluster(3, controllers={"ledger": {}}))
    node = nodes[1]
    node.call("dcm", "cluster_apply", text=SERVICE + "    nodes: [n2, n3]\n", timeout=60)
    wait_until_complete(node)
    ledger.cut.add("n3")
    wait_for_sentence(node, "n3 has a replica, not in sync")
    nodes[2].call("dcm", "node_offline", wait=True, timeout=60)
    why = wait_for_sentence(node, "run `covey failover promote db --to n3 --accept-data-loss`")
    assert why["reason"].startswith("it waits for n2, since no other copy is in sync")
    assert "n2 has an instance whose role is unknown, in sync." in why["explanation"]
    assert why["replication"]["degraded"] is None
    assert node.call("failover", "promote", name="db", to="n3", timeout=60)["node"] == "n3"


@pytest.mark.slow
def test_no_loss_is_suggested_between_different_databases_and_undefine_warns(ledger, cluster):
    ledger.create("n1", ["ours"])
    ledger.create("n2", ["theirs"])
    node, _ = define(cluster)
    why = wait_for_sentence(node, "there are different databases on n1, n2")
    assert "--accept-data-loss" not in " ".join(why["explanation"])
    result = node.covey("failover", "undefine", "db", "--yes")
    assert result.code == 0 and "keep their replication settings" in result.err
    assert "the archive may lack its last part" in result.err


@pytest.mark.slow
def test_warnings_and_a_kept_database_are_reported(ledger, cluster):
    ledger.create("n1", ["ours"], "primary")
    ledger.create("n2", ["theirs"])
    ledger.copies["n1"].warnings = ("fsync is off: set it to on",)
    node, _ = define(cluster)
    kept = "its data is not a copy of this database, so it is kept; move it away to get a replica there"
    wait_for_sentence(node, f"n2 has a stopped instance, not in sync: {kept}.")
    wait_for_sentence(node, "Warning: the service db on n1: fsync is off: set it to on.")
    doctor = " ".join(each["message"] for each in node.call("dcm", "doctor", timeout=60))
    assert "the service db on n1: fsync is off" in doctor and f"the service db on n2: {kept}" in doctor


@pytest.mark.slow
def test_an_asynchronous_service_states_what_it_may_lose(ledger, cluster):
    ledger.Ledger.replication = "asynchronous"
    ledger.create("n1", ["a"])
    node, warnings = define(cluster, SERVICE.replace("main", "main, max_lag: 500") + "    fence: none\n")
    loss = "a failover may lose acknowledged writes: up to 500 bytes, besides those of the last 3 s"
    assert loss in " ".join(warnings)
    assert loss in " ".join(wait_until_complete(node)["explanation"])
    assert loss in " ".join(node.covey("failover", "ls", "-o", "table").out.split())
