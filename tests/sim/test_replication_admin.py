"""A replicated service whose disks are reverted, whose copies are promoted by hand, or whose instances are slow."""

import dataclasses

import covey
import msgspec
import pytest
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.guard.downtime import PROMOTION_SECONDS
from covey.components.management.failover.model.replication import Replication
from support.failover.model_database import sleep
from support.failover.replication_world import World


def wait(world, condition, seconds=40):
    assert world.run(seconds, condition), "\n".join(world.journal)


def redundant(nodes, **settings):
    """Return a world in which n1 is the primary, and each disk has a snapshot that lacks the last writes."""
    world = World(0, nodes, **settings)
    wait(world, lambda: world.is_redundant)
    world.run(12)
    for host in world.hosts.values():
        host.database.back_up()
    world.run(0.3)
    return world


def primary(world):
    return "".join(each.node for each in world.databases.primaries)


def stop(world):
    world.registry.change_state(stopped=True)
    wait(world, lambda: all(each.role == "stopped" for each in world.databases.instances.values()))
    wait(world, lambda: not world.registry.contents.holder)


def lost(world):
    return world.databases.missing_from(world.databases.primaries[0].data)


def instance(world, node):
    return world.registry.contents.replication.instances[node]


@pytest.mark.slow
@pytest.mark.parametrize("held_replay", [False, True])
@pytest.mark.parametrize("reverted", ["n1", "n2"])
def test_a_copy_that_was_reverted_after_a_stop_is_not_promoted_even_alone(reverted, held_replay):
    world = redundant(2)
    world.hosts["n2"].database.held_at = 1 if held_replay else None
    stop(world)
    (other,) = set(world.hosts) - {reverted}
    world.hosts[reverted].database.revert()
    world.hosts[other].power_off()
    world.run(5)
    world.registry.change_state(stopped=False)
    assert not world.run(30, lambda: primary(world))
    assert f"{reverted}: its data has been reverted" in explain.summary(world.registry.contents).reason
    world.heal()
    wait(world, lambda: world.is_redundant)
    assert (primary(world), lost(world)) == (other, [])


@pytest.mark.parametrize("seconds_until_start", [0, 5])
def test_the_last_copy_needs_an_admin_after_it_was_reverted(seconds_until_start):
    """At an immediate start, the node's report predates the revert, so only the start itself finds it."""
    world = redundant(2)
    world.hosts["n2"].power_off()
    world.run(10)
    stop(world)
    world.hosts["n1"].database.revert()
    world.run(seconds_until_start)
    world.registry.change_state(stopped=False)
    assert not world.run(60, lambda: primary(world))
    assert "promote db --to n1 --accept-data-loss" in " ".join(explain.sentences(world.registry.contents, [], ()))


def revert_primary_after_a_power_loss():
    """No confirmed position is as recent as the snapshot, and n3 is away, so only n2 shows what is missing."""
    world = redundant(3)
    for host in world.hosts.values():
        host.power_off()
    first = world.hosts["n1"].database
    first.revert()
    assert len(first.data.log) >= world.roster.confirmed["n1"]
    world.run(20)
    world.registry.change_state(target="n1")
    world.hosts["n2"].heal()
    world.hosts["n1"].heal()
    wait(world, lambda: primary(world))
    return world


@pytest.mark.slow
def test_a_former_primary_that_is_behind_its_own_replica_is_not_promoted(monkeypatch):
    assert not lost(revert_primary_after_a_power_loss())
    monkeypatch.setattr(Replication, "required_offset", lambda *_: 0)
    assert lost(revert_primary_after_a_power_loss())


@pytest.mark.slow
@pytest.mark.parametrize("head_start", [0, 0.5, 2])
@pytest.mark.parametrize("has_containers", [False, True])
def test_a_reverted_primary_whose_lock_has_outlasted_a_power_cut_is_not_promoted(head_start, has_containers):
    world = redundant(3)
    world.has_containers = has_containers
    for host in world.hosts.values():
        host.power_off()
    world.hosts["n1"].database.revert()
    assert world.registry.contents.holder == "n1"
    world.hosts["n1"].heal()
    world.run(head_start)
    world.heal()
    wait(world, lambda: primary(world))
    assert lost(world) == []
    wait(world, lambda: world.is_redundant)


