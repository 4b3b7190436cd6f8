"""The effects that failover and the declared resources predict."""

import dataclasses
from typing import Any

import pytest
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.management.declared.apply.effects import declared_effects
from covey.components.management.declared.model.declaration import Declaration, Trigger
from covey.components.management.failover.component.commands.effects import predict, without_nodes
from covey.components.management.failover.component.explanations.hold_plan import steps_after_hold
from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.management.failover.model.settings import depends_on
from covey.components.records.failover import Definition, ResourceRef, State

A, B, C = (ResourceRef("Job", key) for key in "abc")
BEFORE = Definition((A, B))


def predicted(definition: Definition, active: tuple = BEFORE.resources, **flags: Any) -> list[tuple[str, bool, str]]:
    state = State("n1", 7, BEFORE.fingerprint, active=True, resources=active, **flags)
    members = {"n1": Member({"web": Status("running", BEFORE.fingerprint)})}
    situation = Situation("web", definition, state, members, "n1")
    return [
        (each.action, each.certain, each.note)
        for each in predict(dataclasses.replace(situation, definition=BEFORE), situation)
    ]


@pytest.mark.parametrize(
    ("definition", "expected"),
    [
        (Definition((A, B, C)), ("start", True, "only Job c")),
        (Definition((A,)), ("stop", True, "only Job b")),
        (Definition((A, C, B)), ("restart", True, "stops Job b; starts Job c, Job b")),
        (Definition((A, B), nodes=("n2",)), ("stop", True, "no node can run it now")),
        (Definition((A, B), requires=(C,)), ("stop", False, "if the new requirement on Job c is not met")),
    ],
)
def test_an_edit_affects_only_what_it_must(definition: Definition, expected: tuple[str, bool, str]) -> None:
    assert predicted(definition) == [expected]
    assert predicted(definition, paused=True) == []


@pytest.mark.parametrize(
    ("absent", "standby", "expected"),
    [
        (["n1"], [], ["no node starts it while the cluster is held"]),
        ([], ["n1"], ["it stays there while the cluster is held"]),
        ([], ["n2"], []),
        (["n2"], [], []),
    ],
)
def test_a_hold_has_hazards_wherever_the_service_is_active(absent, standby, expected) -> None:
    members = {
        node: Member({"web": Status(phase, BEFORE.fingerprint)})
        for node, phase in {"n1": "found", "n2": "stopped"}.items()
    }
    held = Situation("web", BEFORE, State(), members, held=True)
    effects = predict(held, without_nodes(held, absent, standby))
    assert [(each.node, each.note) for each in effects if each.is_hazard] == [("n1", note) for note in expected]
    (effect,) = predict(held, dataclasses.replace(held, definition=Definition((A, B), nodes=("n3",))))
    assert (effect.is_hazard, effect.note) == (True, "no node could run it when the hold ends")


def test_the_whole_service_restarts_if_its_stored_state_lists_no_resources() -> None:
    assert predicted(Definition((A,)), active=()) == [
        ("restart", True, "its resources cannot be changed while it runs")
    ]


@pytest.mark.parametrize(
    ("option", "expected"),
    [("classes.Job.exec.read", True), ("classes.Job.exec.read (./job.sh)", False), ("files (other.yaml)", False)],
)
def test_an_edited_script_needs_no_restart(option: str, expected: bool) -> None:
    assert depends_on(A, "exec", f"controllers.exec.options.{option}", ["Job"]) == expected


def test_declared_changes_name_each_action_once_for_each_node_that_changes() -> None:
    restart = (Trigger(cls="Service", key="nginx", action="Restart"),)
    after = {
        "a": Declaration(cls="File", values={}, on_change=restart),
        "b": Declaration(cls="File", values={}, on_change=restart),
        "cron": Declaration(cls="Service", values={"Name": "cron"}, per_node={"n2": {"ShouldRun": False}}),
    }
    changes = [("a", ["n1"], "set"), ("b", ["n1"], "define"), ("b", ["n2"], "skip"), ("cron", ["n1", "n2"], "set")]
    rows = [NodeChange("resources", name, nodes, "", "", action, "") for name, nodes, action in changes]
    assert [(each.service, each.node, each.action) for each in declared_effects({}, after, rows)] == [
        ("Service cron", "n2", "stop"),
        ("Service nginx", "n1", "restart"),
    ]


def test_the_plan_for_the_end_of_a_hold_names_a_fencing_that_it_releases() -> None:
    state = State().blocking("n1", "it is stuck", BEFORE.resources, escalate=True)
    held = Situation("web", BEFORE, state, unfenceable={}, fenceable=frozenset({"n1"}), held=True)
    assert "n1 may then be fenced" in str(list(steps_after_hold(held)))
    assert "fenced" not in str(list(steps_after_hold(dataclasses.replace(held, fenceable=frozenset()))))
