"""The failover state machines under random faults, and in chosen situations. `service_world.py` has the model."""

import pytest
from covey.components.management.alerts.health.listings import service_listing
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.component.running import machine
from covey.components.management.failover.component.running.machine import ServiceMachine
from covey.components.management.failover.guard import stopping
from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, State
from covey.components.records.label_states import LabelState
from msgspec.structs import replace
from support.failover.service_world import ADDRESS, BROKEN, PROXY, ROLE, SERVER, TICK, WEB, World, calm, observe, storm
from support.seeds import random_seeds


@pytest.mark.slow
@pytest.mark.parametrize("seed", random_seeds(4))
def test_a_service_never_runs_on_two_nodes_and_runs_once_the_faults_end(seed: int) -> None:
    storm(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", random_seeds(2))
def test_changing_labels_never_cause_a_second_copy_and_the_service_ends_on_the_matching_node(seed: int) -> None:
    assert storm(seed, with_labels=True).hosts["n2"].active


@pytest.mark.slow
def test_random_faults_reach_kills_and_the_fencing_of_failed_stops() -> None:
    assert any(world.kills and world.fenced_after_failed_stop for world in map(storm, range(25, 100, 4)))


@pytest.mark.slow
def test_a_crash_restarts_that_resource_and_those_after_it_until_the_service_moves() -> None:
    world = calm(ADDRESS, SERVER, PROXY)
    for _ in range(WEB.restarts):
        world.hosts["n2"].active.remove(SERVER)
        assert observe(world, 15) == ["stop n2.proxy", "stop n2.server", "start n2.server", "start n2.proxy"]
    world.hosts["n2"].active.remove(PROXY)
    world.run(15)
    assert world.hosts["n1"].active == {ADDRESS, SERVER, PROXY}

    world.edit(ADDRESS, SERVER)
    assert observe(world, 5) == ["stop n1.proxy"]
    assert (world.situation().unfit("n2"), world.state.resources) == ("", (ADDRESS, SERVER))


def test_the_loss_of_the_lease_during_a_partial_stop_stops_the_rest_in_time() -> None:
    world = calm(ADDRESS, SERVER)
    owner = world.hosts["n2"]
    world.definition = replace(world.definition, fence=())
    owner.stop_fault = "hangs"
    world.edit(ADDRESS)
    assert observe(world, 3) == [] and owner.runner.phase == "stopping"
    owner.connected = False
    assert observe(world, 15) == ["stop n2.address", "start n1.address"]


@pytest.mark.slow
def test_an_addition_that_cannot_start_leaves_the_rest_running_on_any_node() -> None:
    world = calm(ADDRESS, SERVER)
    world.edit(ADDRESS, SERVER, BROKEN)
    assert observe(world, 40) == ["start n2.broken", "stop n2.broken"] * 2
    assert "never worked (start of C broken" in explain.summary(world.situation()).reason
    world.hosts["n2"].power_off()
    assert observe(world, 20) == ["start n1.address", "start n1.server", "start n1.broken", "stop n1.broken"]
    world.edit(ADDRESS, SERVER)
    assert observe(world, 5) == []
    assert explain.summary(world.situation()) == ("running", "n1", "")


def test_an_unreadable_probe_makes_a_standby_unfit_and_leaves_a_witness_alone() -> None:
    world = calm(ADDRESS, SERVER, nodes=("n1", "n2"))
    standby, witness = world.hosts["n1"], world.hosts["n3"]
    standby.misreads = witness.misreads = True
    witness.boot()
    witness.runner.obey(world.situation().order("n3", "keep"))
    world.state = replace(world.state, epoch=1)
    assert observe(world, 10) == []
    assert "a resource is not available there" in world.situation().unfit("n1")
    standby.misreads = False
    assert observe(world, 10) == [] and not world.situation().unfit("n1")


@pytest.mark.parametrize(("prepared", "stops_at"), [(True, 0), (False, 1)])
def test_an_owner_serves_until_its_successor_is_prepared_but_not_for_long(prepared, stops_at) -> None:
    running = Status("running", WEB.fingerprint)
    members = {"n1": Member({"web": Status("stopped", WEB.fingerprint, prepared=prepared)})}
    state = State("n2", 7, WEB.fingerprint, active=True, target="n1", resources=WEB.resources)
    situation, owner = Situation("web", WEB, state, members, "n2"), ServiceMachine("n2")
    assert [owner.decide(now, situation, running, 7).mode for now in (0, 1)].index("stop") == stops_at
    assert [node for node in WEB.nodes if situation.order(node, "keep").expected] == ["n1"]


@pytest.mark.slow
def test_a_selector_leaves_a_matching_owner_alone_and_admits_others_once_they_have_caught_up() -> None:
    world = calm(ADDRESS, SERVER)
    world.labels = {"n1": LabelState(), "n2": LabelState(ROLE), "n3": LabelState(ROLE)}
    world.select(ROLE)
    assert observe(world, 5) == []
    world.labels["n2"] = LabelState()
    assert observe(world, 10) == ["stop n2.server", "stop n2.address"]
    world.labels["n3"] = LabelState(ROLE, ROLE)
    assert observe(world, 10) == ["start n3.address", "start n3.server"]
    world.select(None)
    assert observe(world, 5) == []


def test_a_node_that_cannot_probe_until_it_has_caught_up_is_not_suspected_of_running_the_service() -> None:
    world = calm(ADDRESS, SERVER)
    world.select(ROLE)
    world.labels["n3"] = LabelState(ROLE)
    newcomer = world.hosts["n3"]
    newcomer.misreads = True
    newcomer.boot()
    newcomer.runner.obey(world.situation().order("n3", "keep"))
    assert observe(world, 10) == []


def test_a_silent_owner_that_no_longer_matches_is_still_fenced() -> None:
    world = calm(ADDRESS, SERVER)
    world.select(ROLE)
    world.hosts["n2"].connected = False
    world.labels["n2"] = LabelState()
    world.run(20)
    assert world.hosts["n1"].active and not world.hosts["n2"].daemon


@pytest.mark.slow
def test_a_paused_service_leaves_a_node_that_no_longer_matches_when_it_is_resumed() -> None:
    world = calm(ADDRESS, SERVER)
    world.select(ROLE)
    world.state = replace(world.state, paused=True)
    world.run(3)
    world.labels["n2"] = LabelState()
    assert observe(world, 5) == []
    world.resume()
    assert observe(world, 10) == ["stop n2.server", "stop n2.address", "start n1.address", "start n1.server"]


def test_a_restart_stays_on_its_node() -> None:
    world = calm(ADDRESS, SERVER)
    world.state = replace(world.state, restart=True)
    assert observe(world, 10) == ["stop n2.server", "stop n2.address", "start n2.address", "start n2.server"]


@pytest.mark.slow
def test_a_planned_stop_that_hangs_counts_as_down() -> None:
    world = calm(ADDRESS, SERVER)
    world.hosts["n2"].stop_fault = "hangs"
    world.state = replace(world.state, target="n1")
    world.run(10)
    assert (explain.row(world.situation()).state, explain.row(world.situation()).stalled) == ("stopping", False)
    world.hosts["n2"].effects.clear()
    world.run(15)
    (listed,) = service_listing([explain.row(world.situation())], {}).rows
    assert listed.values["Down"] is True
    assert [each.severity for each in explain.findings(world.situation(), ()) if "down" in each.code] == ["error"]


@pytest.mark.slow
def test_a_service_that_a_pause_left_on_a_silent_node_is_not_started_elsewhere() -> None:
    world = calm(ADDRESS, SERVER)
    world.definition = replace(world.definition, fence=())
    world.state = replace(world.state, paused=True)
    world.run(3)
    world.hosts["n2"].connected = False
    world.resume()
    assert observe(world, 20) == []


def drop_out(seconds: float, nodes: tuple[str, ...], *, freezes: bool) -> World:
    """Freeze or cut off nodes during a check, under a lease of 60 s, and let them rejoin. The owner is n2.

    Only fencing protects against a host that is frozen beyond its lease. A partition must be safe without it.
    """
    world = calm(ADDRESS, SERVER)
    world.definition = replace(world.definition, lease=60, fence=("off",) if freezes else ())
    world.run(1)
    while not world.hosts["n2"].effects:
        world.run(TICK)
    world.journal = []
    hosts = [world.hosts[node] for node in nodes]
    for host in hosts:
        host.connected = False
        host.is_frozen = freezes
    world.run(seconds)
    for host in hosts:
        if freezes:
            host.thaw(seconds)
        host.daemon = False
    world.run(2)
    world.heal()
    world.run(15)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("freezes", [True, False], ids=["frozen", "cut off"])
@pytest.mark.parametrize("nodes", [("n2",), WEB.nodes], ids=["the owner", "all"])
class TestDroppingOut:
    @pytest.mark.parametrize("seconds", [20, 52])
    def test_before_the_deadline_nothing_happens(self, seconds, nodes, freezes) -> None:
        world = drop_out(seconds, nodes, freezes=freezes)
        assert (world.journal, world.hosts["n2"].token) == ([], 1)
        assert world.hosts["n2"].active == {ADDRESS, SERVER}

    @pytest.mark.parametrize("seconds", [54, 59, 65])
    def test_around_and_beyond_the_lease_the_service_starts_again_on_one_node(self, seconds, nodes, freezes) -> None:
        world = drop_out(seconds, nodes, freezes=freezes)
        assert world.journal
        assert sorted(len(host.active) for host in world.hosts.values()) == [0, 0, 2]


def never_kill_for_the_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopping, "kill_time", lambda _: None)


