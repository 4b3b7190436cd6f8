"""Set, define, undefine and run: the controller calls, the stored values and the replies."""

from typing import Any

import pytest
from covey import errors
from covey.bus.machine import Asked, ImpossibleTransition
from covey.components.resources import messages
from covey.components.resources.local.changes import TRANSITIONS, PendingChange
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import Action, Attribute, ClassDescription, Field, resource_id
from hypothesis import given
from hypothesis import strategies as st


def changeable_class(rig: Any) -> ClassDescription:
    """Return a class with writable attributes and actions."""
    description: ClassDescription = rig.disk_class(
        attributes=(
            Attribute(name="Slot", type="uint32", kind="persistent"),
            Attribute(name="Model", type="string", kind="persistent", default="none", has_default=True),
            Attribute(name="Limit", type="float64", kind="persistent", unit="W", writable=True),
            Attribute(name="Cache", type="bool", kind="persistent", writable=True, default=True, has_default=True),
            Attribute(name="Pin", type="string", kind="persistent", sensitive=True, writable=True),
            Attribute(name="Used", type="float64", kind="dynamic"),
        ),
        actions=(
            Action(
                name="Format",
                arguments=(Field(name="Fast", type="bool", default=False, has_default=True),),
                result=(Field(name="Took", type="duration"),),
                deadline=5.0,
                effects=("Used",),
            ),
            Action(name="Rename", effects=("Model",)),
        ),
    )
    return description


@pytest.fixture
def disk(rig: Any) -> ClassDescription:
    return changeable_class(rig)


@pytest.fixture
def running(rig: Any, disk: ClassDescription) -> Any:
    """The rig after a boot, with two disks in the registry."""
    rig.boot("disks")
    rig.describe("disks", disk)
    rig.finish_discovery(rig.disk(0, Model="A"), rig.disk(1, Model="B", Cache=None))
    return rig


def test_an_unreported_attribute_gets_its_default_but_an_explicit_null_stays(running: Any) -> None:
    assert running.stored() == {0: {"Model": "A", "Cache": True}, 1: {"Model": "B", "Cache": None}}


def test_set_calls_the_controller_and_replies_once_the_value_is_stored(running: Any) -> None:
    running.registry_responds = False
    call = running.change(1, "set", values={"Limit": "180W", "Cache": "false", "Pin": "77"}, as_text=True)
    assert (call.verb, call.deadline) == ("set", 10.0)
    assert call.arguments == {
        "cls": "Disk",
        "key": {"Slot": 0},
        "stored": {"Model": "A", "Cache": True},
        "values": {"Limit": 180.0, "Cache": False, "Pin": "77"},
    }
    running.finish_change(call, attributes={"Limit": 175.0, "Used": 3.0})
    assert 1 not in running.replies
    running.finish_change(call, attributes={"Limit": 1.0})  # a duplicate
    running.receive("disks", messages.CallFailed(call.id, "plugin.failed", "a late one"))
    (write,) = running.pending_registry_calls
    assert [(value["key"], value["attributes"]) for _, value in write.puts] == [
        ({"Slot": 0}, {"Model": "A", "Limit": 175.0, "Cache": False})
    ]
    assert len(write.compare) == 1 and write.compare[0][1] == 1, "the write compares the revision that was read"
    running.flush_registry()
    row = running.replies[1]
    assert row["attributes"] == {"Slot": 0, "Model": "A", "Limit": 175.0, "Cache": False, "Used": 3.0}
    assert (row["node"], row["warnings"]) == (1, [])
    assert "77" not in str(running.registry.values), "sensitive values are never stored"


def test_a_set_value_stays_unless_a_discovery_reports_another(running: Any, new_rig: Any, disk: Any) -> None:
    running.finish_change(running.change(1, "set", values={"Limit": 180, "Cache": False}))
    running.advance(300)
    running.finish_discovery(running.disk(0, Model="A"), running.disk(1, Model="B", Cache=None))
    assert running.stored()[0] == {"Model": "A", "Limit": 180.0, "Cache": False}
    later = new_rig()
    later.registry.values, later.registry.revision = running.registry.values, running.registry.revision
    later.boot("disks")
    later.describe("disks", disk)
    later.finish_discovery(later.disk(0, Limit=90.0), later.disk(1))
    assert later.stored()[0] == {"Model": "none", "Limit": 90.0, "Cache": False}, "reported values take precedence"


