"""The node lifecycle: the start order, the results of the identity check, leaving, and crashes."""

import random
from typing import Any

import pytest
from covey.bus.machine import ImpossibleTransition
from covey.components.dcm.definitions import Replacement
from covey.components.dcm.identity.join_check import CloneEvidence, StoredIdentity
from covey.components.dcm.machine import REQUIRED_FUNCTIONS, NodeMachine
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.settings import MAX_CRASHES

ORDER = ("registry", "liveness", "groups", "resources")
OFFERED = {
    "registry.log": "registry",
    "registry.reads": "registry",
    "registry.writes": "registry",
    "dcm.local": "dcm",
    "dcm.join": "dcm",
    "liveness": "liveness",
    "groups": "groups",
    "resources": "resources",
}
IDENTITY = StoredIdentity("c" * 32, 2, "d" * 32, "card")
SAME = lifecycle_events.GlobalRead("card", IDENTITY, IDENTITY)
GONE = lifecycle_events.GlobalRead("card", IDENTITY, None)


class Node:
    """The state machine with a driver that completes every effect at once, except the types in `ignored`."""

    def __init__(self, **plan: Any) -> None:
        self.machine = NodeMachine(lifecycle_events.StartPlan(ORDER, OFFERED, **plan))
        self.now = 0.0
        self.effects: list[Any] = []
        self.ignored: set[type[Any]] = set()
        self.global_read = SAME
        self.replaced = lifecycle_events.IdentityReplaced(True)
        self.boots = 0

    def feed(self, input: Any = None) -> list[Any]:
        """Feed an input and all inputs that result from it, and return the effects."""
        begin, inputs = len(self.effects), [input]
        while inputs:
            effects = self.machine.step(self.now, inputs.pop(0))
            self.machine.check_invariants()
            self.effects += effects
            for effect in effects:
                if type(effect) not in self.ignored:
                    inputs += self.results_of(effect)
        return self.effects[begin:]

    def results_of(self, effect: Any) -> list[Any]:
        if isinstance(effect, lifecycle_events.StartComponent):
            return [lifecycle_events.ComponentStarted(effect.name)]
        if isinstance(effect, lifecycle_events.StopComponent):
            return [lifecycle_events.ComponentStopped(effect.name)]
        simple = {
            lifecycle_events.ReadGlobal: self.global_read,
            lifecycle_events.ReplaceIdentity: self.replaced,
            lifecycle_events.Discover: lifecycle_events.DiscoveryDone(),
            lifecycle_events.Announce: lifecycle_events.Announced(),
            lifecycle_events.Leave: lifecycle_events.Left(),
            lifecycle_events.EraseLocal: lifecycle_events.Erased(),
        }
        return [simple[type(effect)]] if type(effect) in simple else []

    def wait(self, seconds: float) -> list[Any]:
        """Advance the clock, firing every deadline on the way."""
        begin, end = len(self.effects), self.now + seconds
        while (deadline := self.machine.deadline) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            self.feed()
        self.now = end
        return self.effects[begin:]

    def boot(self, server: bool = True) -> Node:
        self.boots += 1
        self.feed(lifecycle_events.Started(True, server, False, f"boot-{self.boots}"))
        return self

    def ready(self, *functions: str) -> list[Any]:
        begin = len(self.effects)
        for function in functions:
            self.feed(lifecycle_events.FunctionReady(function))
        return self.effects[begin:]

    def all_ready(self) -> Node:
        self.ready("registry.log", "registry.reads", "liveness", "groups", "registry.writes", "resources")
        self.feed(lifecycle_events.ControllersRequested(("controllers", "controller:gpu")))
        self.feed(lifecycle_events.ControllersReady())
        return self

    @property
    def state(self) -> str:
        return self.machine.state

    def effects_of(self, type_: type[Any]) -> list[Any]:
        return [effect for effect in self.effects if isinstance(effect, type_)]


def online() -> Node:
    node = Node().boot().all_ready()
    assert node.state == "online"
    return node


