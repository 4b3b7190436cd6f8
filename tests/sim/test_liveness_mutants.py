"""Mutants of liveness, each with the scenario and the invariant that catch it."""

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest
from covey.bus.sim.simulation import Link, SimulationFailure
from covey.components.liveness import leader, machine, suspicions
from covey.components.liveness.backoff import RejoinBackoff
from covey.components.liveness.cut_detection import detect_cut
from covey.components.liveness.disputes import Disputes
from covey.components.liveness.failure_detector import FailureDetector
from covey.components.liveness.heartbeats import Heartbeats
from covey.components.liveness.leader import Leader
from covey.components.liveness.machine import LivenessMachine
from covey.components.liveness.messages import Join
from covey.components.liveness.roll_call import RollCall
from covey.components.liveness.suspicions import Suspicions
from covey.components.liveness.views import ViewChain, apply_delta, encode_delta, next_view
from covey.components.registry.messages import AppendSystem, SystemAppended
from support.liveness.cluster import Cluster
from support.liveness.stepper import NodeStepper
from support.liveness.storm import storm
from support.mutation import assert_violates

Mutation = Callable[[pytest.MonkeyPatch], None]


def announce_before_commit(patch: pytest.MonkeyPatch) -> None:
    send_log_request = Leader._send_log_request

    def mutant(self: Leader, now: float) -> None:
        send_log_request(self, now)
        if self.proposal is not None and not self.read_back_number:
            announced = leader.ViewsAnnounced((encode_delta(self.proposal, self.chain.last),))
            self.outbox += [(m.number, announced) for m in self.proposal.members if m.number != self.number]

    patch.setattr(Leader, "_send_log_request", mutant)


def skip_read_back(patch: pytest.MonkeyPatch) -> None:
    read = Leader.handle_log_read

    def mutant(self: Leader, response: Any) -> Any:
        deltas = read(self, response)
        self.log_verified = True
        return deltas

    patch.setattr(Leader, "handle_log_read", mutant)


def apply_views_out_of_order(patch: pytest.MonkeyPatch) -> None:
    def mutant(delta: Any, previous: Any) -> Any:
        return apply_delta(msgspec.structs.replace(delta, previous=previous.id, previous_hash=previous.hash), previous)

    patch.setattr(
        machine,
        "apply_delta",
        lambda delta, previous: mutant(delta, previous) if previous else apply_delta(delta, previous),
    )
    patch.setattr(ViewChain, "can_append", lambda self, view: True)


def let_departed_boot_ids_return(patch: pytest.MonkeyPatch) -> None:
    def mutant(self: Leader, request: Any, number: int, now: float) -> None:
        joiner = self.joiners[number] = leader.Joiner(request.boot_id, request.name, now)
        joiner.view = request.view

    patch.setattr(Leader, "_handle_join", mutant)


def remove_on_one_alert(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        suspicions,
        "detect_cut",
        lambda observers, reporters, leader_number, unsure, silent: {n for n, _ in reporters} - {leader_number},
    )


def require_every_observer(patch: pytest.MonkeyPatch) -> None:
    def mutant(
        observers: Any, reporters: dict[tuple[int, str], set[int]], leader_number: int, unsure: Any, silent: Any
    ) -> set[int]:
        return {
            n
            for (n, network), reporting in reporters.items()
            if n != leader_number and len(reporting) == len(observers[network][n])
        }

    patch.setattr(suspicions, "detect_cut", mutant)


def evaluate_only_one_network(patch: pytest.MonkeyPatch) -> None:
    networks_of = Suspicions.networks_of
    patch.setattr(Suspicions, "networks_of", lambda self, number: networks_of(self, number)[:1])
    patch.setattr(
        suspicions, "detect_cut", lambda observers, *arguments: detect_cut(dict([*observers.items()][:1]), *arguments)
    )


def skip_reprobes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Disputes, "start_due_reprobes", lambda self, now: [])
    patch.setattr(Disputes, "deadline", None)


def ignore_the_leaders_reprobe(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FailureDetector, "is_suspected", lambda self, number: True)


def skip_rejoin_delay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RejoinBackoff, "rejoin_at", lambda self, number: 0.0)


def forget_delays_on_election(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RejoinBackoff, "restore", lambda self, queued, now, date: None)


def omit_failures_from_the_log(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leader, "encode_delta", lambda view, previous, failed=(): encode_delta(view, previous))


def skip_roll_call(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RollCall, "start", lambda self, numbers, now: None)


