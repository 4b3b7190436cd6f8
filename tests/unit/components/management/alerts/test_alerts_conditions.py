"""Each transition of an alert is recorded once, despite lost responses, restarts and changed definitions."""

from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from covey.components.interfaces.conditions import ConditionDefinition
from covey.components.management.alerts.conditions.alert_store import MAX_WRITES_IN_FLIGHT
from covey.components.management.alerts.conditions.dry_run import Sample, evaluate_rows, replay_recording
from covey.components.management.alerts.conditions.evaluation import Rule
from covey.components.management.alerts.definitions import (
    CONDITIONS_PREFIX,
    RECORDS_PREFIX,
    Condition,
    Record,
    Response,
)
from covey.components.management.alerts.messages import ConditionsChanged, ResponsesFinished
from covey.components.management.alerts.rpc.condition_status import read_definition
from covey.components.resources import messages
from covey.controllers.schema.queries import Row
from covey.errors import BadExpression

FULL = Condition(cls="Disk", event="Used > 90", rearm="Used < 80", responses=("mail",))
RESPONSES = {name: Response(command=(name,), on="both") for name in ("mail", "quick", "slow")}


def define(rig: Any, **conditions: Condition) -> None:
    """Store conditions in the registry and notify the machine, as the definition watch does."""
    for name, condition in conditions.items():
        rig.registry.put(f"{CONDITIONS_PREFIX}{name}", msgspec.to_builtins(condition))
    definitions = {
        name: (condition, rig.registry.values[f"{CONDITIONS_PREFIX}{name}"][1])
        for name, condition in conditions.items()
    }
    rig.feed(ConditionsChanged(definitions, RESPONSES))


def start(rig: Any, slots: tuple[int, ...] = (0,), **conditions: Condition) -> None:
    rig.boot("disks")
    rig.describe("disks")
    define(rig, **(conditions or {"full": FULL}))
    rig.finish_discovery(*(rig.disk(slot) for slot in slots))


def sample(rig: Any, used: float | None) -> None:
    """Respond to a read, and advance to the next poll."""
    rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {"Used": used}))
    rig.advance(30 - rig.now % 30)


def started_responses(rig: Any) -> list[tuple[str, int]]:
    """Return the transitions whose responses were started, such as `[("fired", 1)]`."""
    return [(body.transition.status, body.transition.number) for what, body in rig.notifications if what == "respond"]


def finish_responses(rig: Any, name: str = "mail") -> None:
    """Let the attempts of a response succeed, including those that start as a result."""
    for what, attempt in rig.notifications:
        if what == "respond" and attempt.name == name:
            rig.feed(ResponsesFinished(attempt.id, 1, "exit code 0"))


def records(rig: Any) -> list[Record]:
    return [
        msgspec.convert(value, Record)
        for key, (value, _) in rig.registry.values.items()
        if key.startswith(RECORDS_PREFIX)
    ]


def test_an_alert_fires_and_rearms_once_per_threshold_crossing(rig: Any) -> None:
    start(rig)
    for used in (50, 95, 99, 85, 95, 70, 60, 95):
        sample(rig, used)
        finish_responses(rig)
    assert started_responses(rig) == [("fired", 1), ("rearmed", 2), ("fired", 3)]
    (record,) = records(rig)
    assert (record.state, record.node, record.key) == ("fired", 1, {"Slot": 0})
    assert [transition.values["Used"] for transition in record.last] == [95, 70, 95]


def test_without_rearm_an_alert_ends_when_the_event_is_false(rig: Any) -> None:
    start(rig, full=Condition(cls="Disk", event="Used > 90"))
    for used in (95, None, 90, 91):
        sample(rig, used)
    assert [transition.what for transition in records(rig)[0].last] == ["fired", "rearmed", "fired"]
    assert started_responses(rig) == [], "the condition has no responses"


def test_prev_is_the_last_known_value(rig: Any) -> None:
    start(rig, jump=Condition(cls="Disk", event="Used - Used@prev > 5"))
    for used in (50, 54, 58, None, 64):
        sample(rig, used)
    (record,) = records(rig)
    assert record.last[0].values == {"Used": 64, "Used@prev": 58}


def test_for_delays_the_alert_and_reads_the_resource_when_the_period_ends(rig: Any) -> None:
    start(rig, full=Condition(cls="Disk", event="Used > 90", duration=40.0))
    for used in (95, 10, 95):  # at 100, 120 and 150
        sample(rig, used)
    assert rig.now == 180
    rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {"Used": 95}))
    rig.advance(9.9)
    assert not records(rig) and not rig.count("disks", messages.Read)
    rig.advance(0.2)
    sample(rig, 95)
    assert [transition.what for transition in records(rig)[0].last] == ["fired"]