def trust_the_stop_action(monkeypatch: pytest.MonkeyPatch) -> None:
    done = stopping.StopSequence.done

    def credulous(sequence, now, step, outcome, *rest):
        done(sequence, now, step, "stopped" if step.operation == "verify" else outcome, *rest)

    monkeypatch.setattr(stopping.StopSequence, "done", credulous)


def drop_the_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Definition, "margin", property(lambda _: -2.0))


def skip_the_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine.ServiceMachine, "_is_stopped_by_order", lambda *_: True)
    monkeypatch.setattr(Situation, "obstacle", lambda situation, *_, **__: "paused" * situation.state.paused)


FIRST_SEEDS = {drop_the_margin: 0, skip_the_stop: 1, never_kill_for_the_lease: 35}
"""The seed at which the search for each mutant starts. An outdated one only makes the search longer."""


@pytest.mark.slow
@pytest.mark.parametrize("mutant", FIRST_SEEDS)
def test_mutants_are_caught(mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match="active on"):
        for seed in range(FIRST_SEEDS[mutant], 200):
            storm(seed)


@pytest.mark.slow
def test_a_stop_without_effect_is_noticed_only_by_its_verification(monkeypatch: pytest.MonkeyPatch) -> None:
    def move() -> World:
        world = calm(ADDRESS, SERVER, kill=False)
        world.hosts["n2"].stop_fault = "has no effect"
        world.state = replace(world.state, target="n1")
        world.run(30)
        return world

    assert move().fenced_after_failed_stop == 1
    trust_the_stop_action(monkeypatch)
    with pytest.raises(AssertionError, match="active on"):
        move()