# --- starting -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("facts", "state"),
    [
        ({"defined": False}, "undefined"),
        ({"offline": True}, "offline"),
        ({"problem": "node.json is damaged"}, "failed"),
        ({}, "checking"),
    ],
)
def test_the_local_state_decides_the_first_state(facts: dict[str, Any], state: str) -> None:
    node = Node()
    arguments: dict[str, Any] = {"defined": True, "server": True, "offline": False, "boot_id": "boot"} | facts
    node.feed(lifecycle_events.Started(**arguments))
    assert node.state == state
    assert bool(node.effects_of(lifecycle_events.StartComponent)) == (state == "checking")


def test_a_join_starts_components_and_records_steps_in_order() -> None:
    node = Node().boot().all_ready()
    assert node.effects_of(lifecycle_events.BeginBoot) == [lifecycle_events.BeginBoot("boot-1")]
    assert [effect.name for effect in node.effects_of(lifecycle_events.StartComponent)] == [
        *ORDER,
        "controllers",
        "controller:gpu",
    ]
    assert [(effect.step, effect.outcome) for effect in node.effects_of(lifecycle_events.RecordStep)] == [
        (1, "done"),
        (2, "done"),
        (3, "done"),
        (4, "done"),
        (6, "done"),
        (7, "done"),
    ]
    states = [effect.state for effect in node.effects_of(lifecycle_events.StateChanged)]
    assert states == ["checking", "starting", "configuring", "online"]


def test_on_a_registry_client_step_1_is_remote() -> None:
    node = Node().boot(server=False)
    assert node.effects_of(lifecycle_events.RecordStep)[0] == lifecycle_events.RecordStep(
        1, "started registry", "remote"
    )


def test_one_component_starts_after_the_other() -> None:
    node = Node()
    node.ignored.add(lifecycle_events.StartComponent)
    node.boot()
    for name in ORDER:
        assert node.effects_of(lifecycle_events.StartComponent)[-1].name == name
        node.feed(lifecycle_events.ComponentStarted(name))
    assert len(node.effects_of(lifecycle_events.StartComponent)) == 4


def test_the_local_configuration_is_refreshed_before_its_functions_open() -> None:
    node = Node().boot()
    assert node.effects_of(lifecycle_events.OpenFunctions) == []
    effects = node.ready("registry.reads")
    kinds = [type(effect) for effect in effects]
    assert kinds.index(lifecycle_events.RefreshLocal) < kinds.index(lifecycle_events.OpenFunctions)


@pytest.mark.parametrize("missing", REQUIRED_FUNCTIONS)
def test_the_node_is_not_announced_until_every_required_function_is_ready(missing: str) -> None:
    node = Node().boot()
    node.ready("registry.reads", *(function for function in REQUIRED_FUNCTIONS if function != missing))
    node.feed(lifecycle_events.ControllersReady())
    assert node.state == "starting"
    assert node.machine.waiting_for == [missing]
    assert node.effects_of(lifecycle_events.Announce) == []
    node.ready(missing)
    assert node.state == "online"


def test_discovery_is_waited_for_half_a_second_at_most() -> None:
    node = Node()
    node.ignored.add(lifecycle_events.Discover)
    node.boot().all_ready()
    assert node.state == "configuring"
    node.wait(0.49)
    assert node.effects_of(lifecycle_events.Announce) == []
    node.wait(0.02)
    assert node.effects_of(lifecycle_events.Announce) == [lifecycle_events.Announce()]
    node.feed(lifecycle_events.DiscoveryDone())
    assert node.effects_of(lifecycle_events.Announce) == [lifecycle_events.Announce()]


def test_controllers_that_never_become_ready_do_not_block_the_join() -> None:
    node = Node().boot()
    node.ready("registry.reads", *REQUIRED_FUNCTIONS)
    assert node.state == "configuring"
    node.wait(1.1)
    assert node.state == "online"


