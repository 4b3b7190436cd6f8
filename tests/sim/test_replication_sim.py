"""Replicated services under random faults, and for each rule of the engine a schedule that loses a write without it."""

from collections.abc import Callable

import pytest
from covey.components.management.failover.guard.replica import Replica
from covey.components.management.failover.model.replication import Replication
from covey.components.management.failover.worker import instance as worker
from msgspec.structs import replace
from support.failover.replication_storm import Storm
from support.failover.replication_world import Daemon, Registry, World
from support.seeds import random_seeds


@pytest.mark.slow
@pytest.mark.parametrize("seed", random_seeds(4))
def test_no_acknowledged_write_is_lost_and_redundancy_returns(seed: int) -> None:
    storm = Storm(seed)
    storm.run()
    assert storm.counts["writes"]


def wait(world: World, condition: Callable[[], object], seconds: float = 40) -> None:
    assert world.run(seconds, condition), "\n".join(world.journal)


def redundant(nodes: int, timelines: bool = True) -> World:
    """Return a world in which n1 is the primary."""
    world = World(0, nodes, timelines=timelines)
    wait(world, lambda: world.is_redundant)
    world.run(2)
    return world


def leave_behind(world: World, node: str) -> None:
    world.hosts[node].database.cut = True
    wait(world, lambda: node not in world.roster.members)
    world.run(2)


def lost_writes(world: World) -> int:
    """Give the hosts that are up the time to take over, and count what the primary lacks once all are back."""
    world.run(15)
    world.heal()
    databases = world.databases
    wait(world, lambda: world.roster and [each.data.term for each in databases.primaries] == [world.roster.term])
    return len(databases.missing_from(databases.primaries[0].data))


def test_the_reports_in_a_restored_registry_do_not_count_as_evidence() -> None:
    world = redundant(2)
    former, successor = world.hosts.values()
    world.written = set()
    world.run(6)
    backup, world.written = world.registry.contents, {"n2"}
    former.power_off()
    world.run(15)
    successor.power_off()
    world.restore_registry(backup)
    former.heal()
    assert lost_writes(world) == 0


def test_after_a_restore_a_copy_that_was_promoted_by_hand_does_not_count_as_the_most_recent() -> None:
    world = redundant(3)
    world.hosts["n2"].database.promote_by_hand()
    world.run(10)
    world.restore_registry(world.registry.contents)
    world.hosts["n1"].power_off()
    world.heal()
    world.run(40)
    assert not world.databases.primaries
    assert "different histories" in world.registry.contents.replication.comparison.reason


# --- schedules ---


def only_a_stale_replica_survives() -> World:
    world = redundant(2)
    leave_behind(world, "n2")
    world.hosts["n1"].power_off()
    return world


def the_primary_is_lost_just_after_a_replica_was_added() -> World:
    world = redundant(2)
    leave_behind(world, "n2")
    world.hosts["n1"].daemon.orders.delay = 0.5
    world.hosts["n2"].database.cut = False
    wait(world, lambda: "n2" in world.roster.synced)
    world.hosts["n2"].database.cut = True
    world.run(0.3)
    world.hosts["n1"].power_off()
    return world


def a_replica_stalls_while_it_joins() -> World:
    world = redundant(2)
    leave_behind(world, "n2")
    world.hosts["n2"].database.cut = False
    wait(world, lambda: "n2" in world.roster.joining)
    world.hosts["n2"].database.stalled = True
    wait(world, lambda: not world.roster.joining)
    world.hosts["n1"].power_off()
    return world


def the_primary_is_isolated() -> World:
    world = redundant(2)
    world.hosts["n1"].connected, world.hosts["n1"].database.cut = False, True
    return world


def a_deposed_primary_reaches_the_registry_again() -> World:
    world = the_primary_is_isolated()
    deposed = world.hosts["n1"]
    deposed.overstays = True
    world.run(20)
    assert len(world.databases.primaries) == 2
    deposed.connected = True
    return world


def a_new_primary_is_lost_before_its_replica_follows() -> World:
    world = redundant(3)
    world.hosts["n1"].power_off()
    wait(world, lambda: world.databases.primaries)
    world.hosts[world.databases.primaries[0].node].power_off()
    return world


def a_restored_replica_returns_first() -> World:
    world = redundant(2)
    replica = world.hosts["n2"]
    replica.database.back_up()
    world.run(1)
    for host in world.hosts.values():
        host.power_off()
    replica.database.replace_data(replica.database.backup)
    replica.heal()
    return world


