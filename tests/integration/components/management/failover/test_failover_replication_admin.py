"""What commands refuse and alerts report when an administrator has damaged a replicated service."""

from contextlib import contextmanager

import pytest
from covey.errors import Refused
from covey.testing import clock, cluster
from support.failover.hosted_flags import start_flags
from support.failover.ledger import ledger
from support.failover.pumps import SERVICE as PUMP_SERVICE
from support.failover.pumps import pumps, wait_for_state
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "ledger", "pumps", "start_flags"]  # fixtures

SERVICE = "covey: 1\nfailover:\n  db:\n    replicated: {class: Ledger, key: main}\n"
QUICK_ALERTS = "conditions: {service-down: {for: 1s}, service-degraded: {for: 1s}}\n"


def wait_for(node, holds):
    return node.wait("the service to change", holds, ask=("failover", "why"), name="db")


def wait_until_complete(node):
    return wait_for(node, lambda why: why["state"] == "running" and why["replication"]["degraded"] is False)


def wait_for_alerts(node, *names):
    def fired(conditions):
        return {each["name"] for each in conditions if each["fired"] and each["name"].startswith("service-")}

    node.wait(f"the alerts {names}", lambda listed: fired(listed) == set(names), ask=("resources", "condition_ls"))


def define(ledger, cluster, text=SERVICE, size=3):
    ledger.create("n1", ["a"], "primary")
    node = with_commands(cluster(size, controllers={"ledger": {}}))[1]
    node.call("dcm", "cluster_apply", text=text, timeout=60)
    wait_until_complete(node)
    return node


def roles(ledger, size=3):
    return [ledger.copies[f"n{number}"].role for number in range(1, size + 1)]


@contextmanager
def fresh_typo(ledger, node, names):
    """Damage the files of some instances. Afterwards, wait until no node remembers that."""
    for name in names:
        ledger.copies[name].faults = {"unfit": "line 7 has a typo"}
    yield
    wait_for(node, lambda why: why["reason"].count("line 7 has a typo") == len(names))
    for name in names:
        ledger.copies[name].faults = {}
    wait_for(node, lambda why: "line 7 has a typo" not in why["reason"])


@pytest.mark.slow
def test_no_planned_stop_relies_on_an_instance_whose_files_would_not_load(ledger, cluster):
    node = define(ledger, cluster, SERVICE + QUICK_ALERTS)
    for copy in ledger.copies.values():
        copy.faults = {"unfit": "line 7 has a typo"}
    why = wait_for(node, lambda why: why["reason"].count("line 7 has a typo") == 3)
    assert [each["serves"] for each in why["instances"]] == [True] * 3
    wait_for_alerts(node, "service-degraded")
    commands = [("move", {"name": "db", "to": "n2"}), ("restart", {"name": "db"})]
    for method, arguments in [*commands, ("standby", {"name": "n1"}), ("standby", {"name": "n3"})]:
        with pytest.raises(Refused, match="line 7 has a typo"):
            node.call("failover", method, **arguments)
    assert roles(ledger) == ["primary", "replica", "replica"] and ledger.write("n1", "b")

    ledger.copies["n3"].faults = {}
    wait_for(node, lambda why: "n3" not in why["reason"])
    assert node.call("failover", "standby", name="n1", timeout=60)[0]["node"] == "n3"


@pytest.mark.slow
def test_a_planned_stop_sees_a_typo_that_was_made_just_before_it(ledger, cluster):
    node = define(ledger, cluster, size=2)
    commands = {"move": {"name": "db", "to": "n2"}, "restart": {"name": "db"}, "standby": {"name": "n1"}}
    for method, arguments in commands.items():
        with fresh_typo(ledger, node, ["n1", "n2"]), pytest.raises(Refused, match="line 7 has a typo"):
            node.call("failover", method, **arguments)
        assert roles(ledger, 2) == ["primary", "replica"]


@pytest.mark.slow
def test_the_loss_of_a_node_is_a_hazard_if_it_relies_on_an_unfit_instance(ledger, cluster):
    node = define(ledger, cluster)
    cases = [("n2 n3", "n1", ["move"]), ("n1", "n3", ["block_commits"]), ("n1 n2", "n1", []), ("n3", "n3", [])]
    for unfit, absent, hazards in cases:
        with fresh_typo(ledger, node, unfit.split()):
            effects = [each for each in node.call("failover", "predict", absent=[absent]) if each.get("is_hazard")]
        assert [each["action"] for each in effects] == hazards, unfit
        assert all("line 7 has a typo" in each["note"] for each in effects)


