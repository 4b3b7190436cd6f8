"""Liveness in the simulator, one fault at a time: which nodes are removed, how fast, and that all agree.

COVEY_SIM_LONG=1, which `make sim MODEL=liveness` sets, runs more seeds and sizes.
"""

import os

import pytest
from covey.bus.sim.simulation import Link, Occurrence
from covey.components.liveness.messages import LeaveRequest, StatusRequest, ViewChanged
from covey.components.liveness.settings import Settings
from support.liveness.cluster import Cluster

LONG = "COVEY_SIM_LONG" in os.environ
SIZES = [3, 5, 10] if LONG else [3, 10]
SEEDS = [0, 1, 2, 3] if LONG else [2]
SINGLE_SERVER: tuple[int, ...] = ()
THREE_SERVERS = (1, 2, 3)
WITH_EACH_LOG = pytest.mark.parametrize("servers", [SINGLE_SERVER, THREE_SERVERS], ids=["one server", "three servers"])


def converged_cluster(seed: int, n: int, **options: object) -> Cluster:
    cluster = Cluster(seed, n, **options)  # type: ignore[arg-type]
    cluster.converge(5)
    return cluster


def removal_time(cluster: Cluster, number: int, within: float = 5.0) -> float:
    """Wait until every running node holds a view without that number; return how long it took."""
    alive = cluster.running()

    def is_removed() -> bool:
        return all(not cluster.machine(n).chain.boot_id(number) for n in alive)

    return cluster.world.eventually(is_removed, within, f"node {number} is out of every view")


@WITH_EACH_LOG
@pytest.mark.parametrize("n", [1, 2, *SIZES])
def test_a_cluster_boots_within_three_seconds_in_two_views(n: int, servers: tuple[int, ...]) -> None:
    for seed in range(3):
        cluster = Cluster(seed, n, servers=tuple(s for s in servers if s <= n))
        assert cluster.converge(3) < 3
        assert [len(view.members) for view in cluster.views.values()] == [n, n]


@pytest.mark.slow
@WITH_EACH_LOG
@pytest.mark.parametrize("n", SIZES)
def test_an_idle_cluster_keeps_its_view_and_quorum(n: int, servers: tuple[int, ...]) -> None:
    cluster = converged_cluster(1, n, servers=servers)
    cluster.world.run(200 / n)
    assert len(cluster.views) == 2 and cluster.departures() == []
    quorums = [event.body.quorate for event in cluster.world.published if isinstance(event.body, ViewChanged)]
    assert all(quorums)


@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("power", [False, True], ids=["killed", "power"])
def test_a_crashed_node_is_out_of_every_view_within_five_seconds(n: int, power: bool) -> None:
    worst = 0.0
    for seed in SEEDS:
        cluster = converged_cluster(seed, n)
        cluster.world.run(seed * 0.27)
        cluster.world.crash(n, power=power)
        worst = max(worst, removal_time(cluster, n))
        assert cluster.converge(1) <= 1
    assert worst <= (1.5 if not power else 5.0)


@pytest.mark.parametrize(("n", "dead"), [(3, 2), (5, 2), (5, 4), (10, 3), (10, 9)])
@pytest.mark.parametrize("power", [False, True], ids=["killed", "power"])
def test_nodes_that_die_together_leave_in_one_view(n: int, dead: int, power: bool) -> None:
    for seed in SEEDS:
        cluster = converged_cluster(seed, n)
        cluster.world.run(seed * 0.23)
        views = len(cluster.views)
        for number in range(n - dead + 1, n + 1):
            cluster.world.crash(number, power=power)
        for number in range(n - dead + 1, n + 1):
            removal_time(cluster, number)
        cluster.converge(1)
        assert len(cluster.views) == views + 1


@pytest.mark.slow
@pytest.mark.parametrize(("n", "dead"), [(12, 11), (15, 13), (20, 15), (30, 20), (30, 28)])
def test_most_of_a_large_cluster_can_die_at_once(n: int, dead: int) -> None:
    """Many of the dead nodes then have no live observer, and their missing votes would block the other removals."""
    for seed in SEEDS:
        cluster = converged_cluster(seed, n)
        for number in range(n - dead + 1, n + 1):
            cluster.world.crash(number, power=bool(seed % 2))
        cluster.converge(13)


