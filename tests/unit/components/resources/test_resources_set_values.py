"""A value that an operator set survives discoveries, absences, restarts and class versions, or is reported."""

from typing import Any

import pytest
from covey.components.resources import messages
from covey.controllers.schema.classes import Attribute, resource_id

SLOT = Attribute(name="Slot", type="uint32", kind="persistent")
USED = Attribute(name="Used", type="float64", kind="dynamic")


def keep_attribute(**changes: Any) -> Attribute:
    fields = {"name": "Keep", "type": "uint32", "unit": "s", "writable": True, "default": 7, "has_default": True}
    return Attribute(kind="persistent", **(fields | changes))


def start(rig: Any, *attributes: Attribute, version: int = 1) -> Any:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(attributes=(SLOT, USED, *attributes), version=version))
    rig.finish_discovery(rig.disk(0))
    return rig


def restart(before: Any, *attributes: Attribute, version: int = 1) -> Any:
    rig = type(before)(token=f"after-{before.registry.revision}-{version}")
    rig.registry = before.registry
    return start(rig, *attributes, version=version)


def rediscover(rig: Any, *resources: Any) -> None:
    rig.advance(300)
    rig.calls = [call for call in rig.calls if not isinstance(call[1], messages.Read)]
    rig.finish_discovery(*resources)


@pytest.fixture
def with_set_value(rig: Any) -> Any:
    start(rig, keep_attribute())
    rig.finish_change(rig.change(1, "set", values={"Keep": 90}))
    return rig


def test_a_set_value_survives_an_absence_and_a_restart_and_reaches_the_controller(with_set_value: Any) -> None:
    rediscover(with_set_value)
    assert with_set_value.stored() == {0: "gone"}
    rig = restart(with_set_value, keep_attribute())
    assert rig.stored() == {0: {"Keep": 90}}
    assert rig.pop_call("disks", messages.Read).stored == {"Keep": 90}
    assert rig.change(2, "set", values={"Keep": 1}).arguments["stored"] == {"Keep": 90}


def test_a_set_value_survives_an_absence_before_it_was_stored(rig: Any) -> None:
    start(rig, keep_attribute())
    rig.registry_responds = False
    rig.finish_change(rig.change(1, "set", values={"Keep": 80}))
    rediscover(rig)
    rediscover(rig, rig.disk(0))
    rig.registry_responds = True
    rig.flush_registry()
    assert rig.stored() == {0: {"Keep": 80}}


def test_undefine_forgets_what_was_set(with_set_value: Any) -> None:
    with_set_value.finish_change(with_set_value.change(2, "undefine"))
    rediscover(with_set_value, with_set_value.disk(0))
    assert with_set_value.stored() == {0: {"Keep": 7}}


def test_a_renamed_attribute_keeps_its_value(with_set_value: Any) -> None:
    rig = restart(with_set_value, keep_attribute(name="Retain", renamed_from=("Keep",)), version=2)
    assert rig.stored() == {0: {"Retain": 90}} and rig.states()["disks"] == ("running", "")


@pytest.mark.parametrize(
    "changed",
    [
        keep_attribute(type="bool", unit="", default=True),
        keep_attribute(unit="ms"),
        keep_attribute(name="Other"),
        keep_attribute(writable=False),
    ],
)
def test_a_value_that_no_longer_fits_is_reported_and_returns_with_the_old_version(
    with_set_value: Any, changed: Any
) -> None:
    rig = restart(with_set_value, changed, version=2)
    assert "Keep=90" in rig.states()["disks"][1]
    rediscover(rig, rig.disk(0))
    (row,) = rig.request(1, messages.ReadLocal("Disk"))
    assert rig.stored() == {0: {changed.name: changed.default}}
    assert row["unapplied"] == {"Keep": 90} and "Keep=90 does not fit version 2" in row["reason"]
    assert restart(rig, keep_attribute()).stored() == {0: {"Keep": 90}}


@pytest.mark.parametrize(("name", "warnings"), [("Keep", 0), ("Other", 1)])
def test_setting_a_new_value_ends_the_report(with_set_value: Any, name: str, warnings: int) -> None:
    rig = restart(with_set_value, keep_attribute(name=name, unit="ms"), version=2)
    rig.finish_change(rig.change(1, "set", values={name: 5}))
    rig.finish_discovery(rig.disk(0))
    assert len(rig.replies[1]["warnings"]) == warnings and rig.stored() == {0: {name: 5}}
    assert "unapplied" not in rig.request(2, messages.ReadLocal("Disk"))[0] and rig.states()["disks"] == ("running", "")


def test_a_default_that_no_longer_fits_is_replaced_without_a_warning(rig: Any) -> None:
    after = restart(start(rig, keep_attribute()), keep_attribute(type="string", unit="", default="week"), version=2)
    assert after.stored() == {0: {"Keep": "week"}} and after.states()["disks"] == ("running", "")


@pytest.mark.parametrize("gone", [False, True])
def test_a_value_stored_by_the_first_release_counts_as_set(rig: Any, gone: bool) -> None:
    identity = resource_id(1, {"Slot": 0})
    value = {"class": "Disk", "id": identity, "key": {"Slot": 0}, "node": 1, "attributes": {"Keep": 90}, "version": 1}
    rig.registry.put(f"/resources/Disk/{identity}", {**value, "gone": gone})
    start(rig, keep_attribute())
    rediscover(rig)
    rediscover(rig, rig.disk(0))
    assert rig.stored() == {0: {"Keep": 90}}
