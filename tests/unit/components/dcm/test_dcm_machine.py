"""The life of a node: which component starts when, what a verdict leads to, and what a crash does."""

from __future__ import annotations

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
ME = StoredIdentity("c" * 32, 2, "d" * 32, "card")
SAME = lifecycle_events.GlobalRead("card", ME, ME)
GONE = lifecycle_events.GlobalRead("card", ME, None)


class Node:
    """The machine with a service around it that does at once what it is told, unless it is in `deaf`."""

    def __init__(self, **plan: Any) -> None:
        self.machine = NodeMachine(lifecycle_events.StartPlan(ORDER, OFFERED, **plan))
        self.now = 0.0
        self.done: list[Any] = []
        self.deaf: set[type[Any]] = set()
        self.found = SAME
        self.replaced = lifecycle_events.IdentityReplaced(True)
        self.boots = 0

    def feed(self, input: Any = None) -> list[Any]:
        """Feed an input and all that follows from it at once; return the effects."""
        begin, inputs = len(self.done), [input]
        while inputs:
            effects = self.machine.step(self.now, inputs.pop(0))
            self.machine.check_invariants()
            self.done += effects
            for effect in effects:
                if type(effect) not in self.deaf:
                    inputs += self.answer(effect)
        return self.done[begin:]

    def answer(self, effect: Any) -> list[Any]:
        if isinstance(effect, lifecycle_events.StartComponent):
            return [lifecycle_events.ComponentStarted(effect.name)]
        if isinstance(effect, lifecycle_events.StopComponent):
            return [lifecycle_events.ComponentStopped(effect.name)]
        simple = {
            lifecycle_events.ReadGlobal: self.found,
            lifecycle_events.ReplaceIdentity: self.replaced,
            lifecycle_events.Discover: lifecycle_events.DiscoveryDone(),
            lifecycle_events.Announce: lifecycle_events.Announced(),
            lifecycle_events.Leave: lifecycle_events.Left(),
            lifecycle_events.EraseLocal: lifecycle_events.Erased(),
        }
        return [simple[type(effect)]] if type(effect) in simple else []

    def wait(self, seconds: float) -> list[Any]:
        """Let time pass, with every deadline in it."""
        begin, end = len(self.done), self.now + seconds
        while (deadline := self.machine.deadline) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            self.feed()
        self.now = end
        return self.done[begin:]

    def boot(self, server: bool = True) -> Node:
        self.boots += 1
        self.feed(lifecycle_events.Started(True, server, False, f"boot-{self.boots}"))
        return self

    def ready(self, *functions: str) -> list[Any]:
        begin = len(self.done)
        for function in functions:
            self.feed(lifecycle_events.FunctionReady(function))
        return self.done[begin:]

    def all_ready(self) -> Node:
        self.ready("registry.log", "registry.reads", "liveness", "groups", "registry.writes", "resources")
        self.feed(lifecycle_events.ControllersRequested(("controllers", "controller:gpu")))
        self.feed(lifecycle_events.ControllersReady())
        return self

    @property
    def state(self) -> str:
        return self.machine.state

    def of(self, type_: type[Any]) -> list[Any]:
        return [effect for effect in self.done if isinstance(effect, type_)]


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
def test_how_a_daemon_starts(facts: dict[str, Any], state: str) -> None:
    node = Node()
    given: dict[str, Any] = {"defined": True, "server": True, "offline": False, "boot_id": "boot"} | facts
    node.feed(lifecycle_events.Started(**given))
    assert node.state == state
    assert bool(node.of(lifecycle_events.StartComponent)) == (state == "checking")


def test_a_boot_in_its_steps() -> None:
    node = Node().boot().all_ready()
    assert node.of(lifecycle_events.BeginBoot) == [lifecycle_events.BeginBoot("boot-1")]
    assert [e.name for e in node.of(lifecycle_events.StartComponent)] == [*ORDER, "controllers", "controller:gpu"]
    assert [(e.step, e.outcome) for e in node.of(lifecycle_events.RecordStep)] == [
        (1, "done"),
        (2, "done"),
        (3, "done"),
        (4, "done"),
        (6, "done"),
        (7, "done"),
    ]
    states = [e.state for e in node.of(lifecycle_events.StateChanged)]
    assert states == ["checking", "starting", "configuring", "online"]


