"""What a node does with its numbers when a plugin upgrade changes their unit."""

from unittest.mock import AsyncMock, Mock

from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy
from covey.components.management.declared.model.units import units_in_use, with_units
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.class_decisions.due_changes import plan
from covey.components.management.declared.node.reporting.controller_view import ControllerView, parse_key
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Observation
from covey.controllers.schema.classes import Attribute, ClassDescription

DECLARATIONS = {"ann": Declaration(cls="Role", values={"Name": "ann", "Timeout": 40}, rollout=RolloutPolicy())}


def with_unit(unit: str, version: int = 1) -> ClassDescription:
    attributes = (
        Attribute(name="Name", type="string", kind="persistent"),
        Attribute(name="Timeout", type="uint32", kind="persistent", writable=True, unit=unit),
    )
    return ClassDescription(name="Role", version=version, controller="roles", key=("Name",), attributes=attributes)


async def test_a_controller_reads_its_declarations_in_the_new_unit() -> None:
    view = ControllerView(Mock(), Mock(fetch=AsyncMock(return_value={"Timeout": "s"})))
    view.update(DECLARATIONS)
    assert [item.values["Timeout"] for item in (await view.listing(with_unit("ms"), "")).items] == [40_000]


def test_only_a_version_from_before_the_unit_takes_a_number_without_it() -> None:
    before, added, dropped = with_unit("", 1), with_unit("s", 2), with_unit("", 3)
    values = {"Timeout": 40}
    units = units_in_use([added, before], [values])
    assert [with_units(each, values, units)["Timeout"] for each in (before, added, dropped)] == [40, 40, "40 s"]


def test_found_values_are_set_back_in_the_new_unit() -> None:
    planner = DeclaredClass(1, "n1", lambda _: 1.0)
    planner.declare(0.0, DECLARATIONS, {})
    planner.describe(with_unit("s"), {"Timeout": "s"})
    entry, before = planner.entries["ann"], Observation(with_unit("s"), "", 1.0, lambda _: {"Timeout": 30})
    PlannedChange(planner, "ann", assess(planner, entry, before)).begin(1.0, before)
    record = planner.record_of(entry)
    planner.note_error(2.0, record, "set failed")

    planner.describe(with_unit("ms"))
    after = Observation(with_unit("ms"), "", 3.0, lambda _: {"Timeout": 40_000})
    for now in (3.0, 4.0):
        assert (plan(now, planner, after).undos, record.undo.values) == ([entry.id], {"Timeout": 30_000})


def test_a_key_may_equal_the_name_of_its_attribute() -> None:
    assert parse_key(with_unit("s"), "Name") == parse_key(with_unit("s"), "Name=Name") == {"Name": "Name"}