@pytest.mark.parametrize("n", [3, 12, 30])
def test_a_leader_that_restarts_alone_lists_no_dead_nodes(n: int) -> None:
    """The last view in the log still lists all nodes."""
    for seed in SEEDS:
        cluster = converged_cluster(seed, n)
        for number in range(n, 0, -1):
            cluster.world.crash(number)
        before = len(cluster.world.published)
        cluster.world.start(1)
        cluster.world.run(1)
        status = cluster.world.ask(1, "liveness", StatusRequest())
        assert cluster.converge(6) > 3
        assert (status.result.view, status.result.quorate) == (None, False)
        events = [event.body for event in cluster.world.published[before:] if isinstance(event.body, ViewChanged)]
        assert {tuple(m.number for m in body.members) for body in events} == {(1,)}


@pytest.mark.slow
@pytest.mark.parametrize("n", [3, 12, 30])
def test_a_leader_that_restarts_with_live_members_does_not_wait_for_the_roll_call(n: int) -> None:
    for seed in SEEDS:
        cluster = converged_cluster(seed, n)
        cluster.world.restart(1)
        assert cluster.converge(6) < 1, "the other nodes kept running"
        for number in range(n, 0, -1):
            cluster.world.crash(number)
        for number in range(1, n + 1):
            cluster.world.start(number)
        assert cluster.converge(6) < 1, "all nodes crashed and restarted"


@pytest.mark.parametrize("n", SIZES)
def test_a_node_that_restarts_rejoins_with_a_new_boot_id(n: int) -> None:
    for seed in SEEDS:
        cluster = converged_cluster(seed, n)
        cluster.world.crash(2)
        cluster.world.run(seed * 0.8)
        cluster.world.start(2)
        cluster.converge(8)
        assert [boot_id for _, boot_id in cluster.departures()] == ["n2.1"]
        assert cluster.machine(2).boot_id == "n2.2"


@pytest.mark.parametrize("n", SIZES)
def test_a_restart_of_the_leader_removes_no_other_node(n: int) -> None:
    for seed in SEEDS:
        cluster = converged_cluster(seed, n)
        cluster.world.restart(1)
        cluster.converge(8)
        cluster.world.run(10)
        assert [boot_id for _, boot_id in cluster.departures()] == ["n1.1"]
        assert cluster.machine(2).chain.id[0] == 3, "a new epoch continues the old chain"


def test_a_restart_of_the_liveness_process_removes_no_node() -> None:
    for number in (1, 3):
        cluster = converged_cluster(2, 3)
        cluster.world.crash_service(number, "liveness")
        cluster.world.run(1.0)
        cluster.world.start_service(number, "liveness")
        cluster.converge(5)
        assert cluster.departures() == []
        views = [cluster.machine(n).chain.views for n in (1, 2, 3)]
        assert views[0] == views[1] == views[2]


@pytest.mark.parametrize("n", SIZES)
def test_a_cluster_whose_nodes_all_lose_power_recovers(n: int) -> None:
    cluster = converged_cluster(3, n)
    for number in range(1, n + 1):
        cluster.world.crash(number, power=True)
    cluster.world.run(5)
    for number in range(n, 0, -1):
        cluster.world.start(number)
    cluster.converge(10)
    assert cluster.machine(1).chain.views[0].id == (2, 1)


@pytest.mark.slow
@WITH_EACH_LOG
@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("one_way", [True, False], ids=["one-way", "both"])
def test_two_members_that_cannot_reach_each_other_both_stay(n: int, one_way: bool, servers: tuple[int, ...]) -> None:
    cluster = converged_cluster(4, n, servers=servers)
    primary = cluster.log.primary or 1
    a, b = [number for number in range(1, n + 1) if number != primary][:2]
    cluster.world.cut(a, b, one_way=one_way)
    cluster.world.run(200 / n)
    assert cluster.departures() == [] and len(cluster.views) == 2