@pytest.mark.slow
def test_a_primary_on_which_nobody_can_commit_is_an_alert_and_stays(ledger, cluster):
    node = define(ledger, cluster, SERVICE + QUICK_ALERTS, size=2)
    ledger.copies["n1"].faults = {"refusing": "all connections are in use"}
    why = wait_for(node, lambda why: why["replication"]["commits_wait"])
    assert why["reason"] == "clients cannot commit, because all connections are in use"
    assert [each["serves"] for each in why["instances"]] == [False, True]
    wait_for_alerts(node, "service-down")
    assert node.call("failover", "ls")[0]["failures"] == 0 and roles(ledger, 2)[0] == "primary"


@pytest.mark.slow
def test_a_replica_runs_on_while_its_primary_cannot_stop_waiting_for_it(ledger, cluster):
    node = define(ledger, cluster)
    ledger.deaf.add("n1")
    node.call("failover", "standby", name="n3")
    wait_for(node, lambda why: "n1: its files do not load" in why["reason"])
    node.clock.advance("3s")
    assert roles(ledger)[2] == "replica" and ledger.write("n1", "b")

    ledger.cut.add("n3")
    why = wait_for(node, lambda why: why["replication"]["commits_wait"])
    assert "it cannot be told which replicas to wait for (its files do not load)" in why["reason"]
    ledger.deaf.clear()
    wait_for(node, lambda why: why["instances"][2]["role"] == "stopped")
    assert ledger.write("n1", "c")


@pytest.mark.slow
@pytest.mark.parametrize(("decides_first", "size"), [(True, 3), (False, 2)])
def test_an_admin_decides_about_a_copy_that_was_promoted_by_hand(ledger, cluster, decides_first, size):
    node = define(ledger, cluster, size=size)
    node.call("failover", "pause", name="db", timeout=60)
    ledger.copies["n1"].role = "stopped"
    second = ledger.copies["n2"]
    second.role, second.upstream, second.promoted_by_hand = "primary", "", True
    assert ledger.write("n2", "by hand")
    wait_for(node, lambda why: why["instances"][1]["role"] == "primary")
    with pytest.raises(Refused, match="promoted by hand"):
        node.call("failover", "resume", name="db", timeout=60)

    if decides_first:
        node.call("failover", "promote", name="db", to="n2", timeout=60)
        node.call("failover", "resume", name="db", timeout=60)
    else:
        node.call("failover", "resume", name="db", force=True, timeout=60)
        why = wait_for(node, lambda why: why["node"] == "n1" and "so it is kept" in why["reason"])
        assert "covey failover promote db --to n2 --accept-data-loss" in " ".join(why["explanation"])
        assert node.call("failover", "promote", name="db", to="n2", timeout=60)["node"] == "n2"
    assert wait_until_complete(node)["node"] == "n2"
    assert [copy.rows for copy in ledger.copies.values()] == [["a", "by hand"]] * size


@pytest.mark.slow
def test_a_primary_that_was_reverted_during_a_stop_follows_its_replica(ledger, cluster):
    node = define(ledger, cluster, size=2)
    assert ledger.write("n1", "b")
    node.call("failover", "stop", name="db", timeout=60)
    wait_for(node, lambda why: {each["role"] for each in why["instances"]} == {"stopped"})
    assert set(node.call("registry", "get", key="/failover/state/db")["value"]["roster"]["confirmed"].values()) == {2}
    ledger.copies["n1"].rows = ["a"]
    assert node.call("failover", "start", name="db", timeout=60)["node"] == "n2"
    wait_until_complete(node)
    assert [copy.rows for copy in ledger.copies.values()] == [["a", "b"]] * 2


@pytest.mark.slow
def test_a_running_replica_takes_new_settings_only_if_they_name_its_data(ledger, cluster):
    node = define(ledger, cluster)
    node.call("dcm", "cluster_apply", text="covey: 1\ncontrollers: {ledger: {options: {label: new}}}", timeout=60)
    wait_for(node, lambda why: "Warning: the service db on n2, n3: new." in why["explanation"])

    node.call("dcm", "cluster_apply", text="covey: 1\ncontrollers: {ledger: {options: {shelf: b}}}", timeout=60)
    wait_for(node, lambda why: "on n2, n3: its replica keeps its earlier settings" in " ".join(why["explanation"]))
    assert wait_until_complete(node) and ledger.write("n1", "b")
    assert not ledger.copies["n2b"].data_id and not ledger.copies["n3b"].data_id

    node.call("failover", "standby", name="n3", timeout=60)
    wait_for(node, lambda why: why["instances"][2]["role"] == "stopped")
    node.call("failover", "unstandby", name="n3")
    wait_for(node, lambda why: ledger.copies["n3b"].rows == ["a", "b"])


