"""Alerts never end on missing information: unknown values, gone resources, changed classes and failed controllers."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, Literal

import msgspec
import pytest
from covey.components.resources import messages as m
from covey.components.resources.conditions.dry_run import Sample, back_test
from covey.components.resources.conditions.evaluation import Rule
from covey.components.resources.conditions.responses import in_words, tell_story
from covey.components.resources.machine import ResourcesMachine
from covey.components.resources.model.condition_definitions import (
    BUILT_IN,
    CONDITIONS,
    FIRINGS,
    Condition,
    Record,
    Transition,
)
from covey.controllers.schema.classes import Attribute

FULL = Condition(cls="Disk", event="Used > 90", rearm="Used < 80", responses=("mail",))
START = datetime(2026, 3, 1, tzinfo=UTC)
SLOT = Attribute(name="Slot", type="uint32", kind="persistent")


def define(rig: Any, **conditions: Condition) -> None:
    known = {name: (condition, 0) for name, condition in BUILT_IN.items()}
    for name, condition in conditions.items():
        rig.registry.put(f"{CONDITIONS}{name}", msgspec.to_builtins(condition))
        known[name] = (condition, rig.registry.revision)
    rig.feed(m.ConditionsKnown(known))


def start(rig: Any, **conditions: Condition) -> None:
    rig.boot("disks")
    rig.describe("disks")
    define(rig, **conditions)
    rig.find(rig.disk(0))


def read(rig: Any, used: float | None, name: str = "Used") -> None:
    """Answer the next read; None makes it fail."""
    while not rig.count("disks", m.Read):
        rig.wait(1)
    if used is None:
        rig.fail(m.Read)
    else:
        rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {name: used}))
    rig.wait(0)


def discover(rig: Any, *slots: int) -> None:
    rig.ask(len(rig.replies) + 1000 + int(rig.now), m.DiscoverAll(0.0, again=True))
    rig.find(*map(rig.disk, slots))
    rig.wait(1)


def upgrade(rig: Any, description: Any) -> None:
    rig.orders.clear()
    rig.feed(m.ControllerGone("disks", "restarted"))
    rig.feed(m.ControllerAppeared("disks"))
    rig.describe("disks", description)
    rig.find(rig.disk(0))


def stored(rig: Any, name: str) -> list[dict[str, Any]]:
    return [value for key, (value, _) in rig.registry.values.items() if key.startswith(f"{FIRINGS}1/{name}/")]


def history(rig: Any, name: str = "full") -> list[str]:
    return [each.status for value in stored(rig, name) for each in msgspec.convert(value, Record).last]


@pytest.mark.parametrize(
    "changes",
    [
        {"event": "Used > 90"},
        {"event": "Used != null && Used > 90"},
        {"event": "Used > 90 && !unreadable()"},
        {"event": "Used > 90", "rearm": "Used == null || Used < 80"},
        {"event": "Used > 90", "select": "Used != null"},
        {"event": "Used > 90", "select": "!unreadable()"},
    ],
)
def test_a_failed_read_never_ends_an_alert(rig: Any, changes: dict[str, Any]) -> None:
    start(rig, full=Condition(cls="Disk", **changes))
    for used in (95, None, None):
        read(rig, used)
    assert history(rig) == ["fired"]
    read(rig, 10)
    assert history(rig) == ["fired", "rearmed"]


def test_a_null_test_waits_for_the_first_read(rig: Any) -> None:
    start(rig, full=Condition(cls="Disk", event="Used == null"))
    read(rig, 5)
    assert history(rig) == []
    read(rig, None)
    assert history(rig) == ["fired"]
    read(rig, 5)
    assert history(rig) == ["fired", "rearmed"]


def test_the_built_in_condition_fires_when_a_resource_stays_unreadable(rig: Any) -> None:
    start(rig)
    for used in (None, None, 5):
        read(rig, used)
    began = rig.now
    assert history(rig, "resource-unreadable") == []
    while not history(rig, "resource-unreadable"):
        read(rig, None)
        assert rig.now < began + 120
    (logged,) = [body for what, body in rig.told if what == "log_transition"]
    assert "fired: Disk 0 on node 1: boom" in in_words(tell_story(logged.condition, logged.record, logged.crossing))
    read(rig, 5)
    assert history(rig, "resource-unreadable") == ["fired", "rearmed"]


def test_the_built_in_condition_fires_when_the_controller_stays_down(rig: Any) -> None:
    start(rig)
    read(rig, 5)
    rig.feed(m.ControllerGone("disks", "its process exited"))
    rig.wait(29)
    assert history(rig, "resource-unreadable") == []
    rig.wait(2)
    assert history(rig, "resource-unreadable") == ["fired"]


@pytest.mark.parametrize(("slots", "end"), [((0,), "rearmed"), ((), "gone")])
def test_stored_resources_are_unreadable_if_their_controller_does_not_start(
    rig: Any, new_rig: Any, slots: tuple[int, ...], end: str
) -> None:
    start(rig)
    again = new_rig(token="again")
    again.registry = rig.registry
    again.feed(m.Opened())
    again.feed(m.ControllersListed((m.Entry("disks", "failed", "ImportError"),)))
    define(again)
    again.wait(31)
    assert history(again, "resource-unreadable") == ["fired"]
    again.feed(m.ControllerAppeared("disks"))
    again.describe("disks")
    again.find(*map(again.disk, slots))
    for _ in slots:
        read(again, 5)
    again.wait(1)
    assert history(again, "resource-unreadable") == ["fired", end]


@pytest.mark.parametrize("unblocked", [True, False])
def test_stored_resources_are_unreadable_if_their_controller_was_blocked_at_the_start(
    rig: Any, new_rig: Any, unblocked: bool
) -> None:
    start(rig)
    again = new_rig(token="again")
    again.registry = rig.registry
    again.boot()
    again.feed(m.ControllerGone("disks", "it is blocked"))
    define(again)
    again.wait(31)
    (record,) = stored(again, "resource-unreadable")
    assert [(one["what"], one["reason"]) for one in record["last"]] == [("fired", "it is blocked")]
    assert again.orders == [] and again.ask(1, m.DiscoverAll(0.0, again=True)) == [], "a refresh does not fail"
    if unblocked:
        again.feed(m.ControllerAppeared("disks"))
        again.describe("disks")
        again.find(again.disk(0))
        read(again, 5)
        assert history(again, "resource-unreadable") == ["fired", "rearmed"]
    else:
        again.feed(m.ControllerRemoved("disks"))
        define(again, also=Condition(cls="*", event="unreadable()"))
        again.wait(1)
        assert history(again, "also") == [], "orphans are not evaluated"


def fail_class(rig: Any, cls: str, *found: Any) -> None:
    """Answer the next discovery with a failure of one class."""
    finding = {"code": "resource.failed", "message": "no list", "class_name": cls}
    rig.hear("disks", m.Discovered(rig.take("disks", m.Discover).id, found, START.isoformat(), (finding,)))


def test_a_class_that_fails_discovery_is_unreadable_and_retried(rig: Any) -> None:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(attributes=(SLOT,)))
    define(rig)
    rig.find(rig.disk(0))
    rig.ask(1, m.DiscoverAll(5.0, again=True))
    fail_class(rig, "Disk")
    assert rig.replies[1] == [{"name": "disks", "state": "failed", "reason": "no list"}]
    for pause in (1, 2, 4, 8, 16):
        rig.wait(pause)
        fail_class(rig, "Disk")
    assert rig.stored() == {0: {}} and history(rig, "resource-unreadable") == ["fired"]
    rig.wait(32)
    rig.find(rig.disk(0))
    rig.wait(1)
    assert history(rig, "resource-unreadable") == ["fired", "rearmed"] and rig.states() == {"disks": ("running", "")}


@pytest.mark.parametrize(("failed", "end"), [("Disk", []), ("Fan", ["gone"])])
def test_after_a_restart_only_a_discovered_class_has_gone_alerts(
    rig: Any, new_rig: Any, failed: str, end: list[str]
) -> None:
    start(rig, full=FULL)
    read(rig, 95)
    again = new_rig(token="again")
    again.registry = rig.registry
    again.boot("disks")
    again.describe("disks", rig.disk_class(), rig.disk_class(name="Fan"))
    define(again, full=FULL)
    fail_class(again, failed)
    again.wait(31)
    assert history(again) == ["fired", *end]
    assert history(again, "resource-unreadable") == ([] if end else ["fired"])


@pytest.mark.parametrize(("used", "after"), [(95, "fired"), (85, "fired"), (10, "rearmed")])
def test_a_gone_alert_continues_when_its_resource_returns(rig: Any, used: float, after: str) -> None:
    start(rig, full=FULL)
    read(rig, 95)
    discover(rig)
    assert history(rig) == ["fired", "gone"]
    rig.orders.clear()
    rig.wait(10)
    discover(rig, 0)
    read(rig, used)
    assert history(rig) == ["fired", "gone", after]


@pytest.mark.parametrize(("used", "after"), [(95, ["fired"]), (85, []), (10, [])])
def test_an_alert_that_another_node_cleared_starts_afresh(rig: Any, used: float, after: list[str]) -> None:
    start(rig, full=FULL)
    read(rig, 95)
    discover(rig)
    (path,) = [key for key in rig.registry.values if key.startswith(FIRINGS)]
    record = msgspec.convert(rig.registry.values[path][0], Record)
    cleared = msgspec.structs.replace(Transition.to("cleared", "now"), number=3)
    rig.registry.put(path, msgspec.to_builtins(record.crossed(record.judged, cleared)))
    rig.orders.clear()
    rig.wait(300 - 1)
    rig.find(rig.disk(0))
    read(rig, used)
    rig.wait(2)
    assert history(rig) == ["fired", "gone", "cleared", *after]


def test_a_resource_that_disappears_while_its_firing_is_being_written_is_gone(rig: Any) -> None:
    start(rig, full=FULL)
    rig.open = False
    read(rig, 95)
    discover(rig)
    rig.open = True
    rig.answer_registry()
    rig.wait(20)
    assert history(rig) == ["fired", "gone"]


class ReleasedTransition(msgspec.Struct):
    what: Literal["fired", "rearmed"]


class ReleasedRecord(msgspec.Struct):
    state: Literal["fired", "rearmed"]
    last: tuple[ReleasedTransition, ...]


def test_the_last_release_decodes_a_gone_record(rig: Any) -> None:
    start(rig, full=FULL)
    read(rig, 95)
    discover(rig)
    assert msgspec.convert(stored(rig, "full")[0], ReleasedRecord).state == "rearmed"


@pytest.mark.parametrize(
    "changed",
    [
        Attribute(name="Usage", type="float64", kind="dynamic"),
        Attribute(name="Usage", type="float64", kind="dynamic", renamed_from=("Used",)),
        Attribute(name="Used", type="string", kind="dynamic"),
        Attribute(name="Used", type="float64", kind="dynamic", sensitive=True),
    ],
)
def test_an_alert_is_suspended_while_its_condition_does_not_fit_the_class(rig: Any, changed: Attribute) -> None:
    start(rig, full=FULL)
    read(rig, 95)
    upgrade(rig, rig.disk_class(version=2, attributes=(SLOT, changed)))
    assert history(rig) == ["fired", "not_evaluable"]
    assert "Used" in stored(rig, "full")[0]["last"][-1]["reason"]
    upgrade(rig, rig.disk_class())
    read(rig, 10)
    assert history(rig) == ["fired", "not_evaluable", "rearmed"]


def test_a_condition_is_compiled_again_for_a_new_unit(rig: Any) -> None:
    def delay(version: int, unit: str) -> Any:
        used = Attribute(name="Used", type="float64", kind="dynamic", unit=unit)
        return rig.disk_class(version=version, attributes=(SLOT, used))

    start(rig)
    upgrade(rig, delay(2, "s"))
    define(rig, full=Condition(cls="Disk", event="Used > 2s"))
    read(rig, 3)
    upgrade(rig, delay(3, "ms"))
    assert history(rig) == ["fired"]
    read(rig, 1500)
    assert history(rig) == ["fired", "rearmed"]


def test_an_uninstalled_controller_leaves_its_alerts_and_no_class(rig: Any) -> None:
    start(rig, full=FULL)
    read(rig, 95)
    rig.feed(m.ControllerRemoved("disks"))
    rig.wait(100)
    assert history(rig) == ["fired"] and history(rig, "resource-unreadable") == []
    assert rig.ask(1, m.ListClasses())["items"] == [] and rig.machine.deadline is None


def expiring(rig: Any) -> Any:
    until = Attribute(name="NotAfter", type="timestamp", kind="persistent")
    return rig.disk_class(attributes=(SLOT, until), discover_every=0.0, poll_every=0.0)


@pytest.mark.parametrize(("more", "delay"), [({}, 0), ({"lasting": 10.0}, 10), ({"samples": (3, 3)}, 2)])
def test_now_fires_as_time_passes(rig: Any, more: dict[str, Any], delay: int) -> None:
    rig.machine = ResourcesMachine(1, "run", moment=lambda now: (START + timedelta(seconds=now - 100)).isoformat())
    rig.boot("disks")
    rig.describe("disks", expiring(rig))
    define(rig, full=Condition(cls="Disk", event="NotAfter < now() + 14d", **more))
    rig.find(rig.disk(0, NotAfter="2026-03-15T00:01:00Z"))
    rig.wait(60 + delay)
    assert history(rig) == []
    rig.wait(1)
    assert history(rig) == ["fired"]


def test_a_recording_supplies_the_time(rig: Any) -> None:
    rule = Rule(Condition(cls="Disk", event="NotAfter < now() + 14d"), expiring(rig))
    values = {"NotAfter": "2026-03-20T00:00:00Z"}
    samples = [Sample(START + timedelta(days=days), "changed", 1, "1-a", {"Slot": 0}, values) for days in (0, 10)]
    assert [(one["at"][:10], one["what"]) for one in back_test(rule, samples)] == [("2026-03-06", "fired")]
