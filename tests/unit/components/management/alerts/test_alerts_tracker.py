"""Alerts never end on missing information: unknown values, gone resources, changed classes and failed controllers."""

from datetime import UTC, datetime, timedelta
from typing import Any, Literal

import msgspec
import pytest
from covey.components.management.alerts.conditions.dry_run import Sample, replay_recording
from covey.components.management.alerts.conditions.evaluation import Rule
from covey.components.management.alerts.conditions.payloads import build_payload, format_transition
from covey.components.management.alerts.conditions.transitions import track_alerts
from covey.components.management.alerts.definitions import (
    BUILT_IN_CONDITIONS,
    CONDITIONS_PREFIX,
    RECORDS_PREFIX,
    Condition,
    Record,
    Transition,
)
from covey.components.management.alerts.messages import ConditionsChanged
from covey.components.resources import messages
from covey.components.resources.machine import ResourcesMachine
from covey.controllers.schema.classes import Attribute

FULL = Condition(cls="Disk", event="Used > 90", rearm="Used < 80", responses=("mail",))
START = datetime(2026, 3, 1, tzinfo=UTC)
SLOT = Attribute(name="Slot", type="uint32", kind="persistent")


def define(rig: Any, **conditions: Condition) -> None:
    known = {name: (condition, 0) for name, condition in BUILT_IN_CONDITIONS.items()}
    for name, condition in conditions.items():
        rig.registry.put(f"{CONDITIONS_PREFIX}{name}", msgspec.to_builtins(condition))
        known[name] = (condition, rig.registry.revision)
    rig.feed(ConditionsChanged(known))


def start(rig: Any, **conditions: Condition) -> None:
    rig.boot("disks")
    rig.describe("disks")
    define(rig, **conditions)
    rig.finish_discovery(rig.disk(0))


def finish_read(rig: Any, used: float | None, name: str = "Used") -> None:
    """Respond to the next read, or fail it if `used` is None."""
    while not rig.count("disks", messages.Read):
        rig.advance(1)
    if used is None:
        rig.fail(messages.Read)
    else:
        rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {name: used}))
    rig.advance(0)


def rediscover(rig: Any, *slots: int) -> None:
    rig.request(len(rig.replies) + 1000 + int(rig.now), messages.DiscoverAll(0.0, rediscover=True))
    rig.finish_discovery(*map(rig.disk, slots))
    rig.advance(1)


def upgrade_class(rig: Any, description: Any) -> None:
    rig.calls.clear()
    rig.feed(messages.ControllerGone("disks", "restarted"))
    rig.feed(messages.ControllerAppeared("disks"))
    rig.describe("disks", description)
    rig.finish_discovery(rig.disk(0))


def stored_records(rig: Any, name: str) -> list[dict[str, Any]]:
    return [value for key, (value, _) in rig.registry.values.items() if key.startswith(f"{RECORDS_PREFIX}1/{name}/")]


def history(rig: Any, name: str = "full") -> list[str]:
    return [
        transition.status for value in stored_records(rig, name) for transition in msgspec.convert(value, Record).last
    ]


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
        finish_read(rig, used)
    assert history(rig) == ["fired"]
    finish_read(rig, 10)
    assert history(rig) == ["fired", "rearmed"]


def test_a_null_test_waits_for_the_first_read(rig: Any) -> None:
    start(rig, full=Condition(cls="Disk", event="Used == null"))
    finish_read(rig, 5)
    assert history(rig) == []
    finish_read(rig, None)
    assert history(rig) == ["fired"]
    finish_read(rig, 5)
    assert history(rig) == ["fired", "rearmed"]


def test_the_built_in_condition_fires_when_a_resource_stays_unreadable(rig: Any) -> None:
    start(rig)
    for used in (None, None, 5):
        finish_read(rig, used)
    began = rig.now
    assert history(rig, "resource-unreadable") == []
    while not history(rig, "resource-unreadable"):
        finish_read(rig, None)
        assert rig.now < began + 120
    (logged,) = [body for what, body in rig.notifications if what == "log_transition"]
    assert "fired: A resource cannot be read. Disk 0 on node 1: boom" in format_transition(
        build_payload(logged.condition, logged.record, logged.transition)
    )
    finish_read(rig, 5)
    assert history(rig, "resource-unreadable") == ["fired", "rearmed"]


def test_the_built_in_condition_fires_when_the_controller_stays_down(rig: Any) -> None:
    start(rig)
    finish_read(rig, 5)
    rig.feed(messages.ControllerGone("disks", "its process exited"))
    rig.advance(29)
    assert history(rig, "resource-unreadable") == []
    rig.advance(2)
    assert history(rig, "resource-unreadable") == ["fired"]


