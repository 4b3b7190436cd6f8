"""What failover does while the cluster is held after a restore, and what it predicts for the end of the hold."""

from itertools import product

import pytest
from covey.components.management.failover.component.explanations.hold_plan import steps_after_hold
from covey.components.management.failover.component.running.machine import ServiceMachine
from covey.components.management.failover.component.shared_state.mirror import UNDEFINED
from covey.components.management.failover.model.fencing import FenceMachine, Target
from covey.components.management.failover.model.messages import Device, Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, ResourceRef, State

DB = Definition((ResourceRef("A", "db"),), nodes=("n1", "n2"), fence=("off",))
OWNED = State("n1", 7, DB.fingerprint, active=True, resources=DB.resources)


def held(state: State, definition: Definition = DB, **phases: str) -> Situation:
    members = {node: Member({"db": Status(phase, DB.fingerprint)}) for node, phase in phases.items()}
    return Situation("db", definition, state, members, held=True)


def test_a_held_node_neither_starts_nor_stops_nor_fences() -> None:
    states = (State(), State(stopped=True), OWNED, State("n2", 7, "other", active=True, restart=True))
    phases = ("probing", "stopped", "found", "running")
    for state, definition, phase, token in product(states, (DB, UNDEFINED), phases, (None, 7)):
        situation, status = held(state, definition, n1=phase), Status(phase, DB.fingerprint)
        decision = ServiceMachine("n1").decide(0, situation, status, token, retiring=not situation.defined)
        assert decision.action not in ("acquire", "fence"), (situation, token)
        assert decision.mode == "keep" or (phase, decision.mode) == ("stopped", "stop"), (situation, token)


def test_a_node_that_leaves_during_a_hold_stops_what_is_active() -> None:
    machine, status = ServiceMachine("n2"), Status("found", DB.fingerprint)
    machine.leaving = True
    assert machine.decide(0, held(OWNED, n2="found"), status, None, retiring=True).mode == "stop"


def test_an_absent_owner_is_not_fenced_during_a_hold() -> None:
    machine, devices = FenceMachine("n2"), {"bmc": Device(("n1",), "fence_dummy", after=0)}
    machine.observe(0, {"n1": "a", "n2": "b"})
    machine.observe(1, {"n2": "b"})
    situation = held(OWNED, n2="stopped")
    assert machine.for_absence(2, Target("n1", (situation,), devices)) is None
    assert machine.for_absence(2, Target("n1", (Situation("db", DB, OWNED, situation.members),), devices))


@pytest.mark.parametrize(
    ("situation", "steps"),
    [
        (
            held(OWNED, n2="stopped"),
            [("start", "n2", "after fencing n1; a move to another cluster since the backup may be unknown here")],
        ),
        (held(OWNED, n1="found", n2="found"), [("stop", "n2", "it is to run on n1"), ("adopt", "n1", "")]),
        (held(State(stopped=True), n1="stopped", n2="found"), [("stop", "n2", "an operator stopped it")]),
        (held(State(), UNDEFINED, n1="found"), [("stop", "n1", "it is not defined")]),
        (held(State(paused=True), n1="found"), [("none", None, "an operator paused it")]),
    ],
)
def test_the_plan_names_each_start_stop_and_fencing(situation: Situation, steps: list[tuple[str, ...]]) -> None:
    assert [(step.action, step.node, step.note) for step in steps_after_hold(situation)] == steps


@pytest.mark.parametrize("failure_on_n2", ["", "bad config"])
def test_the_plan_knows_that_resuming_forgets_failures(failure_on_n2: str) -> None:
    failures = {"n1": "bad config", "n2": failure_on_n2}
    members = {node: Member({"db": Status("stopped", DB.fingerprint, failed=text)}) for node, text in failures.items()}
    (step,) = steps_after_hold(Situation("db", DB, State(), members, held=True))
    assert (step.action, step.node) == ("start", "n1")


def test_the_plan_names_a_fencing_that_waits_for_a_requirement() -> None:
    members = {"n2": Member({"db": Status("stopped", DB.fingerprint, unmet="Service nginx")})}
    (step,) = steps_after_hold(Situation("db", DB, OWNED, members, held=True))
    assert step.action == "none"
    assert "after fencing n1" in step.note