@pytest.mark.parametrize(
    ("what", "fields", "error", "message"),
    [
        ("set", {"values": {"Limt": 3}}, errors.BadAttribute, "did you mean 'Limit'?"),
        ("set", {"values": {"Model": "x"}}, errors.BadAttribute, "Model cannot be set"),
        ("set", {"values": {"Limit": "x"}}, errors.BadAttribute, "not a valid float64"),
        ("set", {"values": {}}, errors.BadAttribute, "no attribute"),
        ("set", {"values": {"Limit": 3}, "slot": 9}, errors.ResourceNotFound, "no Disk with the id"),
        ("undefine", {"slot": 9}, errors.ResourceNotFound, "no Disk with the id"),
        ("define", {"values": {"Slot": 0}, "slot": None}, errors.ResourceExists, "already exists"),
        ("define", {"values": {}, "slot": None}, errors.BadAttribute, "Slot .uint32. is missing"),
        ("run", {"action": "Fromat"}, errors.ResourceNotFound, "no action"),
        ("run", {"action": "Format", "values": {"Fst": True}}, errors.BadAttribute, "did you mean 'Fast'?"),
    ],
)
def test_an_invalid_change_is_rejected_without_calling_the_controller(
    running: Any, what: Any, fields: Any, error: Any, message: str
) -> None:
    rejection = running.change(1, what, **fields)
    with pytest.raises(error, match=message):
        raise rejection
    assert running.count("disks", messages.Change) == 0 and running.machine.changes.pending == []


def test_a_change_to_an_unknown_class_is_not_found(running: Any) -> None:
    rejection = running.request(1, messages.ChangeRequest("set", "Tape", "1-x", {"A": 1}))
    assert isinstance(rejection, errors.ResourceNotFound)


@pytest.mark.parametrize("code", ["resource.retry", "resource.failed", "plugin.failed", "bus.service_died"])
def test_a_controller_error_reaches_the_caller_with_its_code(running: Any, code: str) -> None:
    call = running.change(1, "set", values={"Limit": 3})
    running.receive("disks", messages.CallFailed(call.id, code, "it is hot", "cool it"))
    error = running.replies[1]
    assert (error.code, error.message, error.hint) == (code, "it is hot", "cool it")
    assert running.stored()[0] == {"Model": "A", "Cache": True}


def test_invalid_attributes_in_a_response_are_dropped_with_warnings(running: Any) -> None:
    call = running.change(1, "set", values={"Limit": 3})
    running.finish_change(call, attributes={"Limit": "much", "Heat": 3}, findings=({"message": "said before"},))
    row = running.replies[1]
    assert row["attributes"]["Limit"] == 3.0, "the requested value applies"
    assert row["warnings"][0] == "said before"
    assert "Disk.Limit: 'much' is not a valid float64" in row["warnings"] and "'Heat'" in str(row["warnings"])


def test_define_stores_a_resource_and_undefine_marks_it_as_gone(running: Any) -> None:
    call = running.change(1, "define", slot=None, values={"Slot": 5, "Limit": 9})
    values = {"Limit": 9.0, "Cache": True}
    assert (call.verb, call.arguments) == ("define", {"cls": "Disk", "key": {"Slot": 5}, "values": values})
    running.finish_change(call, attributes={"Model": "new"})
    assert running.stored()[5] == {"Model": "new", **values}
    assert running.replies[1]["key"] == {"Slot": 5}
    call = running.change(2, "undefine", slot=5)
    running.finish_change(call, at="2026-03-01T13:00:00Z")
    assert running.stored()[5] == "gone"
    assert [value["since"] for value, _ in running.registry.values.values() if value["gone"]] == [
        "2026-03-01T13:00:00Z"
    ]
    assert running.replies[2]["warnings"] == []
    assert isinstance(running.change(3, "undefine", slot=5), errors.ResourceNotFound)


def test_an_action_uses_its_deadline_validates_its_result_and_refreshes_its_effects(running: Any) -> None:
    while running.count("disks", messages.Read):
        running.receive("disks", messages.ReadResult(running.pop_call("disks", messages.Read).id, {"Used": 1.0}))
    call = running.change(1, "run", action="Format", values={"Fast": "true"}, as_text=True)
    assert (call.verb, call.deadline) == ("action", 5.0)
    assert call.arguments == {
        "cls": "Disk",
        "key": {"Slot": 0},
        "stored": {"Model": "A", "Cache": True},
        "name": "Format",
        "arguments": {"Fast": True},
    }
    running.finish_change(call, result={"Took": 2, "Heat": 3})
    response = running.replies[1]
    assert (response["action"], response["result"]) == ("Format", {"Took": 2.0})
    assert "'Heat'" in response["warnings"][0]
    assert running.pop_call("disks", messages.Read).key == {"Slot": 0}, "Used is read again"
    running.finish_change(running.change(2, "run", action="Rename"))
    assert running.replies[2]["result"] == {}
    assert running.count("disks", messages.Discover) == 1, "Model is discovered again"