@pytest.mark.parametrize(("slots", "end"), [((0,), "rearmed"), ((), "gone")])
def test_stored_resources_are_unreadable_if_their_controller_does_not_start(
    rig: Any, new_rig: Any, slots: tuple[int, ...], end: str
) -> None:
    start(rig)
    restarted = new_rig(token="again")
    restarted.registry = rig.registry
    restarted.feed(messages.RegistryOpened())
    restarted.feed(messages.ControllersListed((messages.ControllerEntry("disks", "failed", "ImportError"),)))
    define(restarted)
    restarted.advance(31)
    assert history(restarted, "resource-unreadable") == ["fired"]
    restarted.feed(messages.ControllerAppeared("disks"))
    restarted.describe("disks")
    restarted.finish_discovery(*map(restarted.disk, slots))
    for _ in slots:
        finish_read(restarted, 5)
    restarted.advance(1)
    assert history(restarted, "resource-unreadable") == ["fired", end]


@pytest.mark.parametrize("unblocked", [True, False])
def test_stored_resources_are_unreadable_if_their_controller_was_blocked_at_the_start(
    rig: Any, new_rig: Any, unblocked: bool
) -> None:
    start(rig)
    restarted = new_rig(token="again")
    restarted.registry = rig.registry
    restarted.boot()
    restarted.feed(messages.ControllerGone("disks", "it is blocked"))
    define(restarted)
    restarted.advance(31)
    (record,) = stored_records(restarted, "resource-unreadable")
    assert [(entry["what"], entry["reason"]) for entry in record["last"]] == [("fired", "it is blocked")]
    assert restarted.calls == [] and restarted.request(1, messages.DiscoverAll(0.0, rediscover=True)) == [], (
        "a refresh does not fail"
    )
    if unblocked:
        restarted.feed(messages.ControllerAppeared("disks"))
        restarted.describe("disks")
        restarted.finish_discovery(restarted.disk(0))
        finish_read(restarted, 5)
        assert history(restarted, "resource-unreadable") == ["fired", "rearmed"]
    else:
        restarted.feed(messages.ControllerRemoved("disks"))
        define(restarted, also=Condition(cls="*", event="unreadable()"))
        restarted.advance(1)
        assert history(restarted, "also") == [], "orphans are not evaluated"


def fail_class(rig: Any, cls: str, *resources: Any) -> None:
    """Respond to the next discovery with a failure of one class."""
    finding = {"code": "resource.failed", "message": "no list", "class_name": cls}
    rig.receive(
        "disks",
        messages.Discovered(rig.pop_call("disks", messages.Discover).id, resources, START.isoformat(), (finding,)),
    )


def test_a_class_that_fails_discovery_is_unreadable_and_retried(rig: Any) -> None:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(attributes=(SLOT,)))
    define(rig)
    rig.finish_discovery(rig.disk(0))
    rig.request(1, messages.DiscoverAll(5.0, rediscover=True))
    fail_class(rig, "Disk")
    assert rig.replies[1] == [{"name": "disks", "state": "failed", "reason": "no list"}]
    for pause in (1, 2, 4, 8, 16):
        rig.advance(pause)
        fail_class(rig, "Disk")
    assert rig.stored() == {0: {}} and history(rig, "resource-unreadable") == ["fired"]
    rig.advance(32)
    rig.finish_discovery(rig.disk(0))
    rig.advance(1)
    assert history(rig, "resource-unreadable") == ["fired", "rearmed"] and rig.states() == {"disks": ("running", "")}


@pytest.mark.parametrize(("failed", "end"), [("Disk", []), ("Fan", ["gone"])])
def test_after_a_restart_only_a_discovered_class_has_gone_alerts(
    rig: Any, new_rig: Any, failed: str, end: list[str]
) -> None:
    start(rig, full=FULL)
    finish_read(rig, 95)
    restarted = new_rig(token="again")
    restarted.registry = rig.registry
    restarted.boot("disks")
    restarted.describe("disks", rig.disk_class(), rig.disk_class(name="Fan"))
    define(restarted, full=FULL)
    fail_class(restarted, failed)
    restarted.advance(31)
    assert history(restarted) == ["fired", *end]
    assert history(restarted, "resource-unreadable") == ([] if end else ["fired"])


@pytest.mark.parametrize(("used", "after"), [(95, "fired"), (85, "fired"), (10, "rearmed")])
def test_a_gone_alert_continues_when_its_resource_returns(rig: Any, used: float, after: str) -> None:
    start(rig, full=FULL)
    finish_read(rig, 95)
    rediscover(rig)
    assert history(rig) == ["fired", "gone"]
    rig.calls.clear()
    rig.advance(10)
    rediscover(rig, 0)
    finish_read(rig, used)
    assert history(rig) == ["fired", "gone", after]