def test_samples_requires_n_of_the_last_m(rig: Any) -> None:
    start(rig, full=Condition(cls="Disk", event="Used > 90", samples=(2, 3)))
    for used in (95, 10, 10, 95):
        sample(rig, used)
    assert not records(rig)
    sample(rig, 10)
    sample(rig, 95)
    assert len(records(rig)) == 1


def test_only_selected_resources_fire_and_one_that_disappears_is_gone(rig: Any) -> None:
    start(rig, (0, 1), full=Condition(cls="Disk", event="Used > 90", select="Slot == 1", responses=("mail",)))
    for _ in range(2):
        rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {"Used": 95}))
    assert [transition.key for transition in records(rig)] == [{"Slot": 1}]
    while not rig.count("disks", messages.Discover):
        rig.advance(1)
    rig.finish_discovery(rig.disk(0))
    rig.advance(1)
    finish_responses(rig)
    assert started_responses(rig) == [("fired", 1), ("gone", 2)]


def restart(rig: Any, new_rig: Any, used: float | None, **conditions: Condition) -> Any:
    """Return a new run of the same node, with the same registry."""
    restarted_rig = new_rig(token=f"after {rig.registry.revision}")
    restarted_rig.registry = rig.registry
    restarted_rig.boot("disks")
    restarted_rig.describe("disks")
    define(restarted_rig, **(conditions or {"full": FULL}))
    restarted_rig.finish_discovery(*([] if used is None else [restarted_rig.disk(0)]))
    if used is not None:
        sample(restarted_rig, used)
    return restarted_rig


@pytest.mark.parametrize(("used", "expected"), [(95, []), (85, []), (70, [("rearmed", 2)]), (None, [("gone", 2)])])
def test_a_restart_keeps_the_alert_and_repeats_no_finished_response(
    rig: Any, new_rig: Any, used: float | None, expected: Any
) -> None:
    start(rig)
    sample(rig, 95)
    finish_responses(rig)
    restarted_rig = restart(rig, new_rig, used)
    restarted_rig.advance(5)
    assert started_responses(restarted_rig) == expected


def test_an_interrupted_response_runs_again_after_a_restart(rig: Any, new_rig: Any) -> None:
    start(rig)
    sample(rig, 95)
    restarted_rig = restart(rig, new_rig, 95)
    assert started_responses(rig) == started_responses(restarted_rig) == [("fired", 1)], (
        "the number lets a receiver detect the repetition"
    )
    finish_responses(restarted_rig)
    assert records(restarted_rig)[0].last[0].outcomes == {"mail": "exit code 0"}
    assert started_responses(restart(restarted_rig, new_rig, 95)) == []


def test_a_response_that_kills_the_node_is_abandoned_after_three_attempts(rig: Any, new_rig: Any) -> None:
    """Otherwise it would kill the node at every start."""
    start(rig)
    sample(rig, 95)
    for tries in (2, 3):
        rig = restart(rig, new_rig, 95)
        assert started_responses(rig) == [("fired", 1)] and records(rig)[0].last[0].tries == tries
    rig = restart(rig, new_rig, 95)
    assert started_responses(rig) == [] and "abandoned" in records(rig)[0].last[0].outcomes["mail"]
    sample(rig, 70)
    assert started_responses(rig) == [("rearmed", 2)], "the next transition has its own attempts"


def test_only_unfinished_responses_run_again_after_a_restart(rig: Any, new_rig: Any) -> None:
    both = msgspec.structs.replace(FULL, responses=("quick", "slow"))
    start(rig, full=both)
    sample(rig, 95)
    finish_responses(rig, "quick")
    restarted_rig = restart(rig, new_rig, 95, full=both)
    (body,) = [body for what, body in restarted_rig.notifications if what == "respond"]
    assert body.transition.due == ("slow",) and body.transition.outcomes == {"quick": "exit code 0"}


def test_writes_in_flight_are_limited_when_many_alerts_fire(rig: Any) -> None:
    start(rig, **{f"full{number}": FULL for number in range(100)})
    rig.registry_responds = False
    rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {"Used": 95}))
    for _ in range(20):
        assert len(rig.pending_registry_calls) <= MAX_WRITES_IN_FLIGHT
        rig.flush_registry()
    rig.registry_responds = True
    finish_responses(rig)
    assert len(started_responses(rig)) == len(records(rig)) == 100