@pytest.mark.slow
@pytest.mark.parametrize("has_containers", [False, True])
def test_a_primary_that_returns_quickly_keeps_its_lock_unless_its_host_has_rebooted(has_containers):
    world = redundant(3)
    world.has_containers = has_containers
    token = world.registry.contents.state.token
    world.hosts["n1"].power_off()
    world.run(2)
    world.heal()
    wait(world, lambda: primary(world))
    assert (world.registry.contents.state.token == token) == has_containers
    assert lost(world) == []


def test_a_replica_that_returns_to_a_reverted_primary_is_kept():
    world = redundant(2)
    acknowledged = list(world.databases.acknowledged)
    for host in world.hosts.values():
        host.power_off()
    world.hosts["n1"].database.revert()
    world.hosts["n1"].heal()
    wait(world, lambda: primary(world))
    world.heal()
    wait(world, lambda: "n2" in world.registry.contents.replication.instances and instance(world, "n2").kept)
    assert world.hosts["n2"].database.data.has(acknowledged[-1])


@pytest.mark.slow
def test_a_primary_that_is_reverted_under_its_lock_is_not_restarted():
    world = redundant(3)
    world.run(11)
    world.hosts["n1"].database.revert()
    wait(world, lambda: world.is_redundant)
    assert (primary(world), lost(world), world.databases.violations) == ("n2", [], [])


@pytest.mark.slow
def test_replicas_are_kept_if_a_reverted_primary_has_overtaken_them_during_a_pause():
    world = redundant(3)
    world.registry.change_state(paused=True)
    world.run(3)
    first = world.hosts["n1"].database
    first.crash()
    world.run(3)
    acknowledged = list(world.databases.acknowledged)
    first.revert()
    first.data.log += range(-500, 0)
    first.role = "primary"
    world.heal()
    world.run(30)
    for node in ("n2", "n3"):
        assert "acknowledged writes that the primary lacks, so it is kept" in instance(world, node).problem
        assert all(map(world.hosts[node].database.data.has, acknowledged))


@pytest.mark.slow
def test_a_copy_that_was_promoted_by_hand_is_kept():
    world = redundant(3)
    second = world.hosts["n2"].database
    second.promote_by_hand()
    own_row = second.data.log[-1]
    wait(world, lambda: instance(world, "n2").kept)
    world.hosts["n1"].power_off()
    wait(world, lambda: primary(world) == "n3")
    world.run(20)
    assert own_row in second.data.log and instance(world, "n2").kept


@pytest.mark.slow
def test_unconfirmed_writes_of_a_former_primary_are_still_rewound():
    world = redundant(3)
    world.hosts["n1"].database.cut = True
    world.run(0.5)
    world.hosts["n1"].power_off()
    world.run(40)
    world.heal()
    wait(world, lambda: world.is_redundant)


def test_the_reason_of_a_blocked_database_announces_its_fencing():
    world = World(0, 3)
    wait(world, lambda: primary(world))
    situation = world.registry.contents
    state = msgspec.structs.replace(situation.state, blocked={"n1": "it is stuck"}, escalate=True)
    blocked = dataclasses.replace(situation, state=state, fenceable=frozenset({"n1"}), unfenceable={"n1": "n3 is down"})
    assert "it is stuck; n1 will be fenced, but not while n3 is down" in explain.row(blocked).reason


def test_a_replica_whose_replay_is_held_up_comes_last_and_shows_its_lag():
    world = redundant(3)
    second = world.hosts["n2"].database
    second.held_at = len(second.data.log)
    world.run(8)
    row = explain.row(world.registry.contents, ()).instances[1]
    assert row.lag_bytes > 20 and (row.note, row.serves, row.can_take_over) == ("its replay is held up", False, None)
    world.hosts["n1"].power_off()
    wait(world, lambda: primary(world))
    assert primary(world) == "n3"