@pytest.mark.parametrize(("used", "after"), [(95, ["fired"]), (85, []), (10, [])])
def test_an_alert_that_another_node_cleared_starts_afresh(rig: Any, used: float, after: list[str]) -> None:
    start(rig, full=FULL)
    finish_read(rig, 95)
    rediscover(rig)
    (path,) = [key for key in rig.registry.values if key.startswith(RECORDS_PREFIX)]
    record = msgspec.convert(rig.registry.values[path][0], Record)
    cleared = msgspec.structs.replace(Transition.to("cleared", "now"), number=3)
    rig.registry.put(path, msgspec.to_builtins(record.with_transition(record.rules_digest, cleared)))
    rig.calls.clear()
    rig.advance(300 - 1)
    rig.finish_discovery(rig.disk(0))
    finish_read(rig, used)
    rig.advance(2)
    assert history(rig) == ["fired", "gone", "cleared", *after]


def test_a_resource_that_disappears_while_its_firing_is_being_written_is_gone(rig: Any) -> None:
    start(rig, full=FULL)
    rig.registry_responds = False
    finish_read(rig, 95)
    rediscover(rig)
    rig.registry_responds = True
    rig.flush_registry()
    rig.advance(20)
    assert history(rig) == ["fired", "gone"]


class ReleasedTransition(msgspec.Struct):
    what: Literal["fired", "rearmed"]


class ReleasedRecord(msgspec.Struct):
    state: Literal["fired", "rearmed"]
    last: tuple[ReleasedTransition, ...]


def test_a_gone_alert_is_stored_as_rearmed(rig: Any) -> None:
    start(rig, full=FULL)
    finish_read(rig, 95)
    rediscover(rig)
    assert msgspec.convert(stored_records(rig, "full")[0], ReleasedRecord).state == "rearmed"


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
    finish_read(rig, 95)
    upgrade_class(rig, rig.disk_class(version=2, attributes=(SLOT, changed)))
    assert history(rig) == ["fired", "not_evaluable"]
    assert "Used" in stored_records(rig, "full")[0]["last"][-1]["reason"]
    upgrade_class(rig, rig.disk_class())
    finish_read(rig, 10)
    assert history(rig) == ["fired", "not_evaluable", "rearmed"]


def test_a_condition_is_compiled_again_for_a_new_unit(rig: Any) -> None:
    def delay(version: int, unit: str) -> Any:
        used = Attribute(name="Used", type="float64", kind="dynamic", unit=unit)
        return rig.disk_class(version=version, attributes=(SLOT, used))

    start(rig)
    upgrade_class(rig, delay(2, "s"))
    define(rig, full=Condition(cls="Disk", event="Used > 2s"))
    finish_read(rig, 3)
    upgrade_class(rig, delay(3, "ms"))
    assert history(rig) == ["fired"]
    finish_read(rig, 1500)
    assert history(rig) == ["fired", "rearmed"]


def test_an_uninstalled_controller_leaves_its_alerts_and_no_class(rig: Any) -> None:
    start(rig, full=FULL)
    finish_read(rig, 95)
    rig.feed(messages.ControllerRemoved("disks"))
    rig.advance(100)
    assert history(rig) == ["fired"] and history(rig, "resource-unreadable") == []
    assert rig.request(1, messages.ListClasses())["items"] == [] and rig.machine.deadline is None


def expiring_class(rig: Any) -> Any:
    until = Attribute(name="NotAfter", type="timestamp", kind="persistent")
    return rig.disk_class(attributes=(SLOT, until), discover_every=0.0, poll_every=0.0)


@pytest.mark.parametrize(("settings", "delay"), [({}, 0), ({"duration": 10.0}, 10), ({"samples": (3, 3)}, 2)])
def test_a_condition_with_now_fires_as_time_passes(rig: Any, settings: dict[str, Any], delay: int) -> None:
    rig.machine = ResourcesMachine(1, "run", format_time=lambda now: (START + timedelta(seconds=now - 100)).isoformat())
    track_alerts(rig.machine)
    rig.boot("disks")
    rig.describe("disks", expiring_class(rig))
    define(rig, full=Condition(cls="Disk", event="NotAfter < now() + 14d", **settings))
    rig.finish_discovery(rig.disk(0, NotAfter="2026-03-15T00:01:00Z"))
    rig.advance(60 + delay)
    assert history(rig) == []
    rig.advance(1)
    assert history(rig) == ["fired"]


def test_now_uses_the_time_of_the_recording_during_a_replay(rig: Any) -> None:
    rule = Rule(Condition(cls="Disk", event="NotAfter < now() + 14d"), expiring_class(rig))
    values = {"NotAfter": "2026-03-20T00:00:00Z"}
    samples = [Sample(START + timedelta(days=days), "changed", 1, "1-a", {"Slot": 0}, values) for days in (0, 10)]
    assert [(entry.at[:10], entry.what) for entry in replay_recording(rule, samples)] == [("2026-03-06", "fired")]
