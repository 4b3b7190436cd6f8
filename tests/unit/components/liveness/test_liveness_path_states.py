"""Path states as seen from both ends, re-probes, and the rejoin back-off."""

import pytest
from covey.bus.machine import Send
from covey.components.interfaces.liveness import PathObservation
from covey.components.liveness.backoff import RejoinBackoff
from covey.components.liveness.messages import (
    Adapters,
    Alert,
    JoinDelayed,
    ObservationsRequest,
    RejoinDelay,
    Reprobe,
    StatusRequest,
    Suspect,
)
from covey.components.liveness.path_states import merge_reports, state_of
from covey.components.liveness.settings import Settings
from support.liveness.cluster import Cluster
from support.liveness.stepper import NodeStepper

EAST = "10.1.0.0/16"
NETWORKS = {EAST: {1: "10.1.0.1", 2: "10.1.0.2"}}
ADAPTERS = Adapters(tuple((n, (f"10.1.0.{n}/16", f"10.2.0.{n}/16")) for n in range(1, 5)))


def observation(number: int, acknowledged: bool | None, received: bool, rtt: float | None = None) -> PathObservation:
    return PathObservation(number, EAST, f"10.1.0.{number}", acknowledged, received, rtt)


def states(reports: dict[int, list[PathObservation]]) -> list[tuple[int, str, bool | None]]:
    rows = merge_reports(reports, NETWORKS)
    assert [(row.from_, row.to) for row in rows] == [("10.1.0.1", "10.1.0.2"), ("10.1.0.2", "10.1.0.1")]
    return [(row.from_node, row.state, row.arrives) for row in rows]


def test_the_reports_of_both_ends_are_merged() -> None:
    both = {1: [observation(2, True, True, 0.001)], 2: [observation(1, True, True)]}
    assert states(both) == [(1, "ok", True), (2, "ok", True)]
    assert [row.rtt_ms for row in merge_reports(both, NETWORKS)] == [1.0, None]
    one_way = {1: [observation(2, False, True)], 2: [observation(1, False, False)]}
    assert states(one_way) == [(1, "one-way", False), (2, "one-way", True)]
    cut = {1: [observation(2, False, False)], 2: [observation(1, False, False)]}
    assert states(cut) == [(1, "down", False), (2, "down", False)]


def test_one_report_determines_as_much_of_the_state_as_it_can() -> None:
    assert states({1: [observation(2, True, True)]})[0] == (1, "ok", True)
    assert states({1: [observation(2, False, False)]})[0] == (1, "down", False)
    assert states({1: [observation(2, None, True)]}) == [(1, "unknown", None), (2, "unknown", True)]
    assert [state_of(*pair) for pair in ((None, None), (True, False), (None, False))] == ["unknown", "one-way", "down"]


def test_a_node_reports_its_observations_per_network() -> None:
    node = NodeStepper(2)
    node.feed(ADAPTERS)
    node.set_primary(1, 1)
    node.announce(node.make_view(1, 2, 3))
    node.advance_with_acks(1.5, 1, 3, leader_epoch=1)
    node.take_effects()
    node.request(ObservationsRequest())
    (observations,) = node.replies()
    assert [(item.number, item.network, item.address, item.answers, item.heard) for item in observations] == [
        (n, network, network.replace("0.0/16", f"0.{n}"), True, True)
        for network in ("10.1.0.0/16", "10.2.0.0/16")
        for n in (1, 3)
    ]
    node.advance(6)
    node.take_effects()
    node.request(ObservationsRequest())
    assert not any(item.answers or item.heard for item in node.replies()[0])
    alert = next_alert(node)
    assert alert.suspects == tuple(Suspect(n, network) for n in (1, 3) for network in ("10.1.0.0/16", "10.2.0.0/16"))


def next_alert(node: NodeStepper) -> Alert:
    node.advance(1.1)
    alert: Alert = node.sent(Alert, to=1)[-1]
    return alert


def test_after_a_pause_a_node_reprobes_only_for_the_leader_and_is_unsure() -> None:
    node = NodeStepper(2)
    node.set_primary(1, 1)
    node.announce(node.make_view(1, 2, 3, 4))
    node.advance_with_acks(1, 1, 3, 4, leader_epoch=1)
    node.pause(3)
    node.receive(1, Reprobe((1, 1), 3))
    node.receive(3, Reprobe((1, 1), 4))
    node.advance_with_acks(1.2, 1, 4, leader_epoch=1)
    assert node.sent(Alert, to=1)[-1] == Alert("b2", (1, 1), (Suspect(3),), unsure=True)