def test_on_a_registry_client_step_1_is_remote() -> None:
    node = Node().boot(server=False)
    assert node.of(lifecycle_events.RecordStep)[0] == lifecycle_events.RecordStep(1, "started registry", "remote")


def test_one_component_starts_after_the_other() -> None:
    node = Node()
    node.deaf.add(lifecycle_events.StartComponent)
    node.boot()
    for name in ORDER:
        assert node.of(lifecycle_events.StartComponent)[-1].name == name
        node.feed(lifecycle_events.ComponentStarted(name))
    assert len(node.of(lifecycle_events.StartComponent)) == 4


def test_local_configuration_is_renewed_before_anybody_may_use_it() -> None:
    node = Node().boot()
    assert node.of(lifecycle_events.OpenFunctions) == []
    effects = node.ready("registry.reads")
    kinds = [type(effect) for effect in effects]
    assert kinds.index(lifecycle_events.RefreshLocal) < kinds.index(lifecycle_events.OpenFunctions)


@pytest.mark.parametrize("missing", REQUIRED_FUNCTIONS)
def test_it_is_not_announced_before_every_needed_function_is_there(missing: str) -> None:
    node = Node().boot()
    node.ready("registry.reads", *(function for function in REQUIRED_FUNCTIONS if function != missing))
    node.feed(lifecycle_events.ControllersReady())
    assert node.state == "starting"
    assert node.machine.waiting_for == [missing]
    assert node.of(lifecycle_events.Announce) == []
    node.ready(missing)
    assert node.state == "online"


def test_discovery_is_waited_for_half_a_second_at_most() -> None:
    node = Node()
    node.deaf.add(lifecycle_events.Discover)
    node.boot().all_ready()
    assert node.state == "configuring"
    node.wait(0.49)
    assert node.of(lifecycle_events.Announce) == []
    node.wait(0.02)
    assert node.of(lifecycle_events.Announce) == [lifecycle_events.Announce()]
    node.feed(lifecycle_events.DiscoveryDone())
    assert node.of(lifecycle_events.Announce) == [lifecycle_events.Announce()]


def test_controllers_that_do_not_get_ready_do_not_hold_the_join() -> None:
    node = Node().boot()
    node.ready("registry.reads", *REQUIRED_FUNCTIONS)
    assert node.state == "configuring"
    node.wait(1.1)
    assert node.state == "online"


def test_controllers_that_are_quicker_than_the_rest_are_not_forgotten() -> None:
    node = Node().boot()
    node.ready("registry.reads", "liveness", "groups", "resources")
    node.feed(lifecycle_events.ControllersReady())
    node.ready("registry.writes")
    assert node.state == "online"
    assert len(node.of(lifecycle_events.Discover)) == 1


def test_liveness_that_does_not_listen_is_told_again() -> None:
    node = Node()
    node.deaf.add(lifecycle_events.Announce)
    node.boot().all_ready()
    for _ in range(3):
        node.feed(lifecycle_events.Announced(False))
        node.wait(1.0)
    assert len(node.of(lifecycle_events.Announce)) == 4
    node.feed(lifecycle_events.Announced(True))
    assert node.state == "online"


# --- verdicts -------------------------------------------------------------------------------------------------


def test_undefined_while_away() -> None:
    node = Node()
    node.found = GONE
    node.boot()
    node.ready("registry.reads")
    assert node.state == "undefined"
    assert "undefined while it was away" in node.machine.reason
    assert [(e.step, e.outcome) for e in node.of(lifecycle_events.RecordStep)][-1] == (7, "failed")
    kinds = [type(effect) for effect in node.done]
    assert kinds.index(lifecycle_events.EraseLocal) > max(
        i for i, kind in enumerate(kinds) if kind is lifecycle_events.StopComponent
    )
    assert node.of(lifecycle_events.Announce) == []


def test_a_registry_that_cannot_be_read_decides_nothing() -> None:
    node = Node()
    node.found = lifecycle_events.GlobalRead("card", ME, None, global_known=False, failure="no quorum")
    node.boot()
    node.ready("registry.reads")
    node.wait(60)
    assert node.state == "checking"
    assert node.machine.reason == "no quorum"
    assert node.of(lifecycle_events.EraseLocal) == []
    assert 55 <= len(node.of(lifecycle_events.ReadGlobal)) <= 62
    assert len([e for e in node.of(lifecycle_events.RecordStep) if e.outcome == "waiting"]) == 1
    node.found = SAME
    node.wait(1.0)
    assert node.state == "starting"


