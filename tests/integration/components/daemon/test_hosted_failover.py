"""An author's controller under failover, on the virtual clock of the `cluster` fixture."""

import subprocess
from collections.abc import Callable
from typing import Any

import psutil
import pytest
from covey.components.records.failover import MEMBERS
from covey.errors import Refused
from covey.testing import Clock, HostedCluster, clock, cluster
from support.failover.pumps import SERVICE, pumps, wait_for_state

__all__ = ["clock", "cluster", "pumps"]  # fixtures


@pytest.mark.slow
def test_a_service_starts_restarts_and_moves(pumps: Any, cluster: Callable[..., HostedCluster], clock: Clock) -> None:
    node = cluster(2, controllers={"pumps": {}})[1]
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    first = wait_for_state(node, "running")
    assert pumps.journal == [f"Start {first}"]
    assert not [each for each in psutil.process_iter(["cmdline"]) if str(node.state) in str(each.info["cmdline"])]

    pumps.running.clear()
    clock.advance("30s")
    assert wait_for_state(node, "running") == first
    assert pumps.journal[1:] == [f"Stop {first}", f"Start {first}"]

    (second,) = {"n1", "n2"} - {first}
    node.call("failover", "move", name="water", to=second, timeout=60)
    assert pumps.journal[3:] == [f"Stop {first}", f"Start {second}"]
    assert pumps.running == {second}


def test_a_failed_stop_blocks_the_service_and_kills_no_process(
    pumps: Any, cluster: Callable[..., HostedCluster]
) -> None:
    node = cluster(controllers={"pumps": {}})[1]
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    wait_for_state(node, "running")
    pumps.stuck.add("n1")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as bystander:
        node.call("failover", "stop", name="water", wait=False)
        wait_for_state(node, "blocked")
        assert bystander.poll() is None


@pytest.mark.slow
def test_renaming_a_standby_neither_interrupts_the_service_nor_crashes_the_component(
    pumps: Any, cluster: Callable[..., HostedCluster], clock: Clock, caplog: Any
) -> None:
    nodes = cluster(2, controllers={"pumps": {}})
    node = nodes[1]
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    owner = wait_for_state(node, "running")
    standby = 2 if owner == "n1" else 1

    node.call("dcm", "node_modify", number=standby, name="spare")
    clock.advance("15s")
    reports = node.call("registry", "ls", prefix=MEMBERS)["items"]
    assert {report["key"].removeprefix(MEMBERS) for report in reports} == {owner, "spare"}
    assert pumps.journal == [f"Start {owner}"]
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.slow
def test_a_rename_is_refused_while_failover_uses_the_name(pumps, cluster, clock) -> None:
    node = cluster(2, controllers={"pumps": {}})[1]
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    owner = wait_for_state(node, "running")
    (other,) = {"n1", "n2"} - {owner}
    node.call("failover", "standby", name=other, timeout=60)

    for name, reason in ((owner, "it runs the service water"), (other, "it is in standby")):
        with pytest.raises(Refused, match=f"{name} cannot be renamed safely: {reason}"):
            node.call("dcm", "node_modify", number=int(name[1]), name="renamed")
    assert node.call("dcm", "node_modify", number=int(owner[1]), name=owner)["name"] == owner
    clock.advance("15s")
    assert pumps.journal == [f"Start {owner}"]