@pytest.mark.parametrize("runs_services", [False, True])
def test_only_a_node_that_runs_services_rejoins_without_a_delay(runs_services: bool) -> None:
    cluster = Cluster(1, 3)
    cluster.converge(5)
    cluster.world.partition([3], [1, 2])
    cluster.world.run(6)
    cluster.world.heal()
    cluster.world.run(2)
    cluster.machine(3).runs_services = runs_services
    cluster.world.run(2)
    assert bool(cluster.machine(1).chain.boot_id(3)) == runs_services


def test_status_shows_the_remaining_rejoin_delay() -> None:
    node = NodeStepper(2)
    node.set_primary(1, 1)
    node.receive(1, JoinDelayed("b2", 4.5))
    node.receive(1, JoinDelayed("other", 99.0))
    node.take_effects()
    node.request(StatusRequest())
    assert node.replies()[0].waits_s == 4.5


@pytest.mark.parametrize("ran", [True, False])
def test_the_delay_doubles_and_resets_and_applies_only_to_nodes_removed_while_running(ran: bool) -> None:
    backoff, now, delays = RejoinBackoff(Settings()), 100.0, []
    for attempt in range(9):
        backoff.record_failure(3, f"b{attempt}")
        if ran:
            backoff.record_still_running(3, f"b{attempt}", now)
            backoff.record_still_running(3, f"b{attempt}", now + 1)
        delays.append(max(0.0, backoff.rejoin_at(3) - now))
        now += 30
    assert delays == ([5, 10, 20, 40, 60, 60, 60, 60, 60] if ran else [0] * 9)
    backoff.record_still_running(3, "never removed", now)
    backoff.record_failure(3, "b9")
    backoff.record_still_running(3, "b9", now + 1000)
    assert not ran or backoff.rejoin_at(3) == now + 1005


@pytest.mark.parametrize(("stays", "last_wait"), [(50, 60), (70, 5), (500, 5)])
def test_occasional_removals_do_not_add_up(stays: int, last_wait: int) -> None:
    backoff, now = RejoinBackoff(Settings()), 0.0
    for attempt in range(9):
        now = backoff.rejoin_at(3) + stays
        backoff.record_failure(3, f"b{attempt}")
        backoff.record_still_running(3, f"b{attempt}", now)
    assert backoff.rejoin_at(3) - now == last_wait


@pytest.mark.parametrize(("later", "dated", "left"), [(4, True, 6), (4, False, 10), (-9, True, 10), (700, True, 0)])
def test_a_new_leader_resumes_a_delay_by_wall_time_if_both_leaders_know_it(later: int, dated: bool, left: int) -> None:
    former, wall_time = RejoinBackoff(Settings()), 1e9 * dated
    for boot_id in ("b1", "b2"):
        former.record_failure(3, boot_id)
        delay = former.record_still_running(3, boot_id, 50.0, wall_time)
    assert delay == RejoinDelay(3, "b2", 2, wall_time)
    backoff = RejoinBackoff(Settings())
    backoff.record_failure(3, "b2")  # The log records the failure too.
    backoff.restore(delay, 7000.0, wall_time + later if dated else 0.0)
    assert max(0, backoff.rejoin_at(3) - 7000) == left
    assert backoff.record_still_running(3, "b2", 7000.0) is None, "it was counted by the former leader"


def test_a_node_that_datagrams_never_reach_is_probed_over_the_bus() -> None:
    node = NodeStepper(2)
    node.feed(ADAPTERS)
    node.set_primary(1, 1)
    node.announce(node.make_view(1, 2, 3))
    for _ in range(40):  # Node 1 acknowledges every probe, node 3 only those over the bus.
        node.advance(0.25)
        node.ack_heartbeats(1, leader_epoch=1)
        node.effects = [e for e in node.effects if not (isinstance(e, Send) and e.to.node == 1)]
        over_bus = [e for e in node.effects if isinstance(e, Send) and not getattr(e.message, "network", "")]
        node.effects = over_bus
        node.ack_heartbeats(3)
        node.take_effects()
    assert node.machine.detector.suspects == ()
    node.advance(6)
    assert {number for number, _ in node.machine.detector.suspects} == {1, 3}
