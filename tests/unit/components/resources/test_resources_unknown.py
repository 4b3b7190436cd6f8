"""A value that could not be read is unknown, and reads that hang delay no others."""

from typing import Any

import msgspec
import pytest
from covey.components.resources import messages
from covey.controllers.schema.classes import Action, to_wire


def read_once(rig: Any, **changes: Any) -> None:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(**changes))
    rig.finish_discovery(rig.disk(0, Model="A"))
    rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {"Used": 41.0}))


def only_row(rig: Any) -> Any:
    (row,) = rig.request(len(rig.replies) + 100, messages.ReadLocal("Disk"))
    return row


def count_selected(rig: Any, expression: str) -> int:
    return len(rig.request(len(rig.replies) + 100, messages.SelectLocal("Disk", expression))["items"])


FAILURES = {
    "raises": lambda rig: rig.fail(messages.Read),
    "hangs": lambda rig: rig.advance(5),
    "dies": lambda rig: rig.feed(messages.ControllerGone("disks", "killed")),
    "wrong type": lambda rig: rig.receive(
        "disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {"Used": "much"})
    ),
    "no mapping": lambda rig: rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, 7)),
    "discarded by the controller": lambda rig: rig.receive(
        "disks",
        messages.ReadResult(rig.pop_call("disks", messages.Read).id, {}, ({"attribute": "Used", "message": "bad"},)),
    ),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_value_that_could_not_be_read_is_unknown_and_its_last_value_is_kept(rig: Any, failure: str) -> None:
    read_once(rig)
    rig.request(1, messages.WatchLocal("Disk", "unreadable()", wait=30.0))
    rig.advance(20)
    FAILURES[failure](rig)
    row = only_row(rig)
    assert row["attributes"]["Used"] is None and row["unreadable"] and row["reason"]
    assert row["last_known"] == {"Used": {"value": 41.0, "age_s": rig.now - 100.0}}
    assert [count_selected(rig, entry) for entry in ("Used > 1", "Used == null", "unreadable()", 'Model == "A"')] == [
        0,
        1,
        1,
        1,
    ]
    (event,) = rig.replies[1]["events"]
    assert (event["changed"], event["last_known"]) == (["Used"], row["last_known"])


def test_unreadable_since_is_the_first_failure_and_only_a_read_ends_it(rig: Any) -> None:
    read_once(rig)
    rig.advance(20)
    rig.fail(messages.Read)
    rig.request(1, messages.DiscoverAll(1, rediscover=True))
    rig.finish_discovery(rig.disk(0, Model="A", Used=5.0))
    rig.advance(1)
    rig.fail(messages.Read)
    assert (only_row(rig)["attributes"]["Used"], only_row(rig)["unreadable_since"]) == (
        None,
        "2026-03-01T00:02:00+00:00",
    )
    rig.advance(2)
    rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {"Used": 42.0}))
    assert only_row(rig) == {"id": only_row(rig)["id"], "attributes": {"Used": 42.0}, "age_s": 0.0, "reason": ""}


def test_a_failed_discovery_affects_only_resources_that_are_not_polled(new_rig: Any) -> None:
    for poll, unreadable in ((30.0, False), (0.0, True)):
        rig = new_rig()
        read_once(rig, poll_every=poll, discover_every=10.0)
        rig.advance(10)
        rig.fail(messages.Discover)
        assert ("unreadable" in only_row(rig)) is unreadable


def test_a_late_fresh_read_is_flagged_in_the_reason(rig: Any) -> None:
    read_once(rig)
    rig.request(1, messages.ReadLocal("Disk", fresh=True, wait=1.0))
    rig.advance(1)
    assert rig.replies[1][0]["reason"].startswith("not read in time")


def test_many_hung_reads_do_not_delay_the_healthy_one(rig: Any) -> None:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(poll_every=1.0))
    rig.finish_discovery(*(rig.disk(slot) for slot in range(41)))
    read_times = []
    for _ in range(600):
        rig.advance(0.1)
        for _, read in [call for call in rig.calls if call[1].key == {"Slot": 0}]:
            rig.receive("disks", messages.ReadResult(read.id, {"Used": 1.0}))
            read_times.append(rig.now)
        rig.calls.clear()
    assert read_times[0] < 103.0 and len(read_times) >= 55
    assert rig.states()["disks"][0] == "running"


def test_declared_deadlines_override_the_defaults_for_reads_actions_and_discovery(rig: Any) -> None:
    rig.boot("disks")
    wire = messages.Described(
        rig.pop_call("disks", messages.Describe).id, (to_wire(rig.disk_class(actions=(Action(name="Scrub"),))),)
    )
    rig.receive("disks", msgspec.structs.replace(wire, discover_deadline=90.0))
    rig.advance(89)
    rig.finish_discovery({**rig.disk(0), "deadlines": {"read": 60.0, "actions": {"Scrub": 86400.0}}})
    read = rig.pop_call("disks", messages.Read)
    rig.advance(60)
    rig.receive("disks", messages.ReadResult(read.id, {"Used": 1.0}))
    assert read.deadline == 61.0 and only_row(rig)["attributes"] == {"Used": 1.0}
    queries = messages.LocalDeadline(), messages.LocalDeadline("Disk"), messages.LocalDeadline("Disk", action="Scrub")
    assert [rig.request(number, entry) for number, entry in enumerate(queries, 1)] == [90.0, 61.0, 86400.0]
    assert rig.change(4, "run", action="Scrub").deadline == 86400.0


def test_a_read_can_report_its_resource_as_gone(rig: Any) -> None:
    read_once(rig)
    rig.request(1, messages.DiscoverAll(1, rediscover=True))
    rig.request(2, messages.ReadLocal("Disk", fresh=True))
    rig.fail(messages.Read, code="resource.gone")
    assert rig.replies[2][0]["gone"] and rig.stored() == {0: "gone"}
    rig.finish_discovery(rig.disk(0, Model="A"))
    assert rig.stored() == {0: "gone"}, "the discovery began before the read"