@pytest.mark.slow
@pytest.mark.parametrize("resources", [WEB.resources, (ADDRESS,), (ADDRESS, PROXY, SERVER)])
def test_a_stop_that_fails_in_a_restart_or_an_edit_blocks_and_gets_no_node_fenced(resources) -> None:
    world = calm(ADDRESS, SERVER)
    world.hosts["n2"].stop_fault, world.hosts["n2"].unkillable = "fails", True
    world.state = replace(world.state, restart=resources == WEB.resources)
    world.edit(*resources)
    world.run(20)
    assert (list(world.state.blocked), world.fenced_after_failed_stop) == (["n2"], 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ((ADDRESS, SERVER, PROXY), ["start n2.proxy"]),
        ((ADDRESS,), ["stop n2.server"]),
        ((ADDRESS, PROXY, SERVER), ["stop n2.server", "start n2.proxy", "start n2.server"]),
    ],
)
def test_an_edit_during_a_pause_is_made_in_place_when_the_service_is_resumed(resources, expected) -> None:
    world = calm(ADDRESS, SERVER)
    world.state = replace(world.state, paused=True)
    world.run(3)
    world.edit(*resources)
    assert observe(world, 10) == []
    world.resume()
    assert observe(world, 20) == expected
    assert world.state.resources == resources