def test_changes_are_serialized_per_resource(running: Any) -> None:
    first = running.change(1, "set", values={"Limit": 1})
    assert running.change(2, "set", values={"Limit": 2}) is None
    other = running.change(3, "set", slot=1, values={"Limit": 3})
    running.finish_change(other)
    assert running.replies[3]["attributes"]["Limit"] == 3.0
    running.finish_change(first)
    second = running.pop_call("disks", messages.Change)
    running.finish_change(second)
    assert [running.replies[number]["attributes"]["Limit"] for number in (1, 2)] == [1.0, 2.0]
    assert running.stored()[0]["Limit"] == 2.0


def test_a_change_times_out_but_its_late_response_is_applied(running: Any) -> None:
    call = running.change(1, "set", values={"Limit": 1})
    running.advance(13)
    assert isinstance(running.replies[1], errors.Timeout)
    running.finish_change(call)
    assert running.stored()[0]["Limit"] == 1.0
    running.finish_change(call)  # a duplicate


def test_a_declared_change_that_cannot_be_stored_succeeds_and_is_stored_later(running: Any) -> None:
    running.registry_responds = False
    running.finish_change(running.change(1, "set", values={"Limit": 1}))
    running.advance(11)
    assert running.replies[1]["attributes"]["Limit"] == 1.0
    running.flush_registry()
    assert running.stored()[0]["Limit"] == 1.0


def test_a_change_that_cannot_be_stored_times_out_and_is_stored_later(running: Any) -> None:
    running.registry_responds = False
    running.finish_change(running.change(1, "set", values={"Limit": 1}, run="by-a-user"))
    running.advance(11)
    assert isinstance(running.replies[1], errors.Timeout) and "not in the registry yet" in running.replies[1].message
    running.flush_registry()
    assert running.stored()[0]["Limit"] == 1.0


def test_a_change_is_stored_again_after_a_write_conflict(running: Any) -> None:
    call = running.change(1, "set", values={"Limit": 1})
    (path,) = [key for key, (value, _) in running.registry.values.items() if value["key"] == {"Slot": 0}]
    running.registry.put(path, {**running.registry.values[path][0], "attributes": {"Model": "forged"}})
    running.finish_change(call)
    assert running.stored()[0] == {"Model": "A", "Cache": True, "Limit": 1.0}
    assert running.replies[1]["attributes"]["Limit"] == 1.0


def test_a_discovery_that_began_before_a_change_does_not_undo_it(running: Any) -> None:
    running.finish_change(running.change(1, "set", values={"Limit": 5}))
    running.advance(300)
    discover = running.pop_call("disks", messages.Discover)
    running.finish_change(running.change(2, "set", values={"Limit": 6}))
    running.finish_change(running.change(3, "define", slot=None, values={"Slot": 7}))
    running.finish_change(running.change(4, "undefine", slot=1))
    resources = (running.disk(0, Model="A", Limit=5.0), running.disk(1, Model="B"))
    running.receive("disks", messages.Discovered(discover.id, resources, "2026-03-01T12:05:00Z"))
    assert running.stored()[0]["Limit"] == 6.0 and running.stored()[1] == "gone" and 7 in running.stored()
    running.finish_discovery(
        running.disk(0, Model="A", Limit=4.0), running.disk(7)
    )  # The overlap caused another discovery.
    assert running.stored()[0]["Limit"] == 4.0


def test_a_controller_restart_loses_no_unstored_change(running: Any) -> None:
    running.registry_responds = False
    running.finish_change(running.change(1, "set", values={"Limit": 5}))
    running.feed(messages.ControllerGone("disks", "its process is gone"))
    running.feed(messages.ControllerAppeared("disks"))
    running.registry_responds = True
    running.flush_registry()
    assert running.stored()[0]["Limit"] == 5.0 and running.replies[1]["attributes"]["Limit"] == 5.0
    assert running.machine.controllers["disks"].outcome is None, "it has not discovered yet"


