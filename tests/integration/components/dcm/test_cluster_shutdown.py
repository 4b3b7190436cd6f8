"""`cluster offline` with failover services, judged by what the resources and the fence devices were asked to do."""

import asyncio
import json

import pytest
from covey.components.dcm.membership import shutdown
from covey.components.dcm.membership.shutdown import Shutdown
from covey.errors import Busy, Failed
from covey.testing import clock, cluster
from support.failover.devices import Devices
from support.failover.ledger import ledger
from support.failover.pumps import SERVICE, pumps, wait_for_state
from support.nodes.hosted_commands import three_servers, with_commands

__all__ = ["clock", "cluster", "ledger", "pumps"]  # fixtures

pytestmark = pytest.mark.slow


def apply(node, text):
    node.call("dcm", "cluster_apply", text=text, timeout=60)


def take_offline(node):
    """Return the errors and the warnings."""
    results = node.call("dcm", "cluster_offline", timeout=120)
    assert results[-1]["name"] == node.name
    node.wait("the node to leave", lambda status: status["node_state"] == "offline")
    errors = [result["error"]["message"] for result in results if result["error"]]
    return errors, [warning for result in results for warning in result.get("warnings", ())]


def bring_online(*nodes):
    for node in nodes:
        node.call("dcm", "node_online")
    for node in nodes:
        node.wait("failover", bool, ask=("failover", "ls"))


@pytest.mark.extended
def test_a_slow_service_stops_in_place_and_a_late_owner_is_not_fenced(pumps, cluster, tmp_path):
    first, second, third = three_servers(cluster, "pumps")
    devices = Devices(tmp_path)
    fencing = {"pdu": devices.entry("pdu", ["n1", "n2", "n3"], after="0s")}
    apply(first, f"{SERVICE}    nodes: [n1, n2, n3]\nfencing: {json.dumps(fencing)}\n")
    wait_for_state(first, "running")
    first.call("failover", "move", name="water", to="n3", timeout=60)
    pumps.slow_to_stop.add("n3")
    pumps.journal.clear()

    assert take_offline(third) == ([], [])
    assert pumps.journal == ["Stop n3"]
    pumps.slow_to_stop.clear()
    bring_online(first, second, third)
    assert wait_for_state(first, "running") == "n3", "it returns to where it ran, not to the first of its nodes"

    assert take_offline(first) == ([], [])
    bring_online(first, second)
    assert wait_for_state(first, "running") == "n1"
    assert pumps.journal == ["Stop n3", "Start n3", "Stop n3", "Start n1"]
    assert devices.calls == []
    stops = [event["detail"] for event in first.call("failover", "history") if event["event"] == "stopped"]
    assert [detail.partition("because ")[2] for detail in stops[-2:]] == ["the cluster was taken offline"] * 2
    assert not first.call("resources", "condition_show", name="service-down")["records"]


@pytest.mark.parametrize("step", ["_wait_for_services", "_take_nodes_offline"])
def test_cluster_online_is_refused_until_an_abandoned_shutdown_has_ended(pumps, cluster, monkeypatch, step):
    first, second = with_commands(cluster(2, controllers={"pumps": {}}))
    apply(first, f"{SERVICE}    nodes: [n2, n1]\n")
    wait_for_state(first, "running")
    reached, released, original = asyncio.Event(), asyncio.Event(), getattr(Shutdown, step)

    async def held(self, status):
        reached.set()
        await released.wait()
        return await original(self, status)

    monkeypatch.setattr(Shutdown, step, held)
    caller = first.clock.loop.create_task(first.bus.call("dcm", "cluster_offline", timeout=120))
    first.run(reached.wait())
    caller.cancel()
    for node, method in ((second, "cluster_online"), (first, "cluster_online"), (first, "node_online")):
        with pytest.raises(Busy, match="n1 is still taking the cluster offline"):
            node.call("dcm", method)

    released.set()
    first.wait("the node to leave", lambda status: status["node_state"] == "offline")
    assert [result["error"] for result in second.call("dcm", "cluster_online")] == [None, None]
    first.wait("failover", bool, ask=("failover", "ls"))
    assert wait_for_state(first, "running") == "n2"


