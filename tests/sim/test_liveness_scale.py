"""Large clusters: complete state machines with thirty nodes, and the sparse model with up to a thousand.

`make sim MODEL=liveness` runs ten thousand. Healthy nodes must stay, simultaneous failures must share one view, and the
traffic per node must not grow with the cluster.
"""

from collections import Counter
from typing import Any

import pytest
from covey.bus.machine import Effect, Send
from covey.components.liveness.messages import Heartbeat, HeartbeatAck, ViewsAnnounced
from support.liveness.cluster import Cluster
from support.liveness.scale import SCENARIOS


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_a_fault_removes_exactly_the_failed_nodes(name: str) -> None:
    for n in (10, 30, 100) if name != "one of two networks dead" else (10, 40):
        SCENARIOS[name](n)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", ["10 % killed", "10 % without power", "1 % with 80 % loss", "slow observers"])
def test_a_thousand_nodes_remove_failed_nodes_within_ten_seconds(name: str) -> None:
    results = SCENARIOS[name](1000)
    assert results.get("after", 0.0) <= 10


@pytest.mark.slow
def test_thirty_nodes_have_bounded_traffic_and_remove_three_crashed_ones() -> None:
    cluster = Cluster(1, 30)
    cluster.world.run(3)
    assert cluster.is_converged()
    traffic: Counter[int] = Counter()

    def count_messages(number: int, service: str, input: Any, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send) and isinstance(effect.message, Heartbeat | HeartbeatAck | ViewsAnnounced):
                traffic[number] += 1
                traffic[-effect.to.node] += 1  # Received messages are counted under the negated node number.

    cluster.world.on_step.append(count_messages)
    cluster.world.run(3)
    cluster.world.on_step.remove(count_messages)
    busiest = max(traffic[n] + traffic[-n] for n in range(1, 31))
    assert busiest <= 45 * 3, f"{busiest / 3} messages a second"
    views = len(cluster.views)
    for number in range(28, 31):
        cluster.world.crash(number, power=number % 2 == 0)
    cluster.world.run(5)
    assert cluster.is_converged() and len(cluster.views) <= views + 2
    assert len(cluster.departures()) == 3


@pytest.mark.slow
def test_a_partitioned_half_is_removed_and_loses_quorum() -> None:
    """Leader contact and its age are relayed to members that never probe the leader."""
    cluster = Cluster(3, 24, servers=(1, 2, 3))
    cluster.world.run(4)
    assert cluster.is_converged()
    cluster.world.run(10)
    assert all(cluster.machine(n).quorate for n in cluster.running())
    cluster.world.partition(range(13, 25), range(1, 13))
    cluster.world.run(9)
    leader = cluster.log.primary
    side = range(1, 13) if leader <= 12 else range(13, 25)
    assert [m.number for m in cluster.machine(leader).chain.members] == list(side)
    assert not any(cluster.machine(n).quorate for n in range(1, 25) if n not in side)
    cluster.world.heal()
    cluster.converge(30)
    assert not [event for event in cluster.world.notified if event.node in side and event.what == "removed"]
