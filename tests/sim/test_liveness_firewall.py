"""Liveness in the simulator when a firewall blocks one transport in one direction, on the primary or elsewhere."""

import pytest
from covey.bus.sim.nemesis import Nemesis
from covey.components.liveness.failure_detector import FailureDetector
from covey.components.liveness.machine import LivenessMachine
from support.liveness.cluster import Cluster


def converged_cluster(n, servers=(1, 2, 3), seed=1):
    cluster = Cluster(seed, n, servers=servers, networks=1)
    cluster.converge(5)
    cluster.world.run(3)  # Every peer has acknowledged a datagram by then.
    return cluster


def run_with_firewall(n, primary, transport, direction, servers=(1, 2, 3)):
    cluster = converged_cluster(n, servers)
    leader = cluster.log.primary or 1
    cluster.world.block(leader if primary else leader % n + 1, transport, direction)
    cluster.world.run(25)
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["in", "out"])
@pytest.mark.parametrize("primary", [True, False], ids=["primary", "other"])
@pytest.mark.parametrize(("n", "servers"), [(2, ()), (3, ()), (3, (1, 2, 3)), (13, (1, 2, 3))])
def test_blocked_udp_removes_nobody_and_keeps_quorum(n, servers, primary, direction):
    cluster = run_with_firewall(n, primary, "udp", direction, servers)
    assert cluster.departures() == []
    assert all(event.body.quorate for event in cluster.world.published if event.what == "liveness.view")


@pytest.mark.parametrize("direction", ["in", "out"])
@pytest.mark.parametrize("primary", [True, False], ids=["primary", "other"])
def test_blocked_tcp_removes_nobody(primary, direction):
    assert run_with_firewall(3, primary, "tcp", direction).departures() == []


def test_a_node_that_crashes_while_udp_is_blocked_is_still_removed():
    cluster = run_with_firewall(3, True, "udp", "in")
    victim = cluster.log.primary % 3 + 1
    cluster.world.crash(victim, power=True)
    cluster.converge(6)
    assert [boot_id.partition(".")[0][1:] for _, boot_id in cluster.departures()] == [str(victim)]


def block_all_input_of_the_primary(n):
    cluster = converged_cluster(n)
    primary = cluster.log.primary
    cluster.world.block(primary, "udp", "in")
    cluster.world.block(primary, "tcp", "in")
    cluster.world.run(25)
    return primary, {int(boot_id.partition(".")[0][1:]) for _, boot_id in cluster.departures()}, cluster


@pytest.mark.slow
@pytest.mark.parametrize("n", [3, 5, 13])
def test_a_primary_that_receives_nothing_resigns_and_removes_nobody(n):
    primary, removed, cluster = block_all_input_of_the_primary(n)
    assert removed <= {primary} and cluster.log.primary != primary
    assert [number for number in cluster.running() if not cluster.machine(number).quorate] == [primary]


def test_without_the_isolation_check_such_a_primary_removes_healthy_nodes(monkeypatch):
    monkeypatch.setattr(LivenessMachine, "_resign_if_isolated", lambda self: False)
    primary, removed, _ = block_all_input_of_the_primary(3)
    assert removed == {1, 2, 3} - {primary}


def test_without_probes_over_the_bus_blocked_udp_removes_a_healthy_node(monkeypatch):
    monkeypatch.setattr(FailureDetector, "needs_bus_probe", lambda self, number: False)
    assert run_with_firewall(3, False, "udp", "out").departures()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_udp_faults_remove_nobody(seed):
    cluster = converged_cluster(3 + seed, seed=seed)
    Nemesis(cluster.world, 40, ["udp"], gap=4, most=20)
    cluster.world.run(41)
    cluster.converge(5)
    assert cluster.departures() == [] and any(text.startswith("block") for _, text in cluster.world.faults)