def test_without_a_registry_other_nodes_are_asked_and_only_their_proof_counts() -> None:
    node = Node().boot()
    node.wait(1.9)
    assert node.of(lifecycle_events.QueryDefinitionStatus) == []
    node.wait(5.2)
    assert len(node.of(lifecycle_events.QueryDefinitionStatus)) == 2
    assert node.state == "checking"
    node.feed(GONE)
    assert node.state == "undefined"
    assert len(node.of(lifecycle_events.EraseLocal)) == 1
    node.wait(60)
    assert len(node.of(lifecycle_events.QueryDefinitionStatus)) == 2


def test_once_judged_nobody_is_asked() -> None:
    node = Node().boot()
    node.ready("registry.reads")
    node.wait(60)
    assert node.of(lifecycle_events.QueryDefinitionStatus) == []


def test_replaced_identity_hardware() -> None:
    node = Node()
    node.found = lifecycle_events.GlobalRead("card-2", ME, ME)
    node.boot().all_ready()
    assert node.of(lifecycle_events.ReplaceIdentity) == [lifecycle_events.ReplaceIdentity("card-2")]
    assert node.state == "online"


def test_a_replacement_that_must_wait_for_open_writes() -> None:
    node = Node()
    node.found, node.replaced = lifecycle_events.GlobalRead("card-2", ME, ME), lifecycle_events.IdentityReplaced(False)
    node.boot()
    node.ready("registry.reads", "liveness", "groups", "resources")
    node.feed(lifecycle_events.ControllersReady())
    assert node.state == "starting"
    node.ready("registry.writes")
    assert node.state == "starting"
    assert len(node.of(lifecycle_events.ReplaceIdentity)) == 2
    node.replaced = lifecycle_events.IdentityReplaced(True)
    node.wait(1.0)
    assert node.state == "online"


def test_a_begun_replacement_is_completed() -> None:
    node = Node()
    new = StoredIdentity(ME.cluster_id, ME.number, ME.definition_id, "card-2")
    node.found = lifecycle_events.GlobalRead("card-2", ME, new, replacement=Replacement("card", "card-2"))
    node.boot().all_ready()
    assert node.state == "online"
    assert node.of(lifecycle_events.EraseLocal) == []


def test_a_clone_is_refused_and_nothing_is_changed() -> None:
    node = Node()
    node.found = lifecycle_events.GlobalRead("card", ME, ME, evidence=CloneEvidence(online_at="127.1.0.9:7400"))
    node.boot()
    node.ready("registry.reads")
    assert node.state == "failed"
    assert "127.1.0.9:7400" in node.machine.reason
    assert (
        node.of(lifecycle_events.EraseLocal)
        == node.of(lifecycle_events.ReplaceIdentity)
        == node.of(lifecycle_events.RefreshLocal)
        == []
    )


def test_a_clone_that_only_liveness_sees() -> None:
    node = Node().boot()
    node.ready("registry.reads")
    node.feed(lifecycle_events.CloneDetected("online under another boot id"))
    assert node.state == "failed"
    assert node.machine.verdict is not None
    assert node.machine.verdict.code == "identity.clone"
    assert node.of(lifecycle_events.EraseLocal) == []


# --- leaving --------------------------------------------------------------------------------------------------


def test_offline_in_order() -> None:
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
    node.deaf.add(lifecycle_events.StopComponent)
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    for name in ["controller:gpu", "controllers", "resources", "groups", "liveness", "registry"]:
        assert node.of(lifecycle_events.StopComponent)[-1].name == name
        node.feed(lifecycle_events.ComponentStopped(name))
    assert node.state == "offline"


def test_a_view_that_does_not_change_does_not_hold_the_end() -> None:
    node = online()
    node.deaf.add(lifecycle_events.Leave)
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    assert node.of(lifecycle_events.StopComponent) == []
    node.wait(3.1)
    assert node.state == "offline"


def test_the_end_of_the_daemon_is_no_operators_word() -> None:
    node = online()
    node.feed(lifecycle_events.OfflineRequested("the daemon ends", operator=False))
    assert node.state == "offline"
    assert node.of(lifecycle_events.PersistOffline) == []