@pytest.mark.slow
@pytest.mark.parametrize("n", SIZES)
def test_a_node_that_receives_nothing_loses_quorum_and_removes_nobody(n: int) -> None:
    cluster = converged_cluster(5, n)
    for other in range(1, n):
        cluster.world.cut(other, n, one_way=True)
    cluster.world.run(8.6)
    assert not cluster.machine(n).quorate and all(cluster.machine(m).quorate for m in range(1, n))
    cluster.world.run(10)
    assert cluster.departures() == []
    cluster.world.heal()
    cluster.converge(3)
    assert cluster.departures() == []


@pytest.mark.slow
@pytest.mark.parametrize("n", SIZES)
def test_twenty_percent_packet_loss_removes_no_healthy_node(n: int) -> None:
    for seed in SEEDS:
        cluster = Cluster(seed, n, link=Link(loss=0.2, duplicate=0.05, reorder=0.1))
        cluster.converge(15)
        cluster.world.run(300 / n)
        assert cluster.departures() == []
        cluster.world.crash(n, power=True)
        removal_time(cluster, n, within=9)


@pytest.mark.slow
@pytest.mark.parametrize("n", SIZES)
def test_a_pause_of_three_seconds_removes_no_node(n: int) -> None:
    for seed in SEEDS:
        for victim in (1, n):
            cluster = converged_cluster(seed, n)
            cluster.world.pause(victim)
            cluster.world.run(3)
            cluster.world.resume(victim)
            cluster.world.run(8)
            assert cluster.departures() == [] and cluster.is_converged()


@pytest.mark.parametrize("n", SIZES)
def test_a_node_that_pauses_for_long_is_removed_and_rejoins_after_a_delay(n: int) -> None:
    for seed in SEEDS:
        cluster = converged_cluster(seed, n)
        cluster.world.pause(n)
        removal_time_of_others(cluster, n)
        cluster.world.run(6)
        cluster.world.resume(n)
        assert cluster.converge(9) > 5, "it was removed while running, so its rejoin is delayed"
        assert [boot_id for _, boot_id in cluster.departures()] == [f"n{n}.1"]
        assert [event.what for event in cluster.world.notified if event.node == n] == ["joined", "removed", "joined"]


def removal_time_of_others(cluster: Cluster, number: int) -> float:
    def is_removed() -> bool:
        return all(not cluster.machine(n).chain.boot_id(number) for n in cluster.running() if n != number)

    return cluster.world.eventually(is_removed, 5, f"node {number} is out of every other node's view")


@pytest.mark.slow
@WITH_EACH_LOG
@pytest.mark.parametrize("n", SIZES)
def test_a_minority_commits_nothing_loses_quorum_and_rejoins(n: int, servers: tuple[int, ...]) -> None:
    """INV-27: the side without the registry quorum keeps its last view and reports that it is frozen."""
    for seed in SEEDS:
        cluster = converged_cluster(seed, n, servers=servers)
        minority = [n] if n == 3 else [n - 1, n]
        if servers and n == 3:
            minority = [next(s for s in (3, 2) if s != cluster.log.primary)]
        majority = [number for number in range(1, n + 1) if number not in minority]
        view_id = cluster.machine(minority[0]).chain.id
        cluster.world.partition(minority, majority)
        cluster.world.run(9)
        for number in minority:
            machine = cluster.machine(number)
            assert machine.chain.id == view_id and not machine.quorate
            request = cluster.world.ask(number, "liveness", StatusRequest())
            cluster.world.run(0.01)
            assert request.result.frozen
        assert all(cluster.machine(number).quorate for number in majority)
        assert [m.number for m in cluster.machine(majority[0]).chain.members] == majority
        cluster.world.run(20)
        cluster.world.heal()
        cluster.converge(30)