def relay_leader_contact_without_age(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        LivenessMachine, "_leader_contact", property(lambda self: (self.leader[0], 0.0) if self.quorate else (0, 0.0))
    )


def skip_fast_probes(patch: pytest.MonkeyPatch) -> None:
    initialize = FailureDetector.__init__

    def mutant(self: FailureDetector, settings: Any) -> None:
        initialize(self, settings)
        self.silence_timeout = settings.interval * 1.01
        self.settings = machine.Settings(fast_probe_timeout=0.0)

    patch.setattr(FailureDetector, "__init__", mutant)


def keep_timers_after_a_pause(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FailureDetector, "reset_after_pause", lambda self, now: None)


def accept_contact_from_any_boot_id(patch: pytest.MonkeyPatch) -> None:
    record_contact = FailureDetector.record_contact

    def mutant(
        self: FailureDetector, number: int, network: str, boot_id: str, now: float, local_delay: float = 0.0
    ) -> Any:
        peer = self._peers.get((number, network))
        return record_contact(self, number, network, peer.boot_id if peer else boot_id, now, local_delay)

    patch.setattr(FailureDetector, "record_contact", mutant)


def never_lose_quorum(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Heartbeats, "leader_contact_expires_at", property(lambda self: float("inf")))


def skip_catch_up(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leader, "_send_missing_views", lambda self, number, peer_view, now: None)


def never_notify_removed_nodes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leader, "_send_removed", lambda self, number, boot_id, now: None)


def remove_one_node_per_view(patch: pytest.MonkeyPatch) -> None:
    original = suspicions.detect_cut
    patch.setattr(suspicions, "detect_cut", lambda *arguments: set(sorted(original(*arguments))[:1]))


def iterate_in_random_order(patch: pytest.MonkeyPatch) -> None:
    """Stands in for iteration in hash order, which differs between runs."""
    random = Random()

    def mutant(self: FailureDetector) -> Any:
        peers = list(self._peers.values())
        random.shuffle(peers)
        return iter(peers)

    patch.setattr(FailureDetector, "__iter__", mutant)


# --- scenarios ------------------------------------------------------------------------------------------------------


def storms() -> None:
    for seed in (2, 3, 4, 8):
        storm(seed)


def a_lossy_minute() -> None:
    cluster = Cluster(1, 2, link=Link(loss=0.2))
    cluster.converge(15)
    cluster.world.run(60)
    assert cluster.departures() == [], "INV-21 accuracy"


def a_one_way_cut() -> None:
    cluster = Cluster(1, 3)
    cluster.converge(5)
    cluster.world.cut(2, 3, one_way=True)
    cluster.world.run(10)
    assert cluster.departures() == [], "INV-21 accuracy"


def two_crash_at_once() -> None:
    cluster = Cluster(1, 4)
    cluster.converge(5)
    views = len(cluster.views)
    cluster.world.crash(3, power=True)
    cluster.world.crash(4, power=True)
    cluster.world.eventually(cluster.is_converged, 6, "INV-21 completeness")
    assert len(cluster.views) == views + 1, "simultaneous failures share one view"


def a_paused_leader() -> None:
    """The leader's links break while it is paused, and stay down for two seconds after it resumes."""
    cluster = Cluster(1, 2)
    cluster.converge(5)
    cluster.world.pause(1)
    cluster.world.cut(1, 2)
    cluster.world.run(30)
    cluster.world.resume(1)
    cluster.world.run(2)
    cluster.world.mend([(1, 2), (2, 1)])
    cluster.world.run(5)
    assert cluster.departures() == [], "INV-21 accuracy"


def a_lost_announcement() -> None:
    """A node that missed a view must not apply the next one until it has caught up."""
    node = NodeStepper(2)
    node.set_primary(1, 1)
    node.announce(node.make_view(1, 2, 3))
    second, third = node.make_view(1, 2, 3, 4), node.make_view(1, 2, 4)
    node.announce(third)
    node.announce(second, third)
    assert [event.id for event in node.published()] == [(1, 1), (1, 2), (1, 3)]


def a_quick_restart_with_the_join_lost() -> None:
    """Acknowledgements from the new boot id must not keep the old one alive."""
    cluster = Cluster(1, 3)
    cluster.converge(5)
    cluster.world.crash(3, power=True)
    cluster.world.cut(3, 1)
    cluster.world.start(3)
    cluster.world.eventually(lambda: not cluster.machine(1).chain.boot_id(3), 6, "INV-21 completeness")