def test_a_selection_returns_complete_rows_and_read_errors(running: Any) -> None:
    for read in (running.pop_call("disks", messages.Read), running.pop_call("disks", messages.Read)):
        succeeds = read.key == {"Slot": 0}
        failed = messages.CallFailed(read.id, "resource.retry", "no answer")
        running.receive("disks", messages.ReadResult(read.id, {"Used": 90.0}) if succeeds else failed)
    result = running.request(1, messages.SelectLocal("Disk", "Used > 80 || Slot == 9"))
    assert [(row["key"], row["attributes"]["Model"]) for row in result["items"]] == [({"Slot": 0}, "A")]
    assert result["items"][0]["attributes"] == {"Slot": 0, "Model": "A", "Cache": True, "Used": 90.0}
    assert result["reasons"] == ["no answer"]
    assert [row["node"] for row in running.request(2, messages.SelectLocal("Disk", "Cache"))["items"]] == [1]
    rejection = running.request(3, messages.SelectLocal("Disk", "Usd > 80"))
    assert isinstance(rejection, errors.BadExpression) and "did you mean Used?" in rejection.hint
    assert isinstance(running.request(4, messages.SelectLocal("Disk", 'Pin == "7"')), errors.BadExpression)
    assert isinstance(running.request(5, messages.SelectLocal("Tape", "Slot == 1")), errors.ResourceNotFound)


def test_a_fresh_selection_evaluates_newly_read_values(running: Any) -> None:
    while running.count("disks", messages.Read):
        running.receive("disks", messages.ReadResult(running.pop_call("disks", messages.Read).id, {"Used": 1.0}))
    running.request(1, messages.SelectLocal("Disk", "Used > 80", fresh=True, wait=5.0))
    assert 1 not in running.replies
    while running.count("disks", messages.Read):
        running.receive("disks", messages.ReadResult(running.pop_call("disks", messages.Read).id, {"Used": 99.0}))
    assert len(running.replies[1]["items"]) == 2


def test_watchers_get_changes_of_dynamic_and_persistent_attributes(running: Any) -> None:
    running.request(1, messages.WatchLocal("Disk", "Used > 50 || Limit == 7", wait=10.0))
    running.request(2, messages.WatchLocal("Disk", wait=10.0))
    assert running.replies == {}
    while running.count("disks", messages.Read):
        read = running.pop_call("disks", messages.Read)
        running.receive("disks", messages.ReadResult(read.id, {"Used": 90.0 if read.key["Slot"] else 1.0}))
    (event,) = running.replies[1]["events"]
    assert (event["type"], event["key"], event["changed"]) == ("changed", {"Slot": 1}, ["Used"])
    assert event["attributes"] == {"Slot": 1, "Model": "B", "Cache": None, "Used": 90.0}
    position = {"token": running.replies[1]["token"], "since": running.replies[1]["to"]}
    assert len(running.replies[2]["events"]) == 1, "it returned at the first change"
    running.finish_change(running.change(3, "set", values={"Limit": 7}))
    running.request(4, messages.WatchLocal("Disk", "Limit == 7", **position))
    assert [entry["changed"] for entry in running.replies[4]["events"]] == [["Limit"]]
    running.advance(300)
    running.request(5, messages.WatchLocal("Disk"))
    running.finish_discovery(running.disk(0, Model="A"), running.disk(2))
    assert {entry["type"]: entry["key"]["Slot"] for entry in running.replies[5]["events"]} == {"appeared": 2, "gone": 1}
    running.request(6, messages.WatchLocal("Disk", wait=3.0))
    running.advance(4)
    assert running.replies[6] == {**running.replies[5], "events": []}
    assert isinstance(running.request(7, messages.WatchLocal("Disk", "Usd > 3")), errors.BadExpression)