def test_controllers_that_are_ready_early_still_trigger_discovery() -> None:
    node = Node().boot()
    node.ready("registry.reads", "liveness", "groups", "resources")
    node.feed(lifecycle_events.ControllersReady())
    node.ready("registry.writes")
    assert node.state == "online"
    assert len(node.effects_of(lifecycle_events.Discover)) == 1


def test_a_failed_announcement_is_retried() -> None:
    node = Node()
    node.ignored.add(lifecycle_events.Announce)
    node.boot().all_ready()
    for _ in range(3):
        node.feed(lifecycle_events.Announced(False))
        node.wait(1.0)
    assert len(node.effects_of(lifecycle_events.Announce)) == 4
    node.feed(lifecycle_events.Announced(True))
    assert node.state == "online"


# --- the identity check ---------------------------------------------------------------------------------------


def test_a_node_that_was_undefined_while_offline_stops_and_then_erases_its_data() -> None:
    node = Node()
    node.global_read = GONE
    node.boot()
    node.ready("registry.reads")
    assert node.state == "undefined"
    assert "undefined or replaced while it was away" in node.machine.reason
    assert [(effect.step, effect.outcome) for effect in node.effects_of(lifecycle_events.RecordStep)][-1] == (
        7,
        "failed",
    )
    kinds = [type(effect) for effect in node.effects]
    assert kinds.index(lifecycle_events.EraseLocal) > max(
        i for i, kind in enumerate(kinds) if kind is lifecycle_events.StopComponent
    )
    assert node.effects_of(lifecycle_events.Announce) == []


def test_an_unreadable_registry_keeps_the_node_checking() -> None:
    node = Node()
    node.global_read = lifecycle_events.GlobalRead("card", IDENTITY, None, global_known=False, failure="no quorum")
    node.boot()
    node.ready("registry.reads")
    node.wait(60)
    assert node.state == "checking"
    assert node.machine.reason == "no quorum"
    assert node.effects_of(lifecycle_events.EraseLocal) == []
    assert 55 <= len(node.effects_of(lifecycle_events.ReadGlobal)) <= 62
    assert len([effect for effect in node.effects_of(lifecycle_events.RecordStep) if effect.outcome == "waiting"]) == 1
    node.global_read = SAME
    node.wait(1.0)
    assert node.state == "starting"


def test_without_a_registry_other_nodes_are_queried_until_one_has_a_tombstone() -> None:
    node = Node().boot()
    node.wait(1.9)
    assert node.effects_of(lifecycle_events.QueryDefinitionStatus) == []
    node.wait(5.2)
    assert len(node.effects_of(lifecycle_events.QueryDefinitionStatus)) == 2
    assert node.state == "checking"
    node.feed(GONE)
    assert node.state == "undefined"
    assert len(node.effects_of(lifecycle_events.EraseLocal)) == 1
    node.wait(60)
    assert len(node.effects_of(lifecycle_events.QueryDefinitionStatus)) == 2


def test_other_nodes_are_queried_only_once_a_slow_first_read_has_failed() -> None:
    node = Node()
    node.ignored.add(lifecycle_events.ReadGlobal)
    node.boot().ready("registry.reads")
    node.wait(10)
    assert node.effects_of(lifecycle_events.QueryDefinitionStatus) == []
    node.feed(lifecycle_events.GlobalRead("card", IDENTITY, None, global_known=False, failure="timed out"))
    node.wait(10)
    assert len(node.effects_of(lifecycle_events.QueryDefinitionStatus)) == 1


def test_other_nodes_are_not_queried_after_the_check_has_passed() -> None:
    node = Node().boot()
    node.ready("registry.reads")
    node.wait(60)
    assert node.effects_of(lifecycle_events.QueryDefinitionStatus) == []


def test_a_new_hardware_id_replaces_the_stored_one() -> None:
    node = Node()
    node.global_read = lifecycle_events.GlobalRead("card-2", IDENTITY, IDENTITY)
    node.boot().all_ready()
    assert node.effects_of(lifecycle_events.ReplaceIdentity) == [lifecycle_events.ReplaceIdentity("card-2")]
    assert node.state == "online"