def test_online_again_has_a_new_boot_id_and_forgets_the_operators_word() -> None:
    node = online()
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    node.feed(lifecycle_events.OnlineRequested(True, "boot-2"))
    node.all_ready()
    assert node.state == "online"
    assert node.machine.boot_id == "boot-2"
    assert node.of(lifecycle_events.PersistOffline) == [
        lifecycle_events.PersistOffline(True),
        lifecycle_events.PersistOffline(False),
    ]
    assert [e.boot_id for e in node.of(lifecycle_events.BeginBoot)] == ["boot-1", "boot-2"]


def test_online_asked_while_it_leaves() -> None:
    node = online()
    node.deaf.add(lifecycle_events.StopComponent)
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    node.feed(lifecycle_events.OnlineRequested(True, "boot-2"))
    node.deaf.clear()
    node.feed(lifecycle_events.ComponentStopped("controller:gpu"))
    assert node.state == "checking"
    assert node.machine.boot_id == "boot-2"


def test_removed_by_the_others_it_comes_back_as_a_new_boot() -> None:
    node = online()
    effects = node.feed(lifecycle_events.Removed("boot-2", True))
    assert not any(isinstance(effect, lifecycle_events.Leave) for effect in effects)
    assert len([effect for effect in effects if isinstance(effect, lifecycle_events.StopComponent)]) == 6
    node.all_ready()
    assert (node.state, node.machine.boot_id) == ("online", "boot-2")


def test_offline_before_it_is_online() -> None:
    node = Node()
    node.deaf.add(lifecycle_events.StartComponent)
    node.boot()
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    assert node.state == "offline"
    assert [e.name for e in node.of(lifecycle_events.StopComponent)] == ["registry"]
    node.feed(lifecycle_events.ComponentStarted("registry"))
    assert len(node.of(lifecycle_events.StartComponent)) == 1


def test_a_node_that_was_undefined_while_offline() -> None:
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
    assert node.of(lifecycle_events.StartComponent)[-1].name != "groups"
    node.wait(0.2)
    assert node.of(lifecycle_events.StartComponent)[-1].name == "groups"
    assert node.state == "online"


def test_the_pauses_grow() -> None:
    node = online()
    pauses = []
    for _ in range(4):
        node.feed(lifecycle_events.ComponentExited("groups", 1))
        assert node.machine.deadline is not None
        pauses.append(round(node.machine.deadline - node.now, 3))
        node.wait(6.0)
    assert pauses == [0.2, 0.4, 0.8, 1.6]


def test_one_that_keeps_crashing_takes_the_node_offline_in_order() -> None:
    node = online()
    for _ in range(MAX_CRASHES):
        node.feed(lifecycle_events.ComponentExited("groups", 1, "out of memory"))
        node.wait(2.0)
    assert node.state == "failed"
    assert node.machine.reason == ("groups crashed 5 times within 60 s: out of memory; the node tries again after 30 s")
    assert node.of(lifecycle_events.PersistOffline) == []
    node.feed(lifecycle_events.OnlineRequested(True, "boot-2"))
    assert node.state == "checking"
    node.wait(100)
    assert node.of(lifecycle_events.Rejoin) == []


def test_a_node_that_gave_up_tries_again_after_longer_and_longer_pauses() -> None:
    node = online()
    pauses = []
    for _ in range(6):
        for _ in range(MAX_CRASHES):
            node.wait(2.0)
            node.feed(lifecycle_events.ComponentExited("groups", 1, "the disk is full"))
        assert node.state == "failed" and node.machine.deadline is not None
        before = node.now
        node.now = node.machine.deadline
        assert node.feed() == [lifecycle_events.Rejoin()]
        pauses.append(round(node.now - before))
        node.feed(lifecycle_events.Defined(True, "boot"))
        node.all_ready()
        assert node.state == "online"
    assert pauses == [30, 60, 120, 240, 300, 300]


@pytest.mark.parametrize("input", [lifecycle_events.Undefined(), lifecycle_events.OfflineRequested("asked")])
def test_what_somebody_else_wanted_meanwhile_is_not_undone(input: Any) -> None:
    node = online()
    for _ in range(MAX_CRASHES):
        node.feed(lifecycle_events.ComponentExited("groups", 1))
        node.wait(2.0)
    node.feed(input)
    node.wait(1000)
    assert node.of(lifecycle_events.Rejoin) == [] and node.state in ("offline", "undefined")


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


def test_a_controller_that_keeps_crashing_hurts_nobody() -> None:
    node = online()
    for _ in range(4 * MAX_CRASHES):
        node.feed(lifecycle_events.ComponentExited("controller:gpu", 1))
        node.wait(2.0)
    assert node.state == "online"
    assert node.machine.deadline == node.now - 2.0 + 60.0
    node.wait(60.0)
    assert node.of(lifecycle_events.StartComponent)[-1].name == "controller:gpu"