def test_a_slow_watcher_or_one_of_an_earlier_run_learns_what_it_missed(running: Any, new_rig: Any, disk: Any) -> None:
    small = new_rig(Settings(watch_buffer_size=1, max_watch_events=5))
    small.boot("disks")
    small.describe("disks", disk)
    small.request(9, messages.WatchLocal("Disk", wait=0.0))
    small.finish_discovery(small.disk(0), small.disk(1), small.disk(2))
    response = small.request(1, messages.WatchLocal("Disk", token="run", since=0))
    assert (response["missed"], len(response["events"]), response["to"]) == (2, 1, 3)
    response = small.request(2, messages.WatchLocal("Disk", token="before", since=70))
    assert (response["missed"], len(response["events"]), response["token"]) == (1, 1, "run")
    small.advance(300)  # all three become unreadable
    small.finish_discovery(small.disk(0), small.disk(1))
    response = small.request(3, messages.WatchLocal("Disk", token="run", since=3))
    assert (response["missed"], response["events"], response["to"]) == (4, [], 7), (
        "nothing is buffered without watchers"
    )


STEPS = st.sampled_from(
    [
        "set",
        "define",
        "undefine",
        "run",
        "answer",
        "answer",
        "again",
        "fail",
        "find",
        "begin",
        "gone",
        "wait",
        "registry",
    ]
)


@pytest.mark.slow
@given(st.lists(st.tuples(STEPS, st.integers(0, 2)), max_size=30))
def test_under_random_events_each_change_gets_one_reply_and_the_registry_converges(
    new_rig: Any, steps: list[tuple[str, int]]
) -> None:
    rig = new_rig()
    rig.boot("disks")
    rig.describe("disks", changeable_class(rig))
    limits_by_slot: dict[int, float] = {0: 0.0, 1: 0.0}
    rig.finish_discovery(*(rig.disk(slot, Limit=limit) for slot, limit in limits_by_slot.items()))
    request_count, finished = 0, []

    def finish_change(call: messages.Change) -> None:
        slot = call.arguments["key"]["Slot"]
        if call.verb == "undefine":
            limits_by_slot.pop(slot, None)
        elif call.verb != "action":
            limits_by_slot[slot] = call.arguments["values"].get("Limit", limits_by_slot.get(slot, 0.0))
        finished.append(call)
        attributes = {"Limit": limits_by_slot[slot]} if call.verb in ("set", "define") else None
        rig.finish_change(call, attributes=attributes, result={"Took": 1})

    def finish_discoveries() -> None:
        while rig.count("disks", messages.Describe):
            rig.describe("disks", changeable_class(rig))
        while rig.count("disks", messages.Discover):
            rig.finish_discovery(*(rig.disk(slot, Limit=limit) for slot, limit in sorted(limits_by_slot.items())))

    for step, slot in steps:
        calls = [call for _, call in rig.calls if isinstance(call, messages.Change)]
        if step in ("set", "define", "undefine", "run"):
            request_count += 1
            values = {"Limit": float(request_count)} if step != "run" else {}
            identity = resource_id(1, {"Slot": slot})
            values |= {"Slot": slot} if step == "define" else {}
            action = "Format" if step == "run" else ""
            rig.feed(Asked(request_count, messages.ChangeRequest(step, "Disk", identity, values, action)))  # type: ignore[arg-type]
        elif step == "answer" and calls:
            finish_change(rig.pop_call("disks", messages.Change))
        elif step == "again" and finished:
            rig.finish_change(finished[-1])
        elif step == "fail" and calls:
            rig.fail(messages.Change, code="resource.retry")
        elif step == "find":
            finish_discoveries()
        elif step == "begin":
            rig.advance(300)
        elif step == "gone":
            rig.feed(messages.ControllerGone("disks", "killed"))
            rig.feed(messages.ControllerAppeared("disks"))
        elif step == "wait":
            rig.advance(13)
        elif step == "registry":
            rig.registry_responds = not rig.registry_responds
            rig.flush_registry()
    rig.registry_responds = True
    rig.flush_registry()
    while rig.count("disks", messages.Change):
        finish_change(rig.pop_call("disks", messages.Change))
    rig.advance(120)
    finish_discoveries()
    rig.advance(400)
    finish_discoveries()
    rig.advance(120)
    assert sorted(rig.replies) == list(range(1, request_count + 1))
    stored = {slot: value["Limit"] for slot, value in rig.stored().items() if value != "gone"}
    assert stored == limits_by_slot


def test_a_transition_outside_the_table_raises() -> None:
    change = PendingChange(1, "", messages.ChangeRequest("run", "Disk"), "/resources/Disk/1-x", {}, "o", 0.0)
    with pytest.raises(ImpossibleTransition, match="'written' while waiting"):
        change.apply_event("written")
    assert {state for pair in TRANSITIONS.items() for state in (pair[0][0], pair[1])} == {
        "waiting",
        "calling",
        "writing",
        "over",
    }