def test_all_instances_of_a_database_stop_and_none_is_promoted(ledger, cluster):
    ledger.create("n2", ["a"], "primary")
    first, second, third = three_servers(cluster, "ledger")
    apply(first, "covey: 1\nfailover:\n  db:\n    replicated: {class: Ledger, key: main}\n")
    first.wait("three copies", lambda rows: rows[0]["replication"]["degraded"] is False, ask=("failover", "ls"))
    term = ledger.copies["n2"].term

    third.call("dcm", "node_offline", wait=True, timeout=60)
    assert take_offline(third) == ([], []), "an offline node has another one coordinate"
    assert [(ledger.copies[name].role, ledger.copies[name].term) for name in ("n1", "n2")] == [("stopped", term)] * 2

    bring_online(first, second, third)
    first.wait("a primary", lambda rows: rows[0]["state"] == "running", ask=("failover", "ls"))
    assert ledger.copies["n2"].role == "primary"


def test_paused_and_stuck_services_and_a_missing_quorum_are_reported(pumps, cluster):
    first, second = with_commands(cluster(2, controllers={"pumps": {}}))
    apply(first, f"{SERVICE}    nodes: [n2, n1]\n")
    assert wait_for_state(first, "running") == "n2"
    first.call("failover", "pause", timeout=60)
    assert take_offline(first) == ([], ["water is paused, so it keeps running on n2"])
    assert pumps.running == {"n2"}
    assert "no quorum" in take_offline(second)[1][0]

    bring_online(first, second)
    first.call("failover", "resume", timeout=60)
    wait_for_state(first, "running")
    pumps.stuck.add("n2")
    (error,), warnings = take_offline(first)
    assert "the stop of water failed on n2" in error and not warnings
    assert pumps.running == {"n2"}


def test_a_cluster_is_not_deleted_while_a_stop_has_failed(pumps, cluster):
    first, second = with_commands(cluster(2, controllers={"pumps": {}}))
    apply(first, f"{SERVICE}    nodes: [n2, n1]\n")
    assert wait_for_state(first, "running") == "n2"
    pumps.stuck.add("n2")
    with pytest.raises(Failed, match="the stop of water failed on n2"):
        first.call("dcm", "cluster_undefine", which="test", force=True, timeout=120)
    assert [len(node.call("dcm", "cluster_ls")) for node in (first, second)] == [1, 1]

    pumps.stuck.clear()
    pumps.running.clear()
    first.call("failover", "clear", name="water", timeout=60)
    erased = first.call("dcm", "cluster_undefine", which="test", force=True, timeout=120)["nodes"]
    assert [node["erased"] for node in erased] == [True, True] and not pumps.running


def test_the_deletion_of_an_offline_cluster_names_the_service_that_it_abandons(pumps, cluster):
    first, _ = with_commands(cluster(2, controllers={"pumps": {}}))
    apply(first, f"{SERVICE}    nodes: [n2, n1]\n")
    assert wait_for_state(first, "running") == "n2"
    first.call("failover", "pause", timeout=60)
    take_offline(first)
    (warning,) = first.call("dcm", "cluster_undefine", which="test", force=True, timeout=120)["warnings"]
    assert warning.startswith("n2: ") and warning.endswith("water")
    assert pumps.running == {"n2"}


def test_the_deletion_of_a_cluster_warns_if_no_stop_could_be_confirmed(pumps, cluster, monkeypatch):
    async def fail(self, status):
        return "no response"

    (node,) = with_commands(cluster(1, controllers={"pumps": {}}))
    apply(node, SERVICE)
    wait_for_state(node, "running")
    monkeypatch.setattr(Shutdown, "_read_remainders", fail)
    monkeypatch.setattr(shutdown, "STALL_TIMEOUT_SECONDS", 1)
    warnings = node.call("dcm", "cluster_undefine", which="test", timeout=120)["warnings"]
    assert warnings == ["it is unknown whether the failover services have stopped: no response"]


def test_services_start_again_if_a_shutdown_ends_halfway(pumps, cluster, monkeypatch):
    first, _ = with_commands(cluster(2, controllers={"pumps": {}}))
    apply(first, f"{SERVICE}    nodes: [n2, n1]\n")
    wait_for_state(first, "running")

    async def interrupt(*_):
        raise asyncio.CancelledError

    with monkeypatch.context() as patch:
        patch.setattr(Shutdown, "_take_nodes_offline", interrupt)
        first.run(asyncio.wait([first.clock.loop.create_task(first.bus.call("dcm", "cluster_offline", timeout=5))]))
    assert not pumps.running
    assert wait_for_state(first, "running") == "n2"
