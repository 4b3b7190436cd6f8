"""What an operator set survives discoveries, absences, restarts and class versions, or is reported."""

from __future__ import annotations

from typing import Any

import pytest
from covey.components.resources import messages as m
from covey.controllers.schema.classes import Attribute, resource_id

SLOT = Attribute(name="Slot", type="uint32", kind="persistent")
USED = Attribute(name="Used", type="float64", kind="dynamic")


def keep(**changes: Any) -> Attribute:
    fields = {"name": "Keep", "type": "uint32", "unit": "s", "writable": True, "default": 7, "has_default": True}
    return Attribute(kind="persistent", **(fields | changes))


def start(rig: Any, *attributes: Attribute, version: int = 1) -> Any:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(attributes=(SLOT, USED, *attributes), version=version))
    rig.find(rig.disk(0))
    return rig


def restarted(before: Any, *attributes: Attribute, version: int = 1) -> Any:
    rig = type(before)(token=f"after-{before.registry.revision}-{version}")
    rig.registry = before.registry
    return start(rig, *attributes, version=version)


def rediscover(rig: Any, *found: Any) -> None:
    rig.wait(300)
    rig.orders = [order for order in rig.orders if not isinstance(order[1], m.Read)]
    rig.find(*found)


@pytest.fixture
def ninety(rig: Any) -> Any:
    start(rig, keep())
    rig.changed(rig.change(1, "set", values={"Keep": 90}))
    return rig


def test_a_set_value_survives_an_absence_and_a_restart_and_reaches_the_controller(ninety: Any) -> None:
    rediscover(ninety)
    assert ninety.stored() == {0: "gone"}
    rig = restarted(ninety, keep())
    assert rig.stored() == {0: {"Keep": 90}}
    assert rig.take("disks", m.Read).stored == {"Keep": 90}
    assert rig.change(2, "set", values={"Keep": 1}).arguments["stored"] == {"Keep": 90}


def test_a_set_value_survives_an_absence_before_it_was_stored(rig: Any) -> None:
    start(rig, keep())
    rig.open = False
    rig.changed(rig.change(1, "set", values={"Keep": 80}))
    rediscover(rig)
    rediscover(rig, rig.disk(0))
    rig.open = True
    rig.answer_registry()
    assert rig.stored() == {0: {"Keep": 80}}


def test_undefine_forgets_what_was_set(ninety: Any) -> None:
    ninety.changed(ninety.change(2, "undefine"))
    rediscover(ninety, ninety.disk(0))
    assert ninety.stored() == {0: {"Keep": 7}}


def test_a_renamed_attribute_keeps_its_value(ninety: Any) -> None:
    rig = restarted(ninety, keep(name="Retain", renamed_from=("Keep",)), version=2)
    assert rig.stored() == {0: {"Retain": 90}} and rig.states()["disks"] == ("running", "")


@pytest.mark.parametrize(
    "changed", [keep(type="bool", unit="", default=True), keep(unit="ms"), keep(name="Other"), keep(writable=False)]
)
def test_a_value_that_no_longer_fits_is_reported_and_returns_with_the_old_version(ninety: Any, changed: Any) -> None:
    rig = restarted(ninety, changed, version=2)
    assert "Keep=90" in rig.states()["disks"][1]
    rediscover(rig, rig.disk(0))
    (row,) = rig.ask(1, m.ReadLocal("Disk"))
    assert rig.stored() == {0: {changed.name: changed.default}}
    assert row["unapplied"] == {"Keep": 90} and "Keep=90 does not fit version 2" in row["reason"]
    assert restarted(rig, keep()).stored() == {0: {"Keep": 90}}


@pytest.mark.parametrize(("name", "warnings"), [("Keep", 0), ("Other", 1)])
def test_setting_a_new_value_ends_the_report(ninety: Any, name: str, warnings: int) -> None:
    rig = restarted(ninety, keep(name=name, unit="ms"), version=2)
    rig.changed(rig.change(1, "set", values={name: 5}))
    rig.find(rig.disk(0))
    assert len(rig.replies[1]["warnings"]) == warnings and rig.stored() == {0: {name: 5}}
    assert "unapplied" not in rig.ask(2, m.ReadLocal("Disk"))[0] and rig.states()["disks"] == ("running", "")


def test_a_default_that_no_longer_fits_is_replaced_without_a_warning(rig: Any) -> None:
    after = restarted(start(rig, keep()), keep(type="string", unit="", default="week"), version=2)
    assert after.stored() == {0: {"Keep": "week"}} and after.states()["disks"] == ("running", "")


@pytest.mark.parametrize("gone", [False, True])
def test_a_value_stored_by_the_first_release_counts_as_set(rig: Any, gone: bool) -> None:
    identity = resource_id(1, {"Slot": 0})
    value = {"class": "Disk", "id": identity, "key": {"Slot": 0}, "node": 1, "attributes": {"Keep": 90}, "version": 1}
    rig.registry.put(f"/resources/Disk/{identity}", {**value, "gone": gone})
    start(rig, keep())
    rediscover(rig)
    rediscover(rig, rig.disk(0))
    assert rig.stored() == {0: {"Keep": 90}}