@pytest.mark.slow
def test_an_isolated_leader_is_replaced_and_removed() -> None:
    for seed in range(6):
        cluster = converged_cluster(seed, 5, servers=(1, 2, 3))
        old = cluster.log.primary
        cluster.world.partition([old], [n for n in range(1, 6) if n != old])
        cluster.world.run(12)
        majority = [n for n in range(1, 6) if n != old]
        views = [cluster.machine(n).chain.views for n in majority]
        assert all(v == views[0] for v in views) and views[0][-1].id[0] == 2
        assert [m.number for m in views[0][-1].members] == majority
        assert not cluster.machine(old).quorate
        cluster.world.heal()
        cluster.converge(10)


@pytest.mark.slow
@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("restarts", [1, 3], ids=["one restart", "three restarts"])
def test_the_cluster_converges_after_a_registry_restore(n: int, restarts: int) -> None:
    """Views continue from a lower number than the survivors hold, and departed nodes are briefly members again."""
    for seed in SEEDS:
        cluster = converged_cluster(seed, n, servers=(1,))
        backup = len(cluster.log.entries)
        for _ in range(restarts):
            cluster.world.restart(n)
            cluster.converge(10)
        cluster.world.crash(1)
        cluster.restore_log(backup)
        cluster.world.run(seed)
        cluster.world.start(1)
        cluster.converge(15)
        cluster.world.crash(2)
        removal_time(cluster, 2)
        cluster.converge(1)


@WITH_EACH_LOG
def test_a_graceful_leave_takes_effect_at_once(servers: tuple[int, ...]) -> None:
    cluster = converged_cluster(1, 3, servers=servers)
    leaver = 2 if cluster.log.primary != 2 else 3
    request = cluster.world.ask(leaver, "liveness", LeaveRequest())
    assert cluster.world.eventually(lambda: request.done, 1) < 0.5
    cluster.world.crash(leaver)
    removal_time(cluster, leaver, within=0.1)
    cluster.converge(1)
    assert [event.what for event in cluster.world.notified if event.node == leaver] == ["joined", "left"]


def test_a_node_publishes_each_view_once_from_its_first() -> None:
    cluster = converged_cluster(1, 5)
    cluster.world.crash(5)
    cluster.world.run(8)
    cluster.world.start(5)
    cluster.converge(5)
    for number in range(1, 5):
        events = [
            event.body
            for event in cluster.world.published
            if event.node == number and isinstance(event.body, ViewChanged)
        ]
        assert [body.id for body in events] == [view.id for view in cluster.machine(number).chain.views]
    late = [event.body for event in cluster.world.published if event.node == 5 and isinstance(event.body, ViewChanged)][
        -2:
    ]
    assert [(len(b.joined), len(b.left)) for b in late] == [(5, 0), (0, 0)]
    assert late[0].id[1] == len(cluster.views) - 1


def test_a_node_that_missed_many_views_catches_up() -> None:
    cluster = converged_cluster(1, 4)
    cluster.world.pause(4)
    for _ in range(3):
        for number in (2, 3):
            cluster.world.restart(number)
            cluster.world.run(3)
    cluster.world.resume(4)
    cluster.converge(10)
    chains = [cluster.machine(number).chain.views for number in range(1, 5)]
    assert all(chain == chains[0] for chain in chains) and len(chains[0]) > 8


def test_every_node_retains_a_bounded_number_of_views() -> None:
    cluster = converged_cluster(1, 3, settings=Settings(retained_views=6))
    for _ in range(6):
        cluster.world.restart(3)
        cluster.converge(8)
    assert all(len(cluster.machine(n).chain.views) == 6 for n in (1, 2, 3))
    assert len(cluster.views) > 12


def test_a_removed_node_notifies_its_dcm() -> None:
    notifications: list[Occurrence] = []
    cluster = converged_cluster(1, 3, rejoin=False)
    cluster.world.on_notify.append(notifications.append)
    cluster.world.pause(3)
    cluster.world.run(10)
    cluster.world.resume(3)
    cluster.world.run(3)
    assert [(event.node, event.what, event.body["boot_id"]) for event in notifications] == [(3, "removed", "n3.1")]