def a_partition() -> None:
    cluster = Cluster(1, 3)
    cluster.converge(5)
    cluster.world.partition([3], [1, 2])
    cluster.world.run(10)
    assert not cluster.machine(3).quorate, "a minority loses quorum"
    cluster.world.heal()
    cluster.converge(30)


def a_removed_node_whose_only_peer_is_the_leader() -> None:
    """The partition drops the notice sent with the view, and no other member exists to repeat it."""
    cluster = Cluster(1, 2, rejoin=False)
    cluster.converge(5)
    cluster.world.partition([1], [2])
    cluster.world.eventually(lambda: not cluster.machine(1).chain.boot_id(2), 10, "INV-21 completeness")
    cluster.world.run(1)
    assert cluster.machine(2).phase == "member"
    cluster.world.heal()
    cluster.world.eventually(lambda: cluster.machine(2).phase == "removed", 30, "a removed node is notified")


def a_partitioned_pair() -> None:
    """Two members that reach only each other must not keep renewing each other's leader contact."""
    cluster = Cluster(1, 5)
    cluster.converge(5)
    cluster.world.partition([4, 5], [1, 2, 3])
    cluster.world.run(9)
    assert not cluster.machine(4).quorate and not cluster.machine(5).quorate, "a minority loses quorum"


def a_late_join_message() -> None:
    """A delayed duplicate of a join arrives long after its boot id has departed."""
    for seed in range(4):  # Not every seed delays a join for long enough.
        cluster = Cluster(seed, 3, link=Link(duplicate=0.5, reorder=0.5, late=12.0))
        cluster.converge(60)
        for _ in range(3):
            cluster.world.restart(3)
            cluster.world.run(20)


def two_runs_of_one_seed() -> None:
    digests = set()
    for _ in range(2):
        cluster = Cluster(1, 4)
        cluster.world.run(5)
        digests.add(cluster.world.digest())
    assert len(digests) == 1, "INV-34 determinism"


def a_leader_restarted_within_its_epoch() -> None:
    """The log has accepted the previous process's proposal for the same view number."""
    node = NodeStepper(1)
    node.set_primary(1, 1)
    node.complete_log_read(1)
    node.receive(2, Join("b2", "n2"))
    node.advance(0.15)
    earlier_proposal = next_view(None, 1, [node.proposed().members[0]], 5.0)
    node.log.append(msgspec.msgpack.encode(encode_delta(earlier_proposal, None)))
    (request,) = {entry.id for entry in node.sent(AppendSystem)}
    node.take_effects()
    node.receive(1, SystemAppended(request, 1, 1), "registry")
    assert node.published() == [], "only committed views are applied"


def one_of_two_networks_dead() -> None:
    cluster = Cluster(1, 4, networks=2)
    cluster.converge(5)
    for number in (1, 2, 3):
        cluster.world.cut(number, 4, network="10.1.0.0/16")
    cluster.world.run(20)
    assert cluster.departures() == [], "INV-21 accuracy"


def a_crash_that_one_observer_cannot_report() -> None:
    """Node 4 cannot reach the leader, so only three of the four observers of node 5 report it."""
    cluster = Cluster(1, 5)
    cluster.converge(5)
    cluster.world.cut(4, 1, one_way=True)
    cluster.world.crash(5, power=True)
    cluster.world.eventually(lambda: not cluster.machine(2).chain.boot_id(5), 20, "INV-21 completeness")
    assert [boot_id for _, boot_id in cluster.departures()] == ["n5.1"]


def a_member_that_only_the_leader_reaches() -> None:
    cluster = Cluster(1, 5)
    cluster.converge(5)
    for number in (2, 3, 4):
        cluster.world.cut(5, number)
    cluster.world.run(30)
    assert cluster.departures() == [], "INV-21 accuracy"


def a_flapping_member() -> None:
    cluster = Cluster(1, 4)
    cluster.converge(5)
    for _ in range(8):
        cluster.world.partition([4], [1, 2, 3])
        cluster.world.run(10)
        cluster.world.heal()
        cluster.world.run(10)
    assert len(cluster.departures()) <= 5, "a flapping node backs off"