def test_a_replacement_is_retried_until_the_registry_is_writable() -> None:
    node = Node()
    node.global_read, node.replaced = (
        lifecycle_events.GlobalRead("card-2", IDENTITY, IDENTITY),
        lifecycle_events.IdentityReplaced(False),
    )
    node.boot()
    node.ready("registry.reads", "liveness", "groups", "resources")
    node.feed(lifecycle_events.ControllersReady())
    assert node.state == "starting"
    node.ready("registry.writes")
    assert node.state == "starting"
    assert len(node.effects_of(lifecycle_events.ReplaceIdentity)) == 2
    node.replaced = lifecycle_events.IdentityReplaced(True)
    node.wait(1.0)
    assert node.state == "online"


def test_an_interrupted_replacement_is_completed() -> None:
    node = Node()
    new = StoredIdentity(IDENTITY.cluster_id, IDENTITY.number, IDENTITY.definition_id, "card-2")
    node.global_read = lifecycle_events.GlobalRead("card-2", IDENTITY, new, replacement=Replacement("card", "card-2"))
    node.boot().all_ready()
    assert node.state == "online"
    assert node.effects_of(lifecycle_events.EraseLocal) == []


def test_a_clone_is_refused_and_nothing_is_changed() -> None:
    node = Node()
    node.global_read = lifecycle_events.GlobalRead(
        "card", IDENTITY, IDENTITY, evidence=CloneEvidence(online_at="127.1.0.9:7400")
    )
    node.boot()
    node.ready("registry.reads")
    assert node.state == "failed"
    assert "127.1.0.9:7400" in node.machine.reason
    assert (
        node.effects_of(lifecycle_events.EraseLocal)
        == node.effects_of(lifecycle_events.ReplaceIdentity)
        == node.effects_of(lifecycle_events.RefreshLocal)
        == []
    )


def test_a_clone_that_liveness_detects_fails_without_erasing() -> None:
    node = Node().boot()
    node.ready("registry.reads")
    node.feed(lifecycle_events.CloneDetected("online under another boot id"))
    assert node.state == "failed"
    assert node.machine.verdict is not None
    assert node.machine.verdict.code == "identity.clone"
    assert node.effects_of(lifecycle_events.EraseLocal) == []


# --- leaving --------------------------------------------------------------------------------------------------


def test_going_offline_leaves_the_view_and_then_stops_components_in_reverse_order() -> None:
    node = online()
    effects = node.feed(lifecycle_events.OfflineRequested("an operator"))
    assert node.state == "offline"
    assert effects[0] == lifecycle_events.PersistOffline(True)
    kinds = [type(effect) for effect in effects]
    assert kinds.index(lifecycle_events.Leave) < kinds.index(lifecycle_events.StopComponent)
    stopped = [effect.name for effect in effects if isinstance(effect, lifecycle_events.StopComponent)]
    assert stopped == ["controller:gpu", "controllers", "resources", "groups", "liveness", "registry"]


def test_components_stop_one_after_the_other() -> None:
    node = online()
    node.ignored.add(lifecycle_events.StopComponent)
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    for name in ["controller:gpu", "controllers", "resources", "groups", "liveness", "registry"]:
        assert node.effects_of(lifecycle_events.StopComponent)[-1].name == name
        node.feed(lifecycle_events.ComponentStopped(name))
    assert node.state == "offline"


def test_components_stop_even_if_leaving_the_view_times_out() -> None:
    node = online()
    node.ignored.add(lifecycle_events.Leave)
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    assert node.effects_of(lifecycle_events.StopComponent) == []
    node.wait(3.1)
    assert node.state == "offline"


def test_a_shutdown_does_not_set_the_offline_flag() -> None:
    node = online()
    node.feed(lifecycle_events.OfflineRequested("the daemon ends", operator=False))
    assert node.state == "offline"
    assert node.effects_of(lifecycle_events.PersistOffline) == []


