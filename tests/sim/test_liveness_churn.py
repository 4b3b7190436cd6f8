"""Removals that take several seconds to decide complete while other nodes keep changing the view."""

import pytest
from covey.components.liveness.messages import LeaveRequest
from covey.components.liveness.topology import observers
from support.liveness.cluster import Cluster

pytestmark = pytest.mark.slow

LEADER = 1


def start_churn(cluster: Cluster, number: int, period: float) -> None:
    """Let a node leave and join again in each period, which makes three views."""
    world = cluster.world

    def leave() -> None:
        world.ask(number, "liveness", LeaveRequest())
        world.after(period / 3, lambda: world.restart(number))
        world.after(period, leave)

    leave()


def observers_with_and_without(n: int, churning: int, subject: int) -> list[int]:
    """Return the nodes that observe `subject` whether or not `churning` is a member."""
    members = tuple(range(1, n + 1))
    others = tuple(number for number in members if number != churning)
    return sorted(set(observers(members)[subject]) & set(observers(others)[subject]))


def dispute(cluster: Cluster, n: int, subject: int) -> None:
    """Partition a member from the leader and from most of its observers, but too few to remove it at once."""
    stable = observers_with_and_without(n, n, subject)
    cluster.world.partition([subject], {LEADER, *stable[: len(observers(tuple(range(1, n + 1)))[subject]) * 7 // 10]})


@pytest.mark.parametrize(("n", "period"), [(8, 6.0), (8, 0.9), (16, 1.2)])
def test_a_disputed_member_is_removed_while_views_keep_changing(n: int, period: float) -> None:
    """Of 16 nodes, the leader does not observe the disputed one, so its own re-probe must outlast the views too."""
    cluster = Cluster(0, n)
    cluster.converge(5)
    ring = observers(tuple(range(1, n + 1)))
    subject = next((number for number in range(2, n) if LEADER not in ring[number]), 2)
    chain = cluster.machine(LEADER).chain
    dispute(cluster, n, subject)
    start_churn(cluster, n, period)

    seconds = cluster.world.eventually(lambda: not chain.boot_id(subject), 20, "the disputed member is removed")

    assert seconds > cluster.settings.dispute_timeout
    assert len(cluster.views) > 2 * seconds / period
    assert {member.number for member in chain.members} >= set(range(1, n)) - {subject}


def test_a_dispute_that_ends_between_views_removes_no_member() -> None:
    cluster = Cluster(0, 8)
    cluster.converge(5)
    chain = cluster.machine(LEADER).chain
    boot_id = chain.boot_id(2)
    start_churn(cluster, 8, 0.9)
    for _ in range(2):
        dispute(cluster, 8, 2)
        cluster.world.run(11)
        cluster.world.heal()
        cluster.world.run(2)
    assert chain.boot_id(2) == boot_id


def test_a_restarted_member_does_not_inherit_the_dispute() -> None:
    cluster = Cluster(0, 8)
    cluster.converge(5)
    dispute(cluster, 8, 2)
    cluster.world.run(12)
    cluster.world.crash(2, power=True)
    cluster.world.heal()
    cluster.world.start(2)
    cluster.converge(5)
    boot_id = cluster.machine(2).boot_id
    cluster.world.run(6)
    assert cluster.machine(LEADER).chain.boot_id(2) == boot_id


def test_members_whose_observers_died_too_are_removed_while_views_keep_changing() -> None:
    """Only the leader's roll call finds them, and it takes longer than a view lasts."""
    cluster = Cluster(0, 20)
    cluster.converge(5)
    chain = cluster.machine(LEADER).chain
    start_churn(cluster, 20, 1.2)
    for number in range(2, 20):
        cluster.world.crash(number, power=True)
    cluster.world.eventually(
        lambda: {member.number for member in chain.members} <= {LEADER, 20}, 20, "the dead members are removed"
    )
