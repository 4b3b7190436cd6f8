"""Conditions: each crossing fires once, whatever is lost, restarted or changed meanwhile."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from covey.components.resources import messages as m
from covey.components.resources.conditions.alert_store import MOST_WRITES
from covey.components.resources.conditions.dry_run import Sample, back_test, tried_now
from covey.components.resources.conditions.evaluation import Rule
from covey.components.resources.model.condition_definitions import CONDITIONS, FIRINGS, Condition, Record
from covey.errors import BadExpression

FULL = Condition(cls="Disk", event="Used > 90", rearm="Used < 80", responses=("mail",))


def define(rig: Any, **conditions: Condition) -> None:
    """Put conditions into the registry, and have the machine told as it is in earnest."""
    for name, condition in conditions.items():
        rig.registry.put(f"{CONDITIONS}{name}", msgspec.to_builtins(condition))
    held = {name: (condition, rig.registry.values[f"{CONDITIONS}{name}"][1]) for name, condition in conditions.items()}
    rig.feed(m.ConditionsKnown(held))


def running(rig: Any, slots: tuple[int, ...] = (0,), **conditions: Condition) -> None:
    rig.boot("disks")
    rig.describe("disks")
    define(rig, **(conditions or {"full": FULL}))
    rig.find(*(rig.disk(slot) for slot in slots))


def sample(rig: Any, used: float | None) -> None:
    """Answer a read, and wait until the next one."""
    rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {"Used": used}))
    rig.wait(30 - rig.now % 30)


def responses(rig: Any) -> list[tuple[str, int]]:
    """Return what was to be responded to: `[("fired", 1)]`."""
    return [(body.crossing.status, body.crossing.number) for what, body in rig.told if what == "respond"]


def records(rig: Any) -> list[Record]:
    return [
        msgspec.convert(value, Record) for key, (value, _) in rig.registry.values.items() if key.startswith(FIRINGS)
    ]


def test_it_fires_once_and_rearms_once(rig: Any) -> None:
    running(rig)
    for used in (50, 95, 99, 85, 95, 70, 60, 95):
        sample(rig, used)
    assert responses(rig) == [("fired", 1), ("rearmed", 2), ("fired", 3)]
    (record,) = records(rig)
    assert (record.state, record.node, record.key) == ("fired", 1, {"Slot": 0})
    assert [each.values["Used"] for each in record.last] == [95, 70, 95]


def test_without_rearm_it_is_over_when_the_event_holds_no_more(rig: Any) -> None:
    running(rig, full=Condition(cls="Disk", event="Used > 90"))
    for used in (95, None, 90, 91):
        sample(rig, used)
    assert [each.what for each in records(rig)[0].last] == ["fired", "rearmed", "fired"]
    assert responses(rig) == [], "none are named, so there is nothing to do"


def test_the_value_before_can_be_looked_at(rig: Any) -> None:
    running(rig, jump=Condition(cls="Disk", event="Used - Used@prev > 5"))
    for used in (50, 54, 58, None, 64):
        sample(rig, used)
    (record,) = records(rig)
    assert record.last[0].values == {"Used": 64, "Used@prev": 58}


def test_it_must_have_held_for_so_long_and_is_looked_at_just_then(rig: Any) -> None:
    running(rig, full=Condition(cls="Disk", event="Used > 90", lasting=40.0))
    for used in (95, 10, 95):  # at 100, 120 and 150
        sample(rig, used)
    assert rig.now == 180
    rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {"Used": 95}))
    rig.wait(9.9)
    assert not records(rig) and not rig.count("disks", m.Read)
    rig.wait(0.2)
    sample(rig, 95)
    assert [each.what for each in records(rig)[0].last] == ["fired"]


def test_so_many_of_the_last_samples(rig: Any) -> None:
    running(rig, full=Condition(cls="Disk", event="Used > 90", samples=(2, 3)))
    for used in (95, 10, 10, 95):
        sample(rig, used)
    assert not records(rig)
    sample(rig, 10)
    sample(rig, 95)
    assert len(records(rig)) == 1


def test_only_selected_resources_fire_and_one_that_disappears_is_gone(rig: Any) -> None:
    running(rig, (0, 1), full=Condition(cls="Disk", event="Used > 90", select="Slot == 1", responses=("mail",)))
    for _ in range(2):
        rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {"Used": 95}))
    assert [each.key for each in records(rig)] == [{"Slot": 1}]
    while not rig.count("disks", m.Discover):
        rig.wait(1)
    rig.find(rig.disk(0))
    rig.wait(1)
    assert responses(rig) == [("fired", 1), ("gone", 2)]


def restarted(rig: Any, new_rig: Any, used: float | None, **conditions: Condition) -> Any:
    """Return the same node after its process was killed: the registry is as it was."""
    again = new_rig(token=f"after {rig.registry.revision}")
    again.registry = rig.registry
    again.boot("disks")
    again.describe("disks")
    define(again, **(conditions or {"full": FULL}))
    again.find(*([] if used is None else [again.disk(0)]))
    if used is not None:
        sample(again, used)
    return again


@pytest.mark.parametrize(("used", "more"), [(95, []), (85, []), (70, [("rearmed", 2)]), (None, [("gone", 2)])])
def test_a_restart_forgets_nothing_and_repeats_nothing(rig: Any, new_rig: Any, used: float | None, more: Any) -> None:
    running(rig)
    sample(rig, 95)
    rig.feed(m.Responded(*_due(rig), {"mail": "exit code 0"}))
    again = restarted(rig, new_rig, used)
    again.wait(5)
    assert responses(again) == more


def _due(rig: Any) -> tuple[str, int]:
    body = next(body for what, body in rig.told if what == "respond")
    return body.path, body.crossing.number


def test_responses_that_were_cut_off_are_begun_again(rig: Any, new_rig: Any) -> None:
    running(rig)
    sample(rig, 95)
    again = restarted(rig, new_rig, 95)
    assert responses(rig) == responses(again) == [("fired", 1)], "with the same number, so that they can be told"
    again.feed(m.Responded(*_due(again), {"mail": "exit code 0"}))
    assert records(again)[0].last[0].outcomes == {"mail": "exit code 0"}
    assert responses(restarted(again, new_rig, 95)) == []


def test_a_response_that_ends_the_node_is_given_up(rig: Any, new_rig: Any) -> None:
    """It would else end it at every start."""
    running(rig)
    sample(rig, 95)
    for tries in (2, 3):
        rig = restarted(rig, new_rig, 95)
        assert responses(rig) == [("fired", 1)] and records(rig)[0].last[0].tries == tries
    rig = restarted(rig, new_rig, 95)
    assert responses(rig) == [] and "abandoned" in records(rig)[0].last[0].outcomes["mail"]
    sample(rig, 70)
    assert responses(rig) == [("rearmed", 2)], "the next crossing has tries of its own"


def test_only_what_was_cut_off_is_begun_again(rig: Any, new_rig: Any) -> None:
    both = msgspec.structs.replace(FULL, responses=("quick", "slow"))
    running(rig, full=both)
    sample(rig, 95)
    rig.feed(m.Responded(*_due(rig), {"quick": "exit code 0"}))
    again = restarted(rig, new_rig, 95, full=both)
    (body,) = [body for what, body in again.told if what == "respond"]
    assert body.crossing.due == ("slow",) and body.crossing.outcomes == {"quick": "exit code 0"}


def test_many_that_fire_together_leave_the_registry_time_for_others(rig: Any) -> None:
    running(rig, **{f"full{number}": FULL for number in range(100)})
    rig.open = False
    rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {"Used": 95}))
    for _ in range(20):
        assert len(rig.held) <= MOST_WRITES
        rig.answer_registry()
    assert len(responses(rig)) == len(records(rig)) == 100


def test_an_answer_that_was_lost_records_nothing_twice(rig: Any) -> None:
    running(rig)
    rig.open = False
    rig.hear("disks", m.Values(rig.take("disks", m.Read).id, {"Used": 95}))
    (write,) = rig.held
    rig.registry.answer(write)  # it is written, and nobody hears of it
    rig.held = []
    rig.wait(60)
    assert rig.held and responses(rig) == [], "nothing follows from what is not known to be recorded"
    rig.open = True
    rig.answer_registry()
    assert responses(rig) == [("fired", 1)] and len(records(rig)[0].last) == 1


def test_of_two_that_see_one_crossing_one_records_it(rig: Any, new_rig: Any) -> None:
    """The old process is not quite gone yet, and the new one is there."""
    running(rig)
    sample(rig, 50)
    again = restarted(rig, new_rig, 50)
    again.open = False
    again.hear("disks", m.Values(again.take("disks", m.Read).id, {"Used": 95}))
    sample(rig, 95)
    again.open = True
    again.answer_registry()
    again.wait(20)
    assert [each.what for each in records(rig)[0].last] == ["fired"]


def test_another_definition_begins_anew_and_the_same_goes_on(rig: Any) -> None:
    running(rig)
    sample(rig, 95)
    define(rig, full=msgspec.structs.replace(FULL, summary="in other words"))
    sample(rig, 95)
    assert responses(rig) == [("fired", 1)]
    define(rig, full=msgspec.structs.replace(FULL, event="Used > 80"))
    sample(rig, 95)
    assert responses(rig) == [("fired", 1), ("fired", 2)]
    define(rig)
    sample(rig, 10)
    assert responses(rig) == [("fired", 1), ("fired", 2)], "nobody defines it any more"


def test_what_makes_no_sense_here_is_told(rig: Any) -> None:
    """Another version of the class, on a node that was not updated yet."""
    running(rig, odd=Condition(cls="Disk", event="Speed > 3"), full=FULL)
    sample(rig, 95)
    ((_, body),) = [told for told in rig.told if told[0] == "bad_condition"]
    assert body["name"] == "odd" and "Speed" in body["reason"]
    assert responses(rig) == [("fired", 1)], "the others go on"


# --- tried on what is, and on what was ---------------------------------------------------------------------------


def rule(rig: Any, **changes: Any) -> Rule:
    return Rule(msgspec.structs.replace(FULL, **changes), rig.disk_class())


def recorded(*used: float, every: float = 30.0) -> list[Sample]:
    begin = datetime(2026, 3, 1, tzinfo=UTC)
    return [
        Sample(begin + timedelta(seconds=every * n), "changed", 1, "1-a", {"Slot": 0}, {"Used": value})
        for n, value in enumerate(used)
    ]


def test_a_recording_tells_when_it_would_have_fired(rig: Any) -> None:
    found = back_test(rule(rig), reversed(recorded(50, 95, 85, 95, 70)))
    assert [(one["at"][11:19], one["what"]) for one in found] == [("00:00:30", "fired"), ("00:02:00", "rearmed")]
    held = back_test(rule(rig, lasting=60.0), recorded(95, 96, 10, 95, 10, every=50.0))
    assert [(one["at"][11:19], one["what"]) for one in held] == [("00:01:00", "fired"), ("00:01:40", "rearmed")]
    gone = [*recorded(95), msgspec.structs.replace(recorded(1, 1)[1], type="gone")]
    assert [one["what"] for one in back_test(rule(rig), gone)] == ["fired", "gone"]


def test_what_is_now_can_be_judged(rig: Any) -> None:
    rows = [{"node": 1, "key": {"Slot": slot}, "attributes": {"Used": used}} for slot, used in ((0, 95), (1, None))]
    assert [one["holds"] for one in tried_now(rule(rig), rows)] == [True, None]
    assert tried_now(rule(rig, select="Slot > 1"), rows) == []
    with pytest.raises(BadExpression):
        rule(rig, event="Sped > 1")