@pytest.mark.slow
def test_standby_does_not_promote_an_asynchronous_replica_that_lags(ledger, cluster):
    ledger.Ledger.replication = "asynchronous"
    node = define(ledger, cluster, SERVICE + "    nodes: [n1, n2]\n    fence: none\n", size=2)
    ledger.cut.add("n2")
    assert ledger.write("n1", "b")
    with pytest.raises(Refused, match="no replica of db has all of its writes"):
        node.call("failover", "standby", name="n1", timeout=60)
    assert roles(ledger, 2)[0] == "primary"

    ledger.cut.clear()
    wait_until_complete(node)
    assert node.call("failover", "standby", name="n1", timeout=60)[0]["node"] == "n2"
    assert ledger.copies["n2"].rows == ["a", "b"]


@pytest.mark.slow
def test_an_address_that_cannot_start_leaves_the_primary_running(ledger, start_flags):
    ledger.create("n1", ["a"], "primary")
    flags = start_flags(1, ledger={})
    node, refusal = flags.cluster[1], flags.folder / "refuse-start.n1.a"
    text = SERVICE + "    restarts: 0\n    resources: [{class: Flag, key: a}]\n    fence: none\n"
    refusal.touch()
    node.call("dcm", "cluster_apply", text=text, timeout=60)
    wait_for(node, lambda why: "an addition that has never worked" in why["reason"])
    term = ledger.copies["n1"].term
    refusal.unlink()
    node.call("failover", "clear", name="db")
    node.wait(
        "the address to have worked",
        lambda state: "Flag a" in state["value"].get("proven", ()),
        ask=("registry", "get"),
        key="/failover/state/db",
    )

    refusal.touch()
    (flags.folder / "on/n1.a").unlink()
    wait_for(node, lambda why: why["failures"] >= 2 and why["stalled"])
    assert (ledger.copies["n1"].role, ledger.copies["n1"].term) == ("primary", term)


@pytest.mark.slow
def test_a_primary_that_crashes_before_its_adoption_is_started_again(ledger, pumps, cluster):
    ledger.create("n1", ["a"], "primary")
    node = with_commands(cluster(2, controllers={"ledger": {}, "pumps": {}}))[1]
    node.call("dcm", "cluster_apply", text=PUMP_SERVICE, timeout=60)  # Failover starts with the first service.
    wait_for_state(node, "running")
    node.call("failover", "standby", name="n1", timeout=60)
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    wait_for(node, lambda why: "n1 has the most recent copy" in why["reason"])
    assert ledger.copies["n1"].role == "primary"

    ledger.copies["n1"].role = "stopped"
    node.clock.advance("5s")
    node.call("failover", "unstandby", name="n1", timeout=60)
    assert wait_until_complete(node)["node"] == "n1"
    assert ledger.copies["n2"].rows == ["a"]


@pytest.mark.slow
def test_a_stopped_database_is_started_although_another_resource_is_found_active(ledger, pumps, cluster):
    ledger.create("n1", ["a"])
    pumps.running.add("n1")
    node = with_commands(cluster(2, controllers={"ledger": {}, "pumps": {}}))[1]
    node.call(
        "dcm",
        "cluster_apply",
        text=SERVICE + "    resources: [{class: Pump, key: main}]\n    fence: none\n",
        timeout=60,
    )
    assert wait_until_complete(node)["node"] == "n1"
    assert pumps.running == {"n1"}


@pytest.mark.slow
def test_a_paused_database_is_down_only_if_nobody_can_commit(ledger, cluster):
    node = define(ledger, cluster, SERVICE + QUICK_ALERTS, size=2)
    # A slow first start fires the alert, and a pause would keep it from ending.
    node.clock.advance("5s")
    wait_for_alerts(node)
    node.call("failover", "pause", timeout=60)
    node.clock.advance("5s")
    wait_for_alerts(node)
    ledger.copies["n1"].faults = {"refusing": "all connections are in use"}
    wait_for_alerts(node, "service-down")
    assert node.call("failover", "why", name="db")["state"] == "paused"