def test_going_online_again_uses_a_new_boot_id_and_clears_the_offline_flag() -> None:
    node = online()
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    node.feed(lifecycle_events.OnlineRequested(True, "boot-2"))
    node.all_ready()
    assert node.state == "online"
    assert node.machine.boot_id == "boot-2"
    assert node.effects_of(lifecycle_events.PersistOffline) == [
        lifecycle_events.PersistOffline(True),
        lifecycle_events.PersistOffline(False),
    ]
    assert [effect.boot_id for effect in node.effects_of(lifecycle_events.BeginBoot)] == ["boot-1", "boot-2"]


def test_an_online_request_while_leaving_rejoins_afterwards() -> None:
    node = online()
    node.ignored.add(lifecycle_events.StopComponent)
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    node.feed(lifecycle_events.OnlineRequested(True, "boot-2"))
    node.ignored.clear()
    node.feed(lifecycle_events.ComponentStopped("controller:gpu"))
    assert node.state == "checking"
    assert node.machine.boot_id == "boot-2"


def test_a_node_removed_from_the_view_rejoins_with_a_new_boot_id() -> None:
    node = online()
    effects = node.feed(lifecycle_events.Removed("boot-2", True))
    assert not any(isinstance(effect, lifecycle_events.Leave) for effect in effects)
    stops = [effect for effect in effects if isinstance(effect, lifecycle_events.StopComponent)]
    assert len(stops) == 6
    assert {stop.name for stop in stops if stop.keep} == {"registry", "liveness", "groups", "resources"}
    node.all_ready()
    assert (node.state, node.machine.boot_id) == ("online", "boot-2")


def test_an_offline_request_during_a_join_starts_no_more_components() -> None:
    node = Node()
    node.ignored.add(lifecycle_events.StartComponent)
    node.boot()
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    assert node.state == "offline"
    assert [effect.name for effect in node.effects_of(lifecycle_events.StopComponent)] == ["registry"]
    node.feed(lifecycle_events.ComponentStarted("registry"))
    assert len(node.effects_of(lifecycle_events.StartComponent)) == 1


def test_an_undefined_node_joins_when_it_is_defined_again() -> None:
    node = online()
    node.feed(lifecycle_events.OfflineRequested("undefine"))
    node.feed(lifecycle_events.Undefined())
    assert node.state == "undefined"
    node.feed(lifecycle_events.Defined(False, "boot-3"))
    assert node.state == "checking"


# --- crashes --------------------------------------------------------------------------------------------------


def test_a_crash_is_recorded_and_the_component_started_again() -> None:
    node = online()
    effects = node.feed(lifecycle_events.ComponentExited("groups", -11, "signal 11"))
    assert effects == [
        lifecycle_events.RecordCrash("groups", -11, "signal 11"),
        lifecycle_events.CloseFunctions(("groups",)),
    ]
    node.wait(0.1)
    assert node.effects_of(lifecycle_events.StartComponent)[-1].name != "groups"
    node.wait(0.2)
    assert node.effects_of(lifecycle_events.StartComponent)[-1].name == "groups"
    assert node.state == "online"


def test_the_restart_delay_doubles() -> None:
    node = online()
    delays = []
    for _ in range(4):
        node.feed(lifecycle_events.ComponentExited("groups", 1))
        assert node.machine.deadline is not None
        delays.append(round(node.machine.deadline - node.now, 3))
        node.wait(6.0)
    assert delays == [0.2, 0.4, 0.8, 1.6]


def test_repeated_crashes_of_a_core_component_fail_the_node() -> None:
    node = online()
    for _ in range(MAX_CRASHES):
        node.feed(lifecycle_events.ComponentExited("groups", 1, "out of memory"))
        node.wait(2.0)
    assert node.state == "failed"
    assert node.machine.reason == ("groups crashed 5 times within 60 s: out of memory; the node tries again after 30 s")
    assert node.effects_of(lifecycle_events.PersistOffline) == []
    node.feed(lifecycle_events.OnlineRequested(True, "boot-2"))
    assert node.state == "checking"
    node.wait(100)
    assert node.effects_of(lifecycle_events.Rejoin) == []


