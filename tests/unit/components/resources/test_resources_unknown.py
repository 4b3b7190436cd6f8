"""A value that could not be read is unknown, and reads that hang delay no others."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from covey.components.resources import messages as m
from covey.controllers.schema.classes import Action, to_wire


def read_once(rig: Any, **changes: Any) -> None:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(**changes))
    rig.find(rig.disk(0, Model="A"))
    rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {"Used": 41.0}))


def row(rig: Any) -> Any:
    (found,) = rig.ask(len(rig.replies) + 100, m.ReadLocal("Disk"))
    return found


def selected(rig: Any, expression: str) -> int:
    return len(rig.ask(len(rig.replies) + 100, m.SelectLocal("Disk", expression))["items"])


FAILURES = {
    "raises": lambda rig: rig.fail(m.Read),
    "hangs": lambda rig: rig.wait(5),
    "dies": lambda rig: rig.feed(m.ControllerGone("disks", "killed")),
    "wrong type": lambda rig: rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {"Used": "much"})),
    "no mapping": lambda rig: rig.hear("disks", m.Values(rig.take("disks", m.Read).id, 7)),
    "discarded by the controller": lambda rig: rig.hear(
        "disks", m.Values(rig.take("disks", m.Read).id, {}, ({"attribute": "Used", "message": "bad"},))
    ),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_value_that_could_not_be_read_is_unknown_and_its_last_value_is_kept(rig: Any, failure: str) -> None:
    read_once(rig)
    rig.ask(1, m.WatchLocal("Disk", "unreadable()", wait=30.0))
    rig.wait(20)
    FAILURES[failure](rig)
    found = row(rig)
    assert found["attributes"]["Used"] is None and found["unreadable"] and found["reason"]
    assert found["last_known"] == {"Used": {"value": 41.0, "age_s": rig.now - 100.0}}
    assert [selected(rig, each) for each in ("Used > 1", "Used == null", "unreadable()", 'Model == "A"')] == [
        0,
        1,
        1,
        1,
    ]
    (event,) = rig.replies[1]["events"]
    assert (event["changed"], event["last_known"]) == (["Used"], found["last_known"])


def test_unreadable_since_is_the_first_failure_and_only_a_read_ends_it(rig: Any) -> None:
    read_once(rig)
    rig.wait(20)
    rig.fail(m.Read)
    rig.ask(1, m.DiscoverAll(1, again=True))
    rig.find(rig.disk(0, Model="A", Used=5.0))
    rig.wait(1)
    rig.fail(m.Read)
    assert (row(rig)["attributes"]["Used"], row(rig)["unreadable_since"]) == (None, "120.0")
    rig.wait(2)
    rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {"Used": 42.0}))
    assert row(rig) == {"id": row(rig)["id"], "attributes": {"Used": 42.0}, "age_s": 0.0, "reason": ""}


def test_a_failed_discovery_affects_only_resources_that_are_not_polled(new_rig: Any) -> None:
    for poll, unreadable in ((30.0, False), (0.0, True)):
        rig = new_rig()
        read_once(rig, poll_every=poll, discover_every=10.0)
        rig.wait(10)
        rig.fail(m.Discover)
        assert ("unreadable" in row(rig)) is unreadable


def test_a_fresh_read_that_is_late_says_so(rig: Any) -> None:
    read_once(rig)
    rig.ask(1, m.ReadLocal("Disk", fresh=True, wait=1.0))
    rig.wait(1)
    assert rig.replies[1][0]["reason"].startswith("not read in time")


def test_many_hung_reads_do_not_delay_the_healthy_one(rig: Any) -> None:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(poll_every=1.0))
    rig.find(*(rig.disk(slot) for slot in range(41)))
    answered = []
    for _ in range(600):
        rig.wait(0.1)
        for _, read in [order for order in rig.orders if order[1].key == {"Slot": 0}]:
            rig.hear("disks", m.Values(read.id, {"Used": 1.0}))
            answered.append(rig.now)
        rig.orders.clear()
    assert answered[0] < 103.0 and len(answered) >= 55
    assert rig.states()["disks"][0] == "running"


def test_own_deadlines_hold_for_reads_actions_and_discovery(rig: Any) -> None:
    rig.boot("disks")
    wire = m.Described(rig.take("disks", m.Describe).id, (to_wire(rig.disk_class(actions=(Action(name="Scrub"),))),))
    rig.hear("disks", msgspec.structs.replace(wire, discover_deadline=90.0))
    rig.wait(89)
    rig.find({**rig.disk(0), "deadlines": {"read": 60.0, "actions": {"Scrub": 86400.0}}})
    read = rig.take("disks", m.Read)
    rig.wait(60)
    rig.hear("disks", m.Values(read.id, {"Used": 1.0}))
    assert read.deadline == 61.0 and row(rig)["attributes"] == {"Used": 1.0}
    questions = m.LocalDeadline(), m.LocalDeadline("Disk"), m.LocalDeadline("Disk", action="Scrub")
    assert [rig.ask(number, each) for number, each in enumerate(questions, 1)] == [90.0, 61.0, 86400.0]
    assert rig.change(4, "run", action="Scrub").deadline == 86400.0


def test_a_read_can_report_its_resource_as_gone(rig: Any) -> None:
    read_once(rig)
    rig.ask(1, m.DiscoverAll(1, again=True))
    rig.ask(2, m.ReadLocal("Disk", fresh=True))
    rig.fail(m.Read, code="resource.gone")
    assert rig.replies[2][0]["gone"] and rig.stored() == {0: "gone"}
    rig.find(rig.disk(0, Model="A"))
    assert rig.stored() == {0: "gone"}, "the discovery began before the read"