def test_a_lost_write_response_does_not_duplicate_the_transition(rig: Any) -> None:
    start(rig)
    rig.registry_responds = False
    rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, {"Used": 95}))
    (write,) = rig.pending_registry_calls
    rig.registry.respond(write)  # The write commits, but its response is lost.
    rig.pending_registry_calls = []
    rig.advance(60)
    assert rig.pending_registry_calls and started_responses(rig) == [], "responses wait until the write is confirmed"
    rig.registry_responds = True
    rig.flush_registry()
    assert started_responses(rig) == [("fired", 1)] and len(records(rig)[0].last) == 1


def test_two_processes_record_the_same_transition_once(rig: Any, new_rig: Any) -> None:
    """The old process is still running when the new one starts."""
    start(rig)
    sample(rig, 50)
    restarted_rig = restart(rig, new_rig, 50)
    restarted_rig.registry_responds = False
    restarted_rig.receive("disks", messages.ReadResult(restarted_rig.pop_call("disks", messages.Read).id, {"Used": 95}))
    sample(rig, 95)
    restarted_rig.registry_responds = True
    restarted_rig.flush_registry()
    restarted_rig.advance(20)
    assert [transition.what for transition in records(rig)[0].last] == ["fired"]


def test_only_a_change_of_the_rules_resets_an_alert(rig: Any) -> None:
    start(rig)
    sample(rig, 95)
    define(rig, full=msgspec.structs.replace(FULL, summary="in other words"))
    sample(rig, 95)
    assert started_responses(rig) == [("fired", 1)]
    define(rig, full=msgspec.structs.replace(FULL, event="Used > 80"))
    sample(rig, 95)
    finish_responses(rig)
    assert started_responses(rig) == [("fired", 1), ("rearmed", 2), ("fired", 3)]


def test_a_condition_that_does_not_compile_is_reported(rig: Any) -> None:
    """A node that is not upgraded yet can have another version of the class."""
    start(rig, odd=Condition(cls="Disk", event="Speed > 3"), full=FULL)
    sample(rig, 95)
    ((_, body),) = [notification for notification in rig.notifications if notification[0] == "bad_condition"]
    assert body["name"] == "odd" and "Speed" in body["reason"]
    assert started_responses(rig) == [("fired", 1)], "other conditions still work"


def make_rule(rig: Any, **changes: Any) -> Rule:
    return Rule(msgspec.structs.replace(FULL, **changes), rig.disk_class())


def recorded_samples(*used: float, every: float = 30.0) -> list[Sample]:
    begin = datetime(2026, 3, 1, tzinfo=UTC)
    return [
        Sample(begin + timedelta(seconds=every * n), "changed", 1, "1-a", {"Slot": 0}, {"Used": value})
        for n, value in enumerate(used)
    ]


def test_a_replay_returns_the_transitions_with_their_times(rig: Any) -> None:
    transitions = replay_recording(make_rule(rig), reversed(recorded_samples(50, 95, 85, 95, 70)))
    assert [(entry.at[11:19], entry.what) for entry in transitions] == [
        ("00:00:30", "fired"),
        ("00:02:00", "rearmed"),
    ]
    delayed = replay_recording(make_rule(rig, duration=60.0), recorded_samples(95, 96, 10, 95, 10, every=50.0))
    assert [(entry.at[11:19], entry.what) for entry in delayed] == [
        ("00:01:00", "fired"),
        ("00:01:40", "rearmed"),
    ]
    gone = [*recorded_samples(95), msgspec.structs.replace(recorded_samples(1, 1)[1], type="gone")]
    assert [entry.what for entry in replay_recording(make_rule(rig), gone)] == ["fired", "gone"]


def test_a_dry_run_evaluates_the_current_rows(rig: Any) -> None:
    rows = [Row("Disk", f"1-{slot}", {"Slot": slot}, 1, {"Used": used}, 0.0) for slot, used in ((0, 95), (1, None))]
    assert [entry.holds for entry in evaluate_rows(make_rule(rig), rows)] == [True, None]
    assert evaluate_rows(make_rule(rig, select="Slot > 1"), rows) == []
    with pytest.raises(BadExpression):
        make_rule(rig, event="Sped > 1")


def test_a_definition_of_a_newer_release_is_shown_without_the_settings_that_have_another_type() -> None:
    stored = {"class": "Disk", "event": "Used > 90", "for": {"at_least": 5}, "severity": "fatal", "group_by": "Model"}
    shown = msgspec.to_builtins(read_definition("full", stored, ConditionDefinition))
    assert shown == {"name": "full", "class": "Disk", "event": "Used > 90", "severity": "fatal"}
