"""A replicated service on the virtual clock, judged by what its copies hold."""

import pytest
from covey.components.management.failover.component.shared_state import mirror
from covey.errors import CoveyError, Refused
from covey.testing import clock, cluster
from support.failover.flags import failover
from support.failover.ledger import ledger
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "ledger"]  # fixtures

SERVICE = "covey: 1\nfailover:\n  db:\n    replicated: {class: Ledger, key: main}\n"


def wait_until(node, holds):
    for _ in range(60):
        node.clock.advance("1s")
        if holds():
            return
    raise AssertionError(node.call("failover", "why", name="db"))


def waits_for(ledger, primary, *replicas):
    copy = ledger.copies[primary]
    return copy.role == "primary" and set(copy.wait_for) == {ledger.copies[each].data_id for each in replicas}


def define(cluster, text=SERVICE, size=3):
    node = with_commands(cluster(size, controllers={"ledger": {}}))[1]
    node.call("dcm", "cluster_apply", text=text, timeout=60)
    return node


@pytest.mark.slow
def test_a_database_is_adopted_cloned_and_moved_and_a_stale_copy_is_never_promoted(ledger, cluster):
    ledger.create("n2", ["a"], "primary")
    node = define(cluster)
    wait_until(node, lambda: waits_for(ledger, "n2", "n1", "n3"))
    assert ledger.write("n2", "b")

    node.clock.advance("1s")
    node.call("failover", "move", name="db", to="n3", timeout=60)
    wait_until(node, lambda: waits_for(ledger, "n3", "n1", "n2"))

    ledger.cut.add("n1")
    wait_until(node, lambda: waits_for(ledger, "n3", "n2"))
    assert ledger.write("n3", "c")
    with pytest.raises(Refused, match="may lack acknowledged writes"):
        node.call("failover", "move", name="db", to="n1", timeout=60)

    del ledger.copies["n3"]
    wait_until(node, lambda: ledger.copies["n2"].role == "primary")
    ledger.cut.clear()
    wait_until(node, lambda: waits_for(ledger, "n2", "n1", "n3"))
    assert [copy.rows for copy in ledger.copies.values()] == [["a", "b", "c"]] * 3

    with pytest.raises(CoveyError, match="cannot be added, removed or replaced"):
        node.call("dcm", "cluster_apply", text=SERVICE.replace("main", "other"), timeout=60)
    node.call("failover", "undefine", name="db", timeout=60)
    assert {copy.role for copy in ledger.copies.values()} == {"stopped"}


@pytest.mark.slow
def test_another_database_is_kept_and_writes_wait_for_a_second_copy(ledger, cluster):
    ledger.create("n1", ["ours"], "primary")
    ledger.create("n2", ["theirs"])
    ledger.cut.add("n3")
    node = define(cluster)
    wait_until(node, lambda: ledger.copies["n3"].upstream == "n1")
    assert not ledger.write("n1", "early")

    ledger.cut.clear()
    wait_until(node, lambda: waits_for(ledger, "n1", "n3"))
    assert ledger.write("n1", "late")
    assert (ledger.copies["n2"].role, ledger.copies["n2"].rows) == ("stopped", ["theirs"])


@pytest.mark.slow
def test_only_an_explicit_command_promotes_an_incomplete_copy(ledger, cluster):
    ledger.create("n1", ["a"])
    node = define(cluster, SERVICE + "    nodes: [n1, n2]\n", size=2)
    wait_until(node, lambda: waits_for(ledger, "n1", "n2"))
    with pytest.raises(Refused, match="without a loss"):
        node.call("failover", "promote", name="db", to="n2")
    ledger.cut.add("n2")
    wait_until(node, lambda: waits_for(ledger, "n1"))
    assert ledger.write("n1", "b")
    instances = failover(node, "ls")[0]["instances"]
    assert [(each["role"], each["in_sync"]) for each in instances] == [("primary", True), ("replica", False)]

    del ledger.copies["n1"]
    node.clock.advance("15s")
    assert ledger.copies["n2"].role == "replica"
    assert failover(node, "promote", "db", "--to", "n2", "--accept-data-loss")["node"] == "n2"
    wait_until(node, lambda: waits_for(ledger, "n2", "n1"))
    assert ledger.copies["n1"].rows == ["a"]


@pytest.mark.slow
def test_without_a_trusted_roster_the_most_recent_copy_is_promoted(ledger, cluster, monkeypatch):
    monkeypatch.setattr(mirror, "ROSTERS_KEY", "/app/rosters")  # Only a restore may delete the real key.
    monkeypatch.setattr(mirror, "MARKERS", (*mirror.MARKERS, mirror.ROSTERS_KEY))
    ledger.create("n1", ["a"])
    node = define(cluster, size=2)
    wait_until(node, lambda: waits_for(ledger, "n1", "n2"))
    node.call("failover", "stop", name="db", timeout=60)
    wait_until(node, lambda: {copy.role for copy in ledger.copies.values()} == {"stopped"})

    # As after a restore: n2 has since been the primary, and the restored roster does not know that.
    ledger.copies["n2"].rows.append("b")
    ledger.copies["n2"].term += 1
    node.call("registry", "delete", key=mirror.ROSTERS_KEY)
    assert node.call("failover", "start", name="db", timeout=60)["node"] == "n2"
    wait_until(node, lambda: waits_for(ledger, "n2", "n1"))
    assert [copy.rows for copy in ledger.copies.values()] == [["a", "b"]] * 2


@pytest.mark.slow
def test_a_move_loses_no_asynchronous_write_although_the_old_primary_restarts_slowly(ledger, cluster):
    ledger.Ledger.replication = "asynchronous"
    ledger.create("n1", ["a"])
    node = define(cluster, SERVICE + "    nodes: [n1, n2]\n    fence: none\n", size=2)
    wait_until(node, lambda: all(each["in_sync"] for each in node.call("failover", "ls")[0]["instances"]))
    ledger.loading.add("n1")
    stop_instance = ledger.Ledger.stop_instance
    acknowledged = []

    async def stop_after_a_last_write(self, resource):
        if self.node.name == "n1" and not acknowledged:
            ledger.cut.add("n2")
            acknowledged.append(ledger.write("n1", "b"))
        await stop_instance(self, resource)

    ledger.Ledger.stop_instance = stop_after_a_last_write
    node.call("failover", "move", name="db", to="n2", wait=False)
    node.clock.advance("6s")
    assert acknowledged == [True]
    assert [ledger.copies[each].role for each in ("n1", "n2")] == ["replica", "replica"]

    ledger.loading.clear()
    wait_until(node, lambda: ledger.copies["n1"].role == "primary")
    assert ledger.copies["n1"].rows == ["a", "b"]