def a_replica_is_told_to_follow_a_deposed_primary() -> World:
    """Only the clients of the deposed primary write, so that its successor does not diverge from it."""
    world = redundant(3, timelines=False)
    deposed, successor, third = world.hosts.values()
    leave_behind(world, "n3")
    old_view, world.written = world.registry.contents, {"n1"}
    deposed.connected, deposed.overstays, deposed.database.cut, third.database.cut = False, True, True, False
    wait(world, lambda: world.roster.synced.keys() == {"n2", "n3"})
    successor.power_off()
    successor.daemon, successor.connected, deposed.database.cut = Daemon(successor), False, False
    successor.daemon.view = old_view
    return world


# --- mutants ---


def promote_any_replica(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replication, "unfit", lambda self, node: "" if node in self.instances else "it is unknown")
    patch.setattr(Replication, "claim", Replication.reset)


def add_before_waiting(patch: pytest.MonkeyPatch) -> None:
    """The guard's search for an edited setting would notice this, so that is removed too."""
    assignment = Replication.assignment

    def mutant(self: Replication, node: str):
        real = assignment(self, node)
        return real and replace(real, wait_for=real.synced, synced=())

    patch.setattr(Replication, "assignment", mutant)


def add_before_catching_up(patch: pytest.MonkeyPatch) -> None:
    report = Replica.report

    def mutant(self: Replica, now: float):
        real = report(self, now)
        return real and replace(real, caught_up=self.status.wait_for if real.applied else ())

    patch.setattr(Replica, "report", mutant)


def stop_waiting_before_removing(patch: pytest.MonkeyPatch) -> None:
    obey = Replica.obey

    def mutant(self: Replica, now: float, assignment, duty) -> None:
        if assignment and self.status and self.status.role == "primary" and not self.status.streams:
            assignment = replace(assignment, wait_for=(), synced=())
        obey(self, now, assignment, duty)

    patch.setattr(Replica, "obey", mutant)


def store_without_comparing(patch: pytest.MonkeyPatch) -> None:
    """The agent's transaction is not pure, so this changes the model of it."""
    patch.setattr(Registry, "accepts", lambda *_: True)


def promote_before_waiting(patch: pytest.MonkeyPatch) -> None:
    promote = worker._promote
    patch.setattr(worker, "_promote", lambda db, order, cancel: promote(db, replace(order, wait_for=()), cancel))


def ignore_data_ids(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replication, "has_other_data", lambda *_: False)
    patch.setattr(worker, "_read_member", lambda database, _: database.instance_status())


def follow_any_term(patch: pytest.MonkeyPatch) -> None:
    refusal = Replica._refusal
    patch.setattr(Replica, "_refusal", lambda self, status, order: refusal(self, status, replace(order, term=2**63)))


RULES = {
    1: (promote_any_replica, only_a_stale_replica_survives),
    2: (add_before_waiting, the_primary_is_lost_just_after_a_replica_was_added),
    3: (add_before_catching_up, a_replica_stalls_while_it_joins),
    4: (stop_waiting_before_removing, the_primary_is_isolated),
    5: (store_without_comparing, a_deposed_primary_reaches_the_registry_again),
    6: (promote_before_waiting, a_new_primary_is_lost_before_its_replica_follows),
    7: (ignore_data_ids, a_restored_replica_returns_first),
    8: (follow_any_term, a_replica_is_told_to_follow_a_deposed_primary),
}
"""By their numbers in `model/replication.py`."""


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_a_write_is_lost_without_each_rule_and_none_with_it(rule: int, monkeypatch: pytest.MonkeyPatch) -> None:
    remove_rule, schedule = RULES[rule]
    world = schedule()
    assert (lost_writes(world), world.databases.violations) == (0, [])
    remove_rule(monkeypatch)
    assert lost_writes(schedule()) > 0


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [20, 54, 57, 70])
def test_a_primary_that_drops_out_keeps_its_term_until_its_deadline_and_loses_no_write(seconds: int) -> None:
    world = World(0, 3, lease=60)
    wait(world, lambda: world.is_redundant)
    term = world.roster.term
    owner = world.hosts["n1"]
    owner.connected = False
    owner.database.cut = True

    def is_demoted() -> bool:
        return owner.database.role != "primary"

    world.run(seconds)
    owner.daemon = None
    world.run(2)
    owner.heal()
    if seconds == 20:
        assert not world.run(60, is_demoted) and world.roster.term == term
    assert lost_writes(world) == 0 and not world.databases.violations
    wait(world, lambda: world.is_redundant)