def test_after_its_crash_liveness_is_told_again_and_resources_discover_again() -> None:
    node = online()
    node.feed(lifecycle_events.ComponentExited("liveness", 1))
    node.wait(1.0)
    assert node.ready("liveness") == [lifecycle_events.Announce()]
    node.feed(lifecycle_events.ComponentExited("resources", 1))
    node.wait(1.0)
    assert node.ready("resources") == [lifecycle_events.Discover()]


def test_a_crash_in_the_middle_of_a_boot_holds_nobody_else() -> None:
    node = Node()
    node.deaf.add(lifecycle_events.StartComponent)
    node.boot()
    node.feed(lifecycle_events.ComponentFailed("registry", "no memory"))
    assert [e.name for e in node.of(lifecycle_events.StartComponent)] == ["registry", "liveness"]
    node.deaf.clear()
    node.feed(lifecycle_events.ComponentStarted("liveness"))
    node.wait(1.0)
    node.all_ready()
    assert node.state == "online"
    assert sorted(e.step for e in node.of(lifecycle_events.RecordStep)) == [1, 2, 3, 4, 6, 7]


def test_a_registry_that_crashes_before_the_verdict_is_read_again() -> None:
    node = Node()
    node.deaf.add(lifecycle_events.ReadGlobal)
    node.boot()
    node.ready("registry.reads")
    node.feed(lifecycle_events.ComponentExited("registry", 1))
    node.feed(lifecycle_events.GlobalRead("card", ME, None, global_known=False, failure="the registry died"))
    node.wait(5.0)
    assert node.state == "checking"
    assert node.machine.waiting_for == ["registry.reads"]
    node.deaf.clear()
    node.all_ready()
    assert node.state == "online"


# --- all together ---------------------------------------------------------------------------------------------


def test_what_cannot_be_shows_the_story() -> None:
    node = online()
    with pytest.raises(ImpossibleTransition, match=r"online \+ Started"):
        node.machine.step(0.0, lifecycle_events.Started(True, True, False, "x"))


@pytest.mark.parametrize("seed", range(200))
def test_whatever_happens_the_invariants_hold_and_it_can_still_come_online(seed: int) -> None:
    chance = random.Random(seed)
    node = Node()
    node.deaf = set(
        chance.sample(
            [lifecycle_events.Leave, lifecycle_events.Discover, lifecycle_events.Announce, lifecycle_events.ReadGlobal],
            2,
        )
    )
    node.boot()
    found = [
        SAME,
        SAME,
        lifecycle_events.GlobalRead("card", ME, None, global_known=False),
        lifecycle_events.GlobalRead("card-2", ME, ME),
    ]
    for number in range(60):
        node.found = chance.choice(found)
        node.replaced = lifecycle_events.IdentityReplaced(chance.random() < 0.5)
        node.feed(
            chance.choice(
                [
                    lifecycle_events.ComponentExited(chance.choice(ORDER), 1),
                    lifecycle_events.ComponentExited("controllers", 1),
                    lifecycle_events.FunctionReady(chance.choice(list(OFFERED))),
                    lifecycle_events.OfflineRequested("an operator"),
                    lifecycle_events.OnlineRequested(True, f"again-{number}"),
                    lifecycle_events.Removed(f"removed-{number}", True),
                    lifecycle_events.ControllersRequested(("controllers",)),
                    lifecycle_events.ControllersReady(),
                    lifecycle_events.DiscoveryDone(),
                    lifecycle_events.Announced(chance.random() < 0.5),
                    lifecycle_events.Left(),
                    lifecycle_events.GlobalRead("card", ME, ME),
                    lifecycle_events.ComponentStarted(chance.choice(ORDER)),
                ]
            )
        )
        node.wait(chance.choice([0.0, 0.1, 1.0, 10.0]))
    node.deaf.clear()
    node.found, node.replaced = SAME, lifecycle_events.IdentityReplaced(True)
    node.wait(10.0)
    node.feed(lifecycle_events.OfflineRequested("an operator"))
    node.wait(10.0)
    assert node.state == "offline"
    node.feed(lifecycle_events.OnlineRequested(True, "last"))
    node.all_ready()
    assert (node.state, node.machine.boot_id) == ("online", "last")
