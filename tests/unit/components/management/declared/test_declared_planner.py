"""The planner of declared resources."""

from typing import Any

import pytest
from covey.components.management.declared.model.declaration import Declaration, interpret, resolve
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.class_decisions.due_changes import plan
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Assessment, Observation
from covey.components.records.failover import State
from covey.components.resources.rpc.failover_rules import ManagedResource
from covey.controllers.schema.classes import Attribute, ClassDescription, Field
from covey.errors import BadAttribute

LOGIN = (Field(name="User", type="string"), Field(name="Pin", type="uint32", sensitive=True))
LAMP = ClassDescription(
    name="Lamp",
    version=1,
    controller="lamps",
    key=("Name",),
    format=2,
    attributes=(
        Attribute(name="Name", type="string", kind="persistent"),
        Attribute(name="Level", type="uint32", kind="dynamic", writable=True, renamed_from=("Power",)),
        Attribute(name="Login", type="record", kind="persistent", writable=True, fields=LOGIN),
    ),
)


def planner_for(**values: Any) -> DeclaredClass:
    planner = DeclaredClass(1, "n1", lambda attempts: 2.0 ** (attempts - 1))
    planner.declare(0.0, {"desk": Declaration(cls="Lamp", values={"Name": "desk", **values})}, {})
    planner.describe(LAMP)
    return planner


def observed(listed_at: float, attributes: dict[str, Any], state: dict[str, Any] | None = None) -> Observation:
    managed = [] if state is None else [ManagedResource("light", "desk", "Start", "Stop", State(**state))]
    return Observation(LAMP, "", listed_at, lambda _: attributes, {}, managed)


@pytest.mark.parametrize(
    ("state", "obstacle"),
    [
        ({}, "is not running"),
        ({"owner": "n1"}, "is not running"),
        ({"owner": "n2", "active": True}, "runs on n2"),
        ({"owner": "n1", "active": True, "paused": True}, "is paused"),
        ({"owner": "n1", "active": True, "stopped": True}, "is stopped"),
        ({"owner": "n1", "active": True, "blocked": {"n2": "stop failed"}}, "is blocked"),
    ],
)
def test_a_resource_under_failover_is_corrected_only_on_its_running_owner(state: dict[str, Any], obstacle: str) -> None:
    planner = planner_for(Level=5)
    held = observed(1.0, {"Level": 1}, state)
    assert plan(2.0, planner, held).due == []
    assert assess(planner, planner.entries["desk"], held).obstacle.reason == f"the failover service light {obstacle}"

    owning = {"owner": "n1", "active": True}
    work = plan(3.0, planner, observed(1.0, {"Level": 1}, owning))
    assert (work.due, work.discover_since) == ([], 3.0)
    assert plan(4.0, planner, observed(3.0, {"Level": 1}, owning)).due == ["desk"]


def test_a_value_that_keeps_changing_back_is_corrected_ever_more_slowly() -> None:
    planner, attempts = planner_for(Level=5), []
    for now in range(40):
        if plan(now, planner, observed(now, {"Level": 1})).due:
            change = PlannedChange(planner, "desk", Assessment("different", action="set"))
            change.finish(now, observed(now, {}), None)
            attempts.append(now)
    assert attempts == [0, 1, 3, 7, 15, 31]


def test_a_value_that_cannot_be_read_is_unknown_and_left_alone() -> None:
    planner = planner_for(Power=5)
    assessment = assess(planner, planner.entries["desk"], observed(1.0, {}))
    assert (assessment.state, assessment.action, assessment.message) == ("unknown", "", "has no known value of Level")


def test_a_sensitive_field_of_a_record_is_a_reference_that_is_parsed_for_its_type() -> None:
    values = {"Name": "desk", "Login": {"User": "ann", "Pin": {"file": "/pin"}}}
    target = interpret(LAMP, values)
    assert (target.values, target.files) == ({"Login": {"User": "ann", "Pin": "<redacted>"}}, {"Login": ["/pin"]})
    assert resolve(LAMP, values, {"/pin": "1234"})["Login"] == {"User": "ann", "Pin": 1234}
    with pytest.raises(BadAttribute, match="/pin: the value is not a valid uint32"):
        resolve(LAMP, values, {"/pin": "open sesame"})


@pytest.mark.parametrize("login", [{"User": "ann", "Pin": 1234}, "User=ann,Pin=1234", '{"User": "ann", "Pin": 1234}'])
def test_a_literal_secret_in_a_record_is_refused(login: Any) -> None:
    with pytest.raises(BadAttribute, match="Login has a sensitive value"):
        interpret(LAMP, {"Name": "desk", "Login": login})
