"""The registry keeps a bounded number of gone resources. Those with an operator's value stay longer."""

from typing import Any

import pytest
from covey.components.resources import messages
from covey.components.resources.local.registry_cache import MAX_TRANSACTION_KEYS
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import Attribute, resource_id, resource_path

ATTRIBUTES = (
    Attribute(name="Slot", type="uint32", kind="persistent"),
    Attribute(name="Keep", type="uint32", kind="persistent", writable=True, default=7, has_default=True),
)


def start(rig: Any, *slots: int) -> Any:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(attributes=ATTRIBUTES))
    rig.finish_discovery(*map(rig.disk, slots))
    return rig


def rediscover(rig: Any, *slots: int) -> None:
    rig.advance(300)
    rig.finish_discovery(*map(rig.disk, slots))


@pytest.fixture
def rig(new_rig: Any) -> Any:
    return new_rig(Settings(max_gone=2))


def test_the_oldest_gone_resources_are_deleted(rig: Any) -> None:
    start(rig, 0)
    for slot in (1, 2, 0, 3, 4):
        rediscover(rig, slot)
    assert rig.stored() == {0: "gone", 3: "gone", 4: {"Keep": 7}}


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_resources_that_come_and_go_during_an_outage_leave_the_backlog(rig: Any, is_abandoned: bool) -> None:
    """Slot 1 is in a write that has taken effect without a response, so its removal must still be written."""
    start(rig, 0)
    rig.registry_responds = False
    rediscover(rig, 1)
    rig.registry.respond(rig.pending_registry_calls[0])
    if is_abandoned:
        rig.machine.writer.abandon(rig.now, "disks")
    for slot in range(2, 7):
        rediscover(rig, slot)
    backlog = rig.machine.controllers["disks"].backlog
    assert {value["key"]["Slot"] for value in backlog.values.values()} == {0, 1, 6}
    rig.registry_responds = True
    rig.flush_registry()
    assert rig.stored() == {0: "gone", 1: "gone", 6: {"Keep": 7}}


def test_the_order_of_deletion_survives_a_restart(new_rig: Any) -> None:
    rig = start(new_rig(), 0)
    for slot in range(1, 9):
        rediscover(rig, slot)
    restarted = new_rig(Settings(max_gone=2), token="again")
    restarted.registry = rig.registry
    assert start(restarted, 8).stored() == {6: "gone", 7: "gone", 8: {"Keep": 7}}


def test_a_gone_resource_with_a_set_value_is_not_displaced_by_those_without(rig: Any) -> None:
    start(rig, 0)
    rig.finish_change(rig.change(1, "set", values={"Keep": 90}))
    for slot in (1, 2, 3, 4, 5, 0):
        rediscover(rig, slot)
    assert rig.stored() == {0: {"Keep": 90}, 4: "gone", 5: "gone"}


def test_gone_resources_with_set_values_are_deleted_only_if_they_are_many_and_old(rig: Any) -> None:
    start(rig, *range(5))
    for slot in range(5):
        rig.finish_change(rig.change(slot + 1, "set", slot, values={"Keep": 90}))
    rediscover(rig, 4)
    assert len(rig.stored()) == 5
    rig.advance(300)
    rig.finish_discovery(at="2026-04-01T12:00:00Z")
    assert len(rig.stored()) == 2 and 4 in rig.stored()


def test_a_value_that_was_set_under_the_first_release_is_kept(rig: Any) -> None:
    identity = resource_id(1, {"Slot": 0})
    old = {"class": "Disk", "id": identity, "key": {"Slot": 0}, "node": 1, "attributes": {"Keep": 90}, "version": 1}
    rig.registry.put(resource_path("Disk", identity), old | {"gone": False})
    start(rig)
    for slot in (1, 2, 3, 4, 0):
        rediscover(rig, slot)
    assert rig.stored()[0] == {"Keep": 90}


def test_a_resource_that_returns_while_it_is_being_deleted_is_stored_again(rig: Any) -> None:
    start(rig, 0)
    rediscover(rig, 1)
    rediscover(rig, 2)
    rig.registry_responds = False
    rediscover(rig)
    rig.flush_registry()
    assert [len(call.deletes) for call in rig.pending_registry_calls] == [1]
    rediscover(rig, 0)
    rig.registry_responds = True
    rig.flush_registry()
    assert rig.stored() == {0: {"Keep": 7}, 1: "gone", 2: "gone"}


def test_deleting_keeps_pace_with_a_backlog_that_never_empties(rig: Any) -> None:
    start(rig, *range(1000))
    rig.registry_responds = False
    rediscover(rig)
    while rig.pending_registry_calls:
        assert all(
            len(call.compare) <= MAX_TRANSACTION_KEYS
            for call in rig.pending_registry_calls
            if isinstance(call, messages.Write)
        )
        rig.flush_registry()
        assert list(rig.stored().values()).count("gone") <= 2 + MAX_TRANSACTION_KEYS
    assert list(rig.stored().values()) == ["gone", "gone"]
