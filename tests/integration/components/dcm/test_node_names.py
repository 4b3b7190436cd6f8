"""What happens to settings and services when their node is undefined, renamed or replaced."""

import json

import pytest
from covey.components.management.diagnostics.doctor import settings_limits
from covey.components.management.failover.component import rpc
from covey.components.records.registry_keys import FORMER_NAMES_PREFIX
from covey.components.sections import node_names
from covey.errors import InvalidFile, NodeOnline, NotFound, Refused
from covey.testing import clock, cluster
from support.failover.devices import Devices
from support.failover.ledger import ledger
from support.failover.pumps import SERVICE, pumps, wait_for_state
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "ledger", "pumps"]  # fixtures

pytestmark = pytest.mark.slow


def apply(node, **sections):
    return node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, **sections}), timeout=60)


def settings(directory, edition, name="n2"):
    """Return entries of three sections that name only one node. Each edition changes all of them."""
    values = {"Path": str(directory / "motd"), "Content": f"edition {edition}"}
    return {
        "resources": {
            "motd": {"class": "File", "nodes": [name], "values": values, "per_node": {name: {"Mode": "0600"}}}
        },
        "failover": {
            "water": {
                "resources": [{"class": "Pump", "key": "main"}],
                "nodes": [name],
                "restarts": edition,
                "fence": "none",
            }
        },
        "fencing": {"bmc": Devices(directory).entry("bmc", [name], level=edition)},
    }


def former_names(node):
    return [each["message"] for each in node.call("dcm", "doctor", timeout=60) if each["code"] == "doctor.former_name"]


def test_doctor_warns_before_the_settings_reach_a_limit(pumps, cluster, tmp_path, monkeypatch):
    (node,) = with_commands(cluster(1, controllers={"pumps": {}, "file": {}}))
    apply(node, **settings(tmp_path, 1, "n1") | {"fencing": {}})
    wait_for_state(node, "running")
    monkeypatch.setattr(settings_limits, "MAX_DECLARATIONS", 1)
    monkeypatch.setattr(rpc, "MAX_SERVICES", 1)
    assert [each["message"] for each in node.call("dcm", "doctor", timeout=60) if each["code"] == "doctor.limit"] == [
        "declarations are at 100% of their limit: 1 of 1",
        "failover services are at 100% of their limit: 1 of 1",
    ]


def test_the_name_of_an_undefined_node_blocks_no_edit_and_no_rollback_and_means_no_node(
    pumps, cluster, tmp_path, monkeypatch
):
    first, _ = with_commands(cluster(2, controllers={"pumps": {}, "file": {}}))
    version = apply(first, **settings(tmp_path, 1))["current_version"]
    wait_for_state(first, "running")
    first.call("resources", "condition_silence", seconds=3600, reason="it is broken", of_node=2)
    assert "resources.motd.per_node" in first.call("dcm", "node_uses", number=2)["warnings"][0]
    assert former_names(first) == []
    first.call("dcm", "node_undefine", number=2, timeout=60)
    (tmp_path / "motd").unlink()

    warnings = apply(first, **settings(tmp_path, 2))["warnings"]
    assert sum("n2 is no longer a node" in warning for warning in warnings) == 3
    (finding,) = former_names(first)
    assert all(field in finding for field in ("resources.motd.nodes", "failover.water.nodes", "fencing.bmc.nodes"))
    assert first.call("resources", "condition_silences") == []
    first.clock.advance("20s")
    assert not (tmp_path / "motd").exists() and not pumps.running
    assert "no longer a node" in first.call("failover", "why", name="water")["reason"]
    assert first.call("resources", "rollout_status")["state"] == "complete"
    assert first.call("dcm", "cluster_drift", timeout=60)["clean"]

    with pytest.raises(InvalidFile, match="there is no node named 'n7'"):
        apply(first, **settings(tmp_path, 3, "n7"))
    apply(first, **settings(tmp_path, 3, "n1"))
    apply(first, **settings(tmp_path, 4, "n2"))

    # An earlier release has recorded no former name.
    monkeypatch.setattr(node_names, "FORMER_NAMES_PREFIX", f"{FORMER_NAMES_PREFIX}nothing/")
    apply(first, **settings(tmp_path, 5, "n2"))
    apply(first, **settings(tmp_path, 6, "n1"))
    assert first.call("dcm", "cluster_rollback", version=version, timeout=60)["changed"]


def test_a_node_that_may_run_a_service_is_not_replaced_and_is_undefined_only_with_a_warning(pumps, cluster):
    first, second = with_commands(cluster(2, controllers={"pumps": {}}))
    first.call("dcm", "cluster_apply", text=f"{SERVICE}    nodes: [n2, n1]\n", timeout=60)
    assert wait_for_state(first, "running") == "n2"
    assert first.call("dcm", "node_uses", number=2)["hazards"] == []
    first.call("failover", "pause", timeout=60)
    refused = first.covey("node", "undefine", "n2", "--yes", "--if-safe")
    assert refused.code == 5 and "the paused service water would run on outside the cluster" in refused.err

    with pytest.raises(NodeOnline):
        first.call("dcm", "node_replace", number=2)
    second.call("dcm", "node_offline", wait=True, timeout=60)
    first.wait("n2 to leave the view", lambda status: status["view"]["members"] == [1])
    with pytest.raises(Refused, match="has not confirmed the stop of water"):
        first.call("dcm", "node_replace", number=2)
    first.clock.advance("5s")
    first.call("failover", "clear", name="water", force=True)
    with pytest.raises(NotFound, match="no host is waiting"):
        first.call("dcm", "node_replace", number=2, timeout=60)


def test_a_replica_keeps_its_node_from_being_renamed_and_is_not_counted_once_that_is_undefined(ledger, cluster):
    ledger.create("n1", ["a"], "primary")
    first = with_commands(cluster(3, controllers={"ledger": {}}))[1]
    apply(first, failover={"db": {"replicated": {"class": "Ledger", "key": "main"}}})
    first.wait("three copies", lambda rows: rows[0]["replication"]["degraded"] is False, ask=("failover", "ls"))
    with pytest.raises(Refused, match="it has a replica of db"):
        first.call("dcm", "node_modify", number=3, name="other")

    apply(first, failover={"db": {"replicated": {"class": "Ledger", "key": "main"}, "nodes": ["n1", "n2", "n3"]}})
    first.call("dcm", "node_undefine", number=3, timeout=60)
    only_n2 = {ledger.copies["n2"].data_id}
    first.wait("commits not to wait for n3", lambda _: set(ledger.copies["n1"].wait_for) == only_n2)


def test_a_host_that_has_joined_beside_its_predecessor_is_told_how_to_get_the_name(cluster):
    first, second = with_commands(cluster(2))
    first.call("dcm", "node_modify", number=1, name="n2-1")
    second.call("dcm", "node_offline", wait=True, timeout=60)
    first.wait("n2 to leave the view", lambda status: status["view"]["members"] == [1])
    with pytest.raises(NotFound) as caught:
        first.call("dcm", "node_replace", number=2, timeout=60)
    assert "`covey node undefine n2` and `covey node modify n2-1 --name n2`" in caught.value.hint
    first.call("dcm", "node_undefine", number=2, timeout=60)
    assert first.covey("node", "modify", "n2-1", "--name", "n2").code == 0