def test_a_failed_node_rejoins_with_back_off() -> None:
    node = online()
    delays = []
    for _ in range(6):
        for _ in range(MAX_CRASHES):
            node.wait(2.0)
            node.feed(lifecycle_events.ComponentExited("groups", 1, "the disk is full"))
        assert node.state == "failed" and node.machine.deadline is not None
        before = node.now
        node.now = node.machine.deadline
        assert node.feed() == [lifecycle_events.Rejoin()]
        delays.append(round(node.now - before))
        node.feed(lifecycle_events.Defined(True, "boot"))
        node.all_ready()
        assert node.state == "online"
    assert delays == [30, 60, 120, 240, 300, 300]


@pytest.mark.parametrize("input", [lifecycle_events.Undefined(), lifecycle_events.OfflineRequested("asked")])
def test_an_undefine_or_offline_request_cancels_the_rejoin(input: Any) -> None:
    node = online()
    for _ in range(MAX_CRASHES):
        node.feed(lifecycle_events.ComponentExited("groups", 1))
        node.wait(2.0)
    node.feed(input)
    node.wait(1000)
    assert node.effects_of(lifecycle_events.Rejoin) == [] and node.state in ("offline", "undefined")


def test_a_clone_does_not_try_again_by_itself() -> None:
    node = online()
    node.feed(lifecycle_events.CloneDetected("two of them"))
    assert node.state == "failed" and node.machine.deadline is None


def test_crashes_far_apart_do_not_add_up() -> None:
    node = online()
    for _ in range(3 * MAX_CRASHES):
        node.feed(lifecycle_events.ComponentExited("groups", 1))
        node.wait(30.0)
    assert node.state == "online"


def test_repeated_crashes_of_a_controller_do_not_fail_the_node() -> None:
    node = online()
    for _ in range(4 * MAX_CRASHES):
        node.feed(lifecycle_events.ComponentExited("controller:gpu", 1))
        node.wait(2.0)
    assert node.state == "online"
    assert node.machine.deadline == node.now - 2.0 + 60.0
    node.wait(60.0)
    assert node.effects_of(lifecycle_events.StartComponent)[-1].name == "controller:gpu"


def test_a_restart_of_liveness_or_resources_repeats_the_announcement_or_discovery() -> None:
    node = online()
    node.feed(lifecycle_events.ComponentExited("liveness", 1))
    node.wait(1.0)
    assert node.ready("liveness") == [lifecycle_events.Announce()]
    node.feed(lifecycle_events.ComponentExited("resources", 1))
    node.wait(1.0)
    assert node.ready("resources") == [lifecycle_events.Discover()]


def test_a_crash_during_a_join_does_not_block_the_next_component() -> None:
    node = Node()
    node.ignored.add(lifecycle_events.StartComponent)
    node.boot()
    node.feed(lifecycle_events.ComponentFailed("registry", "no memory"))
    assert [effect.name for effect in node.effects_of(lifecycle_events.StartComponent)] == ["registry", "liveness"]
    node.ignored.clear()
    node.feed(lifecycle_events.ComponentStarted("liveness"))
    node.wait(1.0)
    node.all_ready()
    assert node.state == "online"
    assert sorted(effect.step for effect in node.effects_of(lifecycle_events.RecordStep)) == [1, 2, 3, 4, 6, 7]


