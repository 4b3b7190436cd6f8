"""The registry keeps a bounded number of gone resources, and all that hold an operator's value."""

from __future__ import annotations

from typing import Any

import pytest
from covey.components.resources import messages as m
from covey.components.resources.local.registry_cache import MOST_PUTS
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import Attribute, resource_id, resource_path

ATTRIBUTES = (
    Attribute(name="Slot", type="uint32", kind="persistent"),
    Attribute(name="Keep", type="uint32", kind="persistent", writable=True, default=7, has_default=True),
)


def start(rig: Any, *slots: int) -> Any:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(attributes=ATTRIBUTES))
    rig.find(*map(rig.disk, slots))
    return rig


def discover(rig: Any, *slots: int) -> None:
    rig.wait(300)
    rig.find(*map(rig.disk, slots))


@pytest.fixture
def rig(new_rig: Any) -> Any:
    return new_rig(Settings(most_gone=2))


def test_those_that_have_been_gone_longest_are_deleted(rig: Any) -> None:
    start(rig, 0)
    for slot in (1, 2, 0, 3, 4):
        discover(rig, slot)
    assert rig.stored() == {0: "gone", 3: "gone", 4: {"Keep": 7}}


def test_the_order_survives_a_restart(new_rig: Any) -> None:
    rig = start(new_rig(), 0)
    for slot in range(1, 9):
        discover(rig, slot)
    again = new_rig(Settings(most_gone=2), token="again")
    again.registry = rig.registry
    assert start(again, 8).stored() == {6: "gone", 7: "gone", 8: {"Keep": 7}}


def test_a_value_that_was_set_outlasts_any_number_of_others(rig: Any) -> None:
    start(rig, 0)
    rig.changed(rig.change(1, "set", values={"Keep": 90}))
    for slot in (1, 2, 3, 4, 5, 0):
        discover(rig, slot)
    assert rig.stored() == {0: {"Keep": 90}, 4: "gone", 5: "gone"}


def test_a_value_that_was_set_under_the_last_release_is_kept(rig: Any) -> None:
    identity = resource_id(1, {"Slot": 0})
    old = {"class": "Disk", "id": identity, "key": {"Slot": 0}, "node": 1, "attributes": {"Keep": 90}, "version": 1}
    rig.registry.put(resource_path("Disk", identity), old | {"gone": False})
    start(rig)
    for slot in (1, 2, 3, 4, 0):
        discover(rig, slot)
    assert rig.stored()[0] == {"Keep": 90}


def test_a_resource_that_returns_while_it_is_being_deleted_is_stored_again(rig: Any) -> None:
    start(rig, 0)
    discover(rig, 1)
    discover(rig, 2)
    rig.open = False
    discover(rig)
    rig.answer_registry()
    assert [len(order.deletes) for order in rig.held] == [1]
    discover(rig, 0)
    rig.open = True
    rig.answer_registry()
    assert rig.stored() == {0: {"Keep": 7}, 1: "gone", 2: "gone"}


def test_deleting_keeps_pace_with_a_backlog_that_never_empties(rig: Any) -> None:
    start(rig, *range(1000))
    rig.open = False
    discover(rig)
    while rig.held:
        assert all(len(order.compare) <= MOST_PUTS for order in rig.held if isinstance(order, m.Write))
        rig.answer_registry()
        assert list(rig.stored().values()).count("gone") <= 2 + MOST_PUTS
    assert list(rig.stored().values()) == ["gone", "gone"]