def a_flapping_member_across_elections() -> None:
    """The leader changes once before the member reconnects, and again during its rejoin delay."""
    cluster = Cluster(1, 4, servers=(1, 2, 3))
    cluster.converge(5)
    for wait in (5, 10, 20):
        cluster.world.partition([4], [1, 2, 3])
        cluster.world.run(8)
        cluster.log.primary, cluster.log.epoch = cluster.log.primary % 3 + 1, cluster.log.epoch + 1
        cluster.world.run(1)
        cluster.world.heal()
        cluster.world.run(2)
        cluster.log.primary, cluster.log.epoch = cluster.log.primary % 3 + 1, cluster.log.epoch + 1
        cluster.world.run(wait - 2.5)
        leader = cluster.machine(cluster.log.primary)
        assert leader.leading and not leader.chain.boot_id(4), f"back-off survives a leader change ({wait} s)"
        cluster.converge(5)


def most_of_a_large_cluster_dead() -> None:
    cluster = Cluster(1, 15)
    cluster.converge(5)
    for number in range(3, 16):
        cluster.world.crash(number)
    cluster.world.eventually(cluster.is_converged, 13, "INV-21 completeness")


def a_leader_that_restarts_alone() -> None:
    cluster = Cluster(1, 3)
    cluster.converge(5)
    for number in (3, 2, 1):
        cluster.world.crash(number)
    cluster.world.start(1)
    cluster.world.eventually(lambda: cluster.machine(1).phase == "member", 6, "node 1 is back")
    assert [m.number for m in cluster.machine(1).chain.members] == [1], "the first view lists only live nodes"


CASES: list[tuple[Mutation, Callable[[], None], str]] = [
    (announce_before_commit, storms, "only committed views are applied"),
    (skip_read_back, a_leader_restarted_within_its_epoch, "only committed views are applied"),
    (apply_views_out_of_order, a_lost_announcement, "INV-19"),
    (let_departed_boot_ids_return, a_late_join_message, "INV-20"),
    (remove_on_one_alert, a_one_way_cut, "INV-21 accuracy"),
    (require_every_observer, two_crash_at_once, "INV-21 completeness"),
    (skip_fast_probes, a_lossy_minute, "INV-21 accuracy"),
    (keep_timers_after_a_pause, a_paused_leader, "INV-21 accuracy"),
    (accept_contact_from_any_boot_id, a_quick_restart_with_the_join_lost, "INV-21 completeness"),
    (never_lose_quorum, a_partition, "a minority loses quorum"),
    (skip_catch_up, storms, "INV-31 convergence"),
    (never_notify_removed_nodes, a_removed_node_whose_only_peer_is_the_leader, "a removed node is notified"),
    (remove_one_node_per_view, two_crash_at_once, "simultaneous failures share one view"),
    (iterate_in_random_order, two_runs_of_one_seed, "INV-34 determinism"),
    (evaluate_only_one_network, one_of_two_networks_dead, "INV-21 accuracy"),
    (skip_reprobes, a_crash_that_one_observer_cannot_report, "INV-21 completeness"),
    (ignore_the_leaders_reprobe, a_member_that_only_the_leader_reaches, "INV-21 accuracy"),
    (skip_rejoin_delay, a_flapping_member, "a flapping node backs off"),
    (forget_delays_on_election, a_flapping_member_across_elections, "back-off survives a leader change"),
    (
        omit_failures_from_the_log,
        a_flapping_member_across_elections,
        "back-off survives a leader change",
    ),
    (relay_leader_contact_without_age, a_partitioned_pair, "a minority loses quorum"),
    (skip_roll_call, most_of_a_large_cluster_dead, "INV-21 completeness"),
    (skip_roll_call, a_leader_that_restarts_alone, "the first view lists only live nodes"),
]


@pytest.mark.slow
@pytest.mark.parametrize("scenario", list(dict.fromkeys(case[1] for case in CASES)))
def test_a_scenario_passes_without_mutants(scenario: Callable[[], None]) -> None:
    scenario()


@pytest.mark.slow
@pytest.mark.parametrize(("mutate", "scenario", "invariant"), CASES, ids=[case[0].__name__ for case in CASES])
def test_a_mutant_violates_its_invariant(
    mutate: Mutation, scenario: Callable[[], None], invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutate(monkeypatch)
    assert_violates(scenario, invariant)


def test_an_outdated_signature_does_not_count_as_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FailureDetector, "record_contact", lambda self: None)
    with pytest.raises(SimulationFailure, match="TypeError"):
        assert_violates(a_partition, "positional argument")


def test_another_invariant_does_not_count_as_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    never_lose_quorum(monkeypatch)
    with pytest.raises(AssertionError, match="a minority loses quorum"):
        assert_violates(a_partition, "INV-20")


def test_a_passing_scenario_does_not_count_as_caught() -> None:
    with pytest.raises(pytest.fail.Exception, match="survived"):
        assert_violates(a_partition, "INV-20")