@pytest.mark.slow
def test_a_slow_promotion_is_given_up_only_while_another_copy_could_serve():
    world = redundant(3, failure_window=600)
    world.hosts["n2"].database.slow = world.hosts["n3"].database.slow = True
    world.hosts["n1"].power_off()
    wait(world, lambda: world.registry.contents.holder == "n2")
    wait(world, lambda: explain.row(world.registry.contents).stalled, 12)
    wait(world, lambda: world.registry.contents.holder == "n3", PROMOTION_SECONDS)
    assert not world.run(4 * PROMOTION_SECONDS, lambda: world.registry.contents.holder != "n3")
    world.hosts["n3"].database.slow = False
    wait(world, lambda: primary(world) == "n3", 2)


def test_a_primary_that_admits_no_session_is_reported_and_restarted():
    world = redundant(3)
    first = world.hosts["n1"].database
    first.recovering = "it is shutting down"
    wait(world, lambda: "it is shutting down" in explain.summary(world.registry.contents).reason, 4)
    wait(world, lambda: not first.recovering and world.is_redundant, 20)


def restart(world):
    world.registry.change_state(restart=True)
    wait(world, lambda: not world.registry.contents.state.restart)


@pytest.mark.slow
def test_only_a_clean_shutdown_starts_the_instance_as_a_primary():
    world = redundant(3)
    first = world.hosts["n1"].database
    restart(world)
    wait(world, lambda: world.is_redundant and world.roster.shutdown is None)
    assert first.starts_as_primary == 1
    first.crash()
    wait(world, lambda: world.is_redundant)
    stop(world)
    world.heal()
    wait(world, lambda: world.is_redundant)
    assert first.starts_as_primary == 2
    first.hung = True
    restart(world)
    wait(world, lambda: world.is_redundant)
    assert (primary(world), first.starts_as_primary, world.databases.violations) == ("n1", 2, [])


@pytest.mark.parametrize("fault", ["", "reboot", "power_off", "revert"])
def test_a_stopped_service_starts_on_its_last_primary_if_that_is_unchanged(fault):
    world = redundant(3)
    world.hosts["n1"].power_off()
    wait(world, lambda: primary(world) == "n2")
    world.heal()
    wait(world, lambda: world.is_redundant)
    last = world.hosts["n2"]
    stop(world)
    if fault == "revert":
        last.database.revert()
    elif fault:
        last.power_off()
    world.run(20)
    if fault == "reboot":
        last.heal()
        world.run(5)
    world.registry.change_state(stopped=False)
    wait(world, lambda: primary(world))
    expected = ("n2", 1) if fault in ("", "reboot") else ("n1", 0)
    assert (primary(world), last.database.starts_as_primary) == expected
    assert (lost(world), world.databases.violations) == ([], [])


def begin_stop(world):
    world.registry.change_state(stopped=True)
    wait(world, lambda: instance(world, "n1").role != "primary")


@pytest.mark.parametrize("outage", [stop, begin_stop, restart])
def test_a_primary_that_cannot_be_read_while_it_shuts_down_starts_as_a_primary(outage):
    world = redundant(1)
    database = world.hosts["n1"].database
    read, stop_instance = database.instance_status, database._stop_instance

    async def refuse():
        raise covey.Failed("it is shutting down")

    async def read_slowly():
        await sleep(1)
        return await read()

    async def stop_slowly():
        database.instance_status = refuse
        await sleep(2)
        await stop_instance()
        database.instance_status = read_slowly

    database._stop_instance = stop_slowly
    outage(world)
    world.registry.change_state(stopped=False)
    wait(world, lambda: not primary(world))
    wait(world, lambda: primary(world))
    assert database.starts_as_primary == 1


def test_a_restart_that_loses_its_lock_starts_a_replica():
    world = redundant(2)
    restart(world)
    assert world.roster.shutdown is not None
    for host in world.hosts.values():
        host.power_off()
    world.run(20)
    world.heal()
    wait(world, lambda: world.is_redundant)
    assert (primary(world), world.hosts["n1"].database.starts_as_primary) == ("n1", 0)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_guard_without_its_daemon_promotes_again_only_if_no_other_copy_could_serve(nodes):
    world = redundant(nodes)
    host = world.hosts["n1"]
    host.daemon = None
    host.database.crash()
    wait(world, lambda: primary(world))
    assert (primary(world), lost(world)) == (f"n{nodes}", [])