def test_a_registry_that_crashes_before_the_identity_check_is_read_again() -> None:
    node = Node()
    node.ignored.add(lifecycle_events.ReadGlobal)
    node.boot()
    node.ready("registry.reads")
    node.feed(lifecycle_events.ComponentExited("registry", 1))
    node.feed(lifecycle_events.GlobalRead("card", IDENTITY, None, global_known=False, failure="the registry died"))
    node.wait(5.0)
    assert node.state == "checking"
    assert node.machine.waiting_for == ["registry.reads"]
    node.ignored.clear()
    node.all_ready()
    assert node.state == "online"


# --- arbitrary inputs -----------------------------------------------------------------------------------------


def test_an_impossible_transition_names_the_state_and_the_input() -> None:
    node = online()
    with pytest.raises(ImpossibleTransition, match=r"online \+ Started"):
        node.machine.step(0.0, lifecycle_events.Started(True, True, False, "x"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200))
def test_random_inputs_keep_the_invariants_and_the_node_can_still_join(seed: int) -> None:
    rng = random.Random(seed)
    node = Node()
    node.ignored = set(
        rng.sample(
            [lifecycle_events.Leave, lifecycle_events.Discover, lifecycle_events.Announce, lifecycle_events.ReadGlobal],
            2,
        )
    )
    node.boot()
    reads = [
        SAME,
        SAME,
        lifecycle_events.GlobalRead("card", IDENTITY, None, global_known=False),
        lifecycle_events.GlobalRead("card-2", IDENTITY, IDENTITY),
    ]
    for number in range(60):
        node.global_read = rng.choice(reads)
        node.replaced = lifecycle_events.IdentityReplaced(rng.random() < 0.5)
        node.feed(
            rng.choice(
                [
                    lifecycle_events.ComponentExited(rng.choice(ORDER), 1),
                    lifecycle_events.ComponentExited("controllers", 1),
                    lifecycle_events.FunctionReady(rng.choice(list(OFFERED))),
                    lifecycle_events.OfflineRequested("an operator"),
                    lifecycle_events.OnlineRequested(True, f"again-{number}"),
                    lifecycle_events.Removed(f"removed-{number}", True),
                    lifecycle_events.ControllersRequested(("controllers",)),
                    lifecycle_events.ControllersReady(),
                    lifecycle_events.DiscoveryDone(),
                    lifecycle_events.Announced(rng.random() < 0.5),
                    lifecycle_events.Left(),
                    lifecycle_events.GlobalRead("card", IDENTITY, IDENTITY),
                    lifecycle_events.ComponentStarted(rng.choice(ORDER)),
                ]
            )
        )
        node.wait(rng.choice([0.0, 0.1, 1.0, 10.0]))
    node.ignored.clear()
    node.global_read, node.replaced = SAME, lifecycle_events.IdentityReplaced(True)
    node.wait(10.0)
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    node.wait(10.0)
    assert node.state == "offline"
    node.feed(lifecycle_events.OnlineRequested(True, "last"))
    node.all_ready()
    assert (node.state, node.machine.boot_id) == ("online", "last")


@pytest.mark.parametrize(
    "interruption", [lifecycle_events.OfflineRequested("an operator"), lifecycle_events.Switch("other", True, "a move")]
)
def test_a_removed_node_is_rejoining_until_it_is_told_to_leave(interruption: Any) -> None:
    node = online()
    node.ignored.add(lifecycle_events.StopComponent)
    node.feed(lifecycle_events.Removed("again", True))
    assert node.machine.is_rejoining
    node.feed(interruption)
    assert node.machine.has_dropped_out and not node.machine.is_rejoining


def test_a_clone_is_not_rejoining() -> None:
    node = online()
    node.ignored.add(lifecycle_events.StopComponent)
    node.feed(lifecycle_events.CloneDetected("a clone"))
    assert node.state == "leaving" and not node.machine.is_rejoining


def test_a_leaving_node_names_its_step() -> None:
    node = Node().boot().all_ready()
    node.ignored = {lifecycle_events.Leave, lifecycle_events.StopComponent}
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    assert "leaving the view" in node.machine.leave_step
    node.feed(lifecycle_events.Left())
    assert node.machine.leave_step == "stopping controller:gpu"
