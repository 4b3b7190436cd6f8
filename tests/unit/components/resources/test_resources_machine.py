"""Discovery, controller failures, boot steps and class versions in the Resource Manager's state machine."""

from typing import Any

import pytest
from covey.bus.machine import Address, ImpossibleTransition, Notify, Received
from covey.components.resources import messages
from covey.components.resources.local.pending_requests import LATE_DISCOVERY_REASON
from covey.components.resources.local.supervision import TRANSITIONS
from covey.components.resources.settings import Settings


def start(rig: Any, *resources: Any) -> None:
    """Boot with one controller, and finish its first discovery."""
    rig.boot("disks")
    rig.describe()
    rig.finish_discovery(*(resources or (rig.disk(0, Model="A"), rig.disk(1, Model="B"))))


def state_reports(rig: Any) -> list[tuple[str, str, str]]:
    bodies = [body for what, body in rig.notifications if what == "plugin_state"]
    return [(body["name"], body["state"], body["reason"]) for body in bodies]


def test_first_discovery_is_one_transaction_of_new_keys(rig: Any) -> None:
    start(rig)
    (write,) = rig.registry.writes
    assert [revision for _, revision in write.compare] == [0, 0]
    values = dict(write.puts)
    assert sorted(values) == sorted(key for key, _ in write.compare)
    key, value = min(values.items(), key=lambda item: item[1]["key"]["Slot"])
    assert value == {
        "class": "Disk",
        "id": key.removeprefix("/resources/Disk/"),
        "key": {"Slot": 0},
        "node": 1,
        "attributes": {"Model": "A"},
        "version": 1,
        "gone": False,
        "controller": "disks",
    }
    assert value["id"].startswith("1-")
    assert rig.machine.controllers["disks"].outcome == "done"


def test_unchanged_discovery_writes_nothing(rig: Any) -> None:
    start(rig)
    rig.advance(300)
    rig.finish_discovery(rig.disk(1, Model="B"), rig.disk(0, Model="A"))
    assert len(rig.registry.writes) == 1
    assert rig.machine.controllers["disks"].outcome == "done"


def test_only_what_changed_is_written(rig: Any) -> None:
    start(rig)
    rig.advance(300)
    rig.finish_discovery(rig.disk(0, Model="A"), rig.disk(1, Model="C"), rig.disk(2, Model="D"))
    assert [value["key"]["Slot"] for _, value in rig.registry.writes[1].puts] in ([1, 2], [2, 1])
    assert rig.stored() == {0: {"Model": "A"}, 1: {"Model": "C"}, 2: {"Model": "D"}}


def test_a_missing_resource_is_marked_as_gone_until_it_returns(rig: Any) -> None:
    start(rig)
    rig.advance(300)
    rig.finish_discovery(rig.disk(0, Model="A"), at="2026-03-01T12:05:00Z")
    ((key, value),) = rig.registry.writes[1].puts
    assert value["key"] == {"Slot": 1} and value["gone"] is True
    assert value["since"] == "2026-03-01T12:05:00Z" and value["attributes"] == {"Model": "B"}
    rig.advance(300)
    rig.finish_discovery(rig.disk(0, Model="A"), at="2026-03-01T12:10:00Z")
    assert len(rig.registry.writes) == 2, "a gone resource is not written again"
    rig.advance(300)
    rig.finish_discovery(rig.disk(0, Model="A"), rig.disk(1, Model="B"))
    assert rig.registry.values[key][0]["gone"] is False and "since" not in rig.registry.values[key][0]


def test_discovery_after_a_restart_is_compared_with_the_stored_resources(rig: Any, new_rig: Any) -> None:
    start(rig)
    restarted = new_rig()
    restarted.registry = rig.registry
    start(restarted, restarted.disk(0, Model="A"))
    assert restarted.stored() == {0: {"Model": "A"}, 1: "gone"}
    assert len(rig.registry.writes) == 2


def test_another_nodes_and_another_controllers_resources_are_left_alone(rig: Any) -> None:
    other = {"class": "Disk", "id": "2-x", "key": {"Slot": 0}, "node": 2, "attributes": {}, "version": 1, "gone": False}
    rig.registry.put("/resources/Disk/2-x", other)
    rig.registry.put("/resources/Fan/1-y", {**other, "class": "Fan", "id": "1-y", "node": 1})
    start(rig, rig.disk(3))
    assert rig.registry.values["/resources/Disk/2-x"][0]["gone"] is False
    assert rig.registry.values["/resources/Fan/1-y"][0]["gone"] is False
    assert len(rig.registry.writes[0].puts) == 1


def test_nothing_is_written_before_the_registry_was_read(rig: Any) -> None:
    rig.registry_responds = False
    start(rig)
    assert [type(call) for call in rig.pending_registry_calls] == [messages.ReadStored]
    rig.flush_registry()
    assert [type(call) for call in rig.pending_registry_calls] == [messages.Write]


def test_a_write_whose_response_was_lost_is_resent_with_its_id(rig: Any) -> None:
    start(rig, rig.disk(0))
    rig.registry_responds = False
    rig.advance(300)
    rig.finish_discovery(rig.disk(1))
    (first,) = rig.pending_registry_calls
    rig.pending_registry_calls.clear()
    rig.registry.respond(first)
    rig.advance(10)
    (second,) = rig.pending_registry_calls
    assert second == first
    rig.flush_registry()
    assert len(rig.registry.writes) == 2
    assert rig.machine.controllers["disks"].outcome == "done"


def test_refused_write_is_repeated_with_back_off_until_writes_open(rig: Any) -> None:
    start(rig, rig.disk(0))
    rig.registry_responds = False
    rig.advance(300)
    rig.finish_discovery(rig.disk(1))
    for pause in (1, 2, 4):
        (write,) = rig.pending_registry_calls
        rig.pending_registry_calls.clear()
        rig.feed(Received(Address("registry"), messages.CallFailed(write.id, "registry.read_only", "closed")))
        rig.advance(pause - 0.01)
        assert not rig.pending_registry_calls
        rig.advance(0.01)
        assert rig.pending_registry_calls == [write]
    rig.flush_registry()
    assert rig.stored() == {0: "gone", 1: {}}


def test_a_write_conflict_reloads_the_cache_and_overwrites_the_key(rig: Any) -> None:
    start(rig, rig.disk(0, Model="A"))
    (key,) = rig.registry.values
    rig.registry.put(key, {**rig.registry.values[key][0], "attributes": {"Model": "forged"}})
    rig.advance(300)
    rig.finish_discovery(rig.disk(0, Model="B"))
    assert rig.stored() == {0: {"Model": "B"}}
    assert len(rig.registry.writes) == 2


def test_of_the_discoveries_during_a_write_only_the_newest_is_stored(rig: Any) -> None:
    rig.registry_responds = False
    start(rig, rig.disk(0))
    rig.flush_registry()
    rig.advance(5)
    assert [type(call) for call in rig.pending_registry_calls] == [messages.Write]
    rig.request(1, messages.DiscoverAll(60, rediscover=True))
    rig.finish_discovery(rig.disk(1))
    rig.request(2, messages.DiscoverAll(60, rediscover=True))
    rig.finish_discovery(rig.disk(2))
    assert sum(isinstance(call, messages.Write) for call in rig.pending_registry_calls) == 1
    rig.registry_responds = True
    rig.flush_registry()
    assert rig.stored() == {0: "gone", 2: {}}
    assert rig.replies[1] == rig.replies[2] == [{"name": "disks", "state": "done", "reason": ""}]


def test_undeclared_and_invalid_attributes_are_dropped_with_a_reason(rig: Any) -> None:
    start(rig, rig.disk(0, Model="A", Colour="red"), rig.disk(1, Model=7))
    assert rig.stored() == {0: {"Model": "A"}, 1: {"Model": None}}
    state, reason = rig.states()["disks"]
    assert state == "running" and "'Colour'" in reason and "does not declare" in reason
    assert state_reports(rig)[-1] == ("disks", "running", reason)


def test_sensitive_attributes_are_neither_stored_nor_returned(rig: Any) -> None:
    start(rig, rig.disk(0, Model="A", Pin="1234"))
    assert rig.stored() == {0: {"Model": "A"}}
    read = rig.pop_call("disks", messages.Read)
    rig.receive("disks", messages.ReadResult(read.id, {"Used": 1.0, "Token": "secret"}))
    (row,) = rig.request(1, messages.ReadLocal("Disk"))
    assert row["attributes"] == {"Used": 1.0, "Token": "<redacted>"}


@pytest.mark.parametrize("junk", [None, 7, "text", [], {"class": "Fan", "key": {}}, {"class": ["Disk"]}])
def test_a_malformed_item_causes_a_warning_and_the_others_are_stored(rig: Any, junk: Any) -> None:
    start(rig, rig.disk(0), junk)
    assert rig.stored() == {0: {}}
    assert "undeclared class" in rig.states()["disks"][1]


def test_a_discovery_with_an_invalid_key_marks_nothing_as_gone(rig: Any) -> None:
    start(rig)
    rig.advance(300)
    rig.finish_discovery(rig.disk(0, Model="A"), rig.disk("one", Model="B"))
    assert rig.stored() == {0: {"Model": "A"}, 1: {"Model": "B"}}
    assert rig.states()["disks"][1]


def test_only_a_finding_about_a_key_prevents_marking_resources_as_gone(rig: Any) -> None:
    start(rig)
    rig.request(1, messages.DiscoverAll(10, rediscover=True))
    finding = {"code": "plugin.bad_value", "message": "Disk.Slot: no number", "class_name": "Disk", "attribute": "Slot"}
    call = rig.pop_call("disks", messages.Discover)
    rig.receive("disks", messages.Discovered(call.id, (rig.disk(0, Model="A"),), "t", (finding, "junk")))
    assert rig.stored() == {0: {"Model": "A"}, 1: {"Model": "B"}}
    assert rig.states()["disks"] == ("running", "Disk.Slot: no number")
    rig.request(2, messages.DiscoverAll(10, rediscover=True))
    call = rig.pop_call("disks", messages.Discover)
    harmless = {**finding, "attribute": "Model"}
    rig.receive("disks", messages.Discovered(call.id, (rig.disk(0, Model="A"),), "t", (harmless,)))
    assert rig.stored() == {0: {"Model": "A"}, 1: "gone"}


def test_a_discovery_above_the_limit_fails_and_stores_nothing(new_rig: Any) -> None:
    rig = new_rig(Settings(max_resources=3))
    start(rig, *(rig.disk(slot) for slot in range(4)))
    assert rig.stored() == {}
    assert rig.states()["disks"] == ("failed", "found 4 resources, the limit is 3; nothing was stored")


def test_class_of_another_controller_is_refused(rig: Any) -> None:
    rig.boot("disks", "more")
    rig.describe("disks")
    rig.describe("more")
    assert rig.states()["more"] == ("failed", "class Disk already belongs to the controller 'disks'")
    assert rig.states()["disks"][0] == "discovering"


def test_the_file_controller_takes_its_class_back_from_a_plugin_that_has_dropped_it(rig: Any) -> None:
    file_class = rig.disk_class(name="File")
    rig.feed(messages.BuiltinClassesLoaded({"File": (1, "aaaa", "file")}))
    rig.boot("disks", "file")
    rig.describe("disks", file_class)
    rig.describe("file", file_class)
    assert rig.states()["file"] == ("running", "the class File belongs to the controller 'disks'")
    rig.machine.controllers["disks"].handle_appeared(rig.now)
    rig.advance(0.1)
    rig.describe("disks")
    rig.request(2, messages.DiscoverAll(10, rediscover=True))
    rig.describe("file", file_class)
    rig.finish_discovery(name="file")
    assert rig.states()["file"] == ("running", "")


def test_a_plugin_keeps_its_class_app_and_the_other_built_in_controllers_keep_theirs(rig: Any) -> None:
    rig.feed(messages.BuiltinClassesLoaded({"App": (1, "aaaa", "app"), "File": (1, "bbbb", "file")}))
    rig.boot("disks", "app", "file")
    rig.describe("disks", rig.disk_class(name="App"))
    rig.describe("app", rig.disk_class(name="App"))
    rig.describe("file", rig.disk_class(name="File"))
    assert rig.states()["app"] == ("running", "the class App belongs to the controller 'disks'")
    assert (rig.machine.catalog.owner("App"), rig.machine.catalog.owner("File")) == ("disks", "file")


def other_class(rig: Any, name: str, *depends: str) -> Any:
    return rig.disk_class(name=name, controller="x", depends=depends)


def test_discovery_waits_for_the_classes_that_it_depends_on(rig: Any) -> None:
    """Tape depends on Disk. A failed discovery of Disk also ends the wait."""
    rig.boot("disks", "tapes")
    rig.describe("tapes", other_class(rig, "Tape", "Disk"))
    assert rig.states()["tapes"] == ("starting", "")
    rig.request(1, messages.DiscoverAll(10, rediscover=True))
    rig.advance(0.1)
    assert rig.count("tapes", messages.Discover) == 0
    rig.describe("disks")
    assert (rig.count("disks", messages.Discover), rig.count("tapes", messages.Discover)) == (1, 0)
    rig.fail(messages.Discover)
    assert rig.count("tapes", messages.Discover) == 1
    assert rig.states()["tapes"][0] == "discovering"


def test_a_missing_dependency_stops_blocking_once_all_controllers_have_reported(rig: Any) -> None:
    rig.boot("disks", "mute", "tapes")
    rig.describe("tapes", other_class(rig, "Tape", "Drum"))
    rig.describe("disks")
    assert rig.count("tapes", messages.Discover) == 0, "'mute' may still provide it"
    rig.advance(Settings().describe_deadline + 0.1)
    assert rig.states()["mute"][0] == "failed"
    assert rig.count("tapes", messages.Discover) == 1


def test_a_controller_that_exits_while_awaiting_dependencies_discovers_after_its_restart(rig: Any) -> None:
    rig.boot("disks", "tapes")
    rig.describe("tapes", other_class(rig, "Tape", "Disk"))
    rig.feed(messages.ControllerGone("tapes", "killed"))
    rig.describe("disks")
    rig.finish_discovery(rig.disk(0))
    assert (rig.states()["tapes"], rig.count("tapes", messages.Discover)) == (("failed", "killed"), 0)
    rig.feed(messages.ControllerAppeared("tapes"))
    rig.describe("tapes", other_class(rig, "Tape", "Disk"))
    assert rig.count("tapes", messages.Discover) == 1


def test_a_dependency_cycle_fails_the_later_controller(rig: Any) -> None:
    rig.boot("disks", "tapes")
    rig.describe("tapes", other_class(rig, "Tape", "Disk"))
    rig.describe("disks", other_class(rig, "Disk", "Tape"))
    state, reason = rig.states()["disks"]
    assert state == "failed" and "disks -> tapes -> disks" in reason
    assert rig.count("tapes", messages.Discover) == 1, "no controller provides its dependency"


def test_invalid_descriptions_fail_the_controller_until_a_retry_succeeds(rig: Any) -> None:
    rig.boot("disks")
    rig.receive("disks", messages.Described(rig.pop_call("disks", messages.Describe).id, ({"name": 3},)))
    state, reason = rig.states()["disks"]
    assert state == "failed" and "invalid class descriptions" in reason
    rig.advance(1)
    rig.describe()
    assert rig.states()["disks"][0] == "discovering"
    rig.finish_discovery(rig.disk(0))
    assert rig.states()["disks"] == ("running", "")


def test_a_failing_controller_is_reported_and_retried_with_backoff(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    for pause in (1, 2, 4, 8, 16, 32, 60, 60):
        rig.fail(messages.Discover, reason="boom")
        assert rig.states()["disks"] == ("failed", "discover: boom")
        rig.advance(pause - 0.01)
        assert rig.count("disks", messages.Discover) == 0
        rig.advance(0.01)
    rig.finish_discovery(rig.disk(0))
    assert rig.states()["disks"] == ("running", "")
    assert state_reports(rig) == [
        ("disks", "running", ""),
        ("disks", "failed", "discover: boom"),
        ("disks", "running", ""),
    ]
    rig.advance(300)
    rig.fail(messages.Discover)
    rig.advance(1)
    assert rig.count("disks", messages.Discover) == 1, "a success resets the back-off"


def test_failed_discovery_marks_nothing_gone(rig: Any) -> None:
    start(rig)
    rig.advance(300)
    rig.fail(messages.Discover)
    assert "gone" not in rig.stored().values()


def test_a_hung_discovery_fails_at_its_deadline_and_delays_the_next(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    rig.advance(9.9)
    assert rig.states()["disks"][0] == "discovering"
    rig.advance(0.1)
    assert rig.states()["disks"] == ("failed", "discover: timed out after 10 s")
    rig.pop_call("disks", messages.Discover)
    rig.advance(19)
    assert rig.count("disks", messages.Discover) == 0
    rig.advance(1)
    assert rig.count("disks", messages.Discover) == 1


def test_a_late_discovery_is_still_stored(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    call = rig.pop_call("disks", messages.Discover)
    assert rig.request(1, messages.DiscoverAll(0.5)) is None
    rig.advance(0.5)
    assert rig.replies[1] == [{"name": "disks", "state": "late", "reason": LATE_DISCOVERY_REASON}]
    rig.advance(12)
    assert rig.states()["disks"][0] == "failed"
    rig.receive("disks", messages.Discovered(call.id, (rig.disk(4),), "2026-03-01T12:00:09Z"))
    assert rig.stored() == {4: {}}
    assert rig.states()["disks"] == ("running", "")


def test_the_error_of_an_overdue_call_becomes_the_reason_and_allows_a_retry(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    call = rig.pop_call("disks", messages.Discover)
    rig.advance(10.5)
    rig.receive("disks", messages.CallFailed(call.id, "core.timeout", "discover: timed out after 10 s (at disks.py:7)"))
    assert rig.states()["disks"] == ("failed", "discover: timed out after 10 s (at disks.py:7)")
    rig.advance(1)
    assert rig.count("disks", messages.Discover) == 1


def test_a_repeated_timeout_keeps_the_line_where_the_discovery_hung(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    rig.fail(messages.Discover, reason="discover: too slow (at disks.py:7)", code="core.timeout")
    rig.advance(11)
    assert rig.states()["disks"] == ("failed", "discover: too slow (at disks.py:7)")
    rig.fail(messages.Discover, reason="boom")
    rig.advance(14)
    assert rig.states()["disks"] == ("failed", "discover: timed out after 10 s")


def test_a_response_from_before_a_restart_is_ignored(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    old = rig.pop_call("disks", messages.Discover)
    rig.feed(messages.ControllerAppeared("disks"))
    rig.describe()
    rig.receive("disks", messages.Discovered(old.id, (rig.disk(9),), "x"))
    assert rig.stored() == {} and rig.states()["disks"][0] == "discovering"


def test_a_failed_controller_does_not_affect_another(rig: Any) -> None:
    rig.boot("disks", "fans")
    fan = rig.disk_class(name="Fan", controller="fans")
    rig.describe("disks")
    rig.describe("fans", fan)
    rig.fail(messages.Discover, "disks")
    rig.finish_discovery({"class": "Fan", "key": {"Slot": 5}, "attributes": {}}, name="fans")
    assert rig.stored() == {5: {}}
    assert rig.states()["fans"] == ("running", "") and rig.states()["disks"][0] == "failed"


def test_an_exited_controller_is_reported_and_described_again_after_its_restart(rig: Any) -> None:
    start(rig)
    rig.calls.clear()
    rig.feed(messages.ControllerGone("disks", "killed by signal 9"))
    assert rig.states()["disks"] == ("failed", "killed by signal 9")
    assert state_reports(rig)[-1] == ("disks", "failed", "killed by signal 9")
    rig.feed(messages.ControllerAppeared("disks"))
    rig.describe("disks", rig.disk_class(version=2))
    rig.finish_discovery(rig.disk(0, Model="A"), rig.disk(1, Model="B"))
    assert {value["version"] for value, _ in rig.registry.values.values()} == {2}
    assert state_reports(rig)[-1] == ("disks", "running", "")


def test_a_retry_finds_a_controller_whose_restart_was_missed(rig: Any) -> None:
    start(rig)
    read = rig.pop_call("disks", messages.Read)
    rig.receive("disks", messages.CallFailed(read.id, "bus.no_service", "no such service"))
    assert rig.states()["disks"][0] == "failed"
    rig.advance(1)
    rig.describe()
    rig.finish_discovery(rig.disk(0))
    assert rig.states()["disks"] == ("running", "")


def test_controller_that_did_not_start_is_listed_and_not_called(rig: Any) -> None:
    rig.feed(messages.RegistryOpened())
    rig.feed(messages.ControllersListed((messages.ControllerEntry("gpu", "failed", "import: no driver"),)))
    rig.advance(1000)
    assert not rig.calls
    (row,) = rig.request(1, messages.ListControllers())
    assert (row["state"], row["reason"]) == ("failed", "import: no driver")
    rig.feed(messages.ControllerAppeared("gpu"))
    assert rig.count("gpu", messages.Describe) == 1


def test_a_controller_that_never_registers_fails_after_the_timeout(rig: Any) -> None:
    rig.feed(messages.RegistryOpened())
    rig.feed(
        messages.ControllersListed(
            (messages.ControllerEntry("disks", "starting"), messages.ControllerEntry("gpu", "starting"))
        )
    )
    rig.advance(3)
    assert not rig.calls and not state_reports(rig), "loading a package may take a while"
    rig.feed(messages.ControllerAppeared("disks"))
    rig.describe()
    rig.finish_discovery()
    rig.advance(27)
    rig.fail(messages.Describe, "gpu", "no service 'controller.gpu'", "bus.no_service")
    assert rig.states()["gpu"] == ("failed", "no service 'controller.gpu'")
    assert state_reports(rig) == [("disks", "running", ""), ("gpu", "failed", "no service 'controller.gpu'")]


def test_classes_are_reported_with_the_state(rig: Any) -> None:
    start(rig)
    assert (
        rig.notifications.index(
            ("plugin_state", {"name": "disks", "state": "running", "reason": "", "classes": ["Disk"]})
        )
        > 0
    )


def test_impossible_transition_names_controller_and_state(rig: Any) -> None:
    rig.boot("disks")
    supervisor = rig.machine.controllers["disks"]
    with pytest.raises(ImpossibleTransition, match="disks: 'discovered' while starting"):
        supervisor._apply_event("discovered")


def test_the_transition_table_enters_and_leaves_every_state() -> None:
    states = {"starting", "discovering", "running", "failed"}
    assert {state for state, _ in TRANSITIONS} == set(TRANSITIONS.values()) == states
    assert all((state, "appeared") in TRANSITIONS and (state, "failed") in TRANSITIONS for state in states)


def test_join_waits_until_controllers_are_known_and_written(rig: Any) -> None:
    rig.feed(messages.RegistryOpened())
    assert rig.request(1, messages.DiscoverAll(0.5)) is None, "the controllers are not listed yet"
    rig.feed(
        messages.ControllersListed(
            (messages.ControllerEntry("disks"), messages.ControllerEntry("gpu", "failed", "no driver"))
        )
    )
    rig.describe()
    rig.registry_responds = False
    rig.finish_discovery(rig.disk(0))
    assert 1 not in rig.replies, "the discovery is not stored yet"
    rig.flush_registry()
    assert rig.replies[1] == [
        {"name": "disks", "state": "done", "reason": ""},
        {"name": "gpu", "state": "failed", "reason": "no driver"},
    ]


def test_a_join_after_the_first_discovery_returns_at_once(rig: Any) -> None:
    start(rig)
    assert rig.request(1, messages.DiscoverAll(0.5)) == [{"name": "disks", "state": "done", "reason": ""}]
    assert rig.count("disks", messages.Discover) == 0


def test_refresh_rediscovers_and_reloads_the_registry(rig: Any) -> None:
    start(rig, rig.disk(0))
    rig.registry.values.clear()
    assert rig.request(1, messages.DiscoverAll(10, rediscover=True)) is None
    rig.finish_discovery(rig.disk(0))
    assert rig.replies[1] == [{"name": "disks", "state": "done", "reason": ""}]
    assert rig.stored() == {0: {}}, "the deleted key is restored"


def test_refresh_reports_a_failing_controller(rig: Any) -> None:
    start(rig, rig.disk(0))
    rig.request(1, messages.DiscoverAll(10, rediscover=True))
    rig.fail(messages.Discover)
    assert rig.replies[1] == [{"name": "disks", "state": "failed", "reason": "discover: boom"}]


def test_a_class_without_an_interval_is_discovered_only_on_request(rig: Any) -> None:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(discover_every=0.0))
    rig.finish_discovery(rig.disk(0))
    rig.calls.clear()
    rig.advance(3600)
    assert rig.count("disks", messages.Discover) == 0
    rig.request(1, messages.DiscoverAll(10, rediscover=True))
    assert rig.count("disks", messages.Discover) == 1


def boot_steps(rig: Any) -> list[tuple[int, str]]:
    return [(body["step"], body["how"]) for what, body in rig.notifications if what == "boot_step"]


def test_boot_steps_are_reported_once_and_in_order(rig: Any) -> None:
    rig.boot("disks", "fans")
    rig.describe("disks")
    assert boot_steps(rig) == [(22, "done")]
    rig.finish_discovery(rig.disk(0))
    assert boot_steps(rig) == [(22, "done"), (23, "done")]
    rig.fail(messages.Describe, "fans")
    assert boot_steps(rig) == [(22, "done"), (23, "done"), (24, "done")]
    last = next(body for what, body in rig.notifications if what == "boot_step" and body["step"] == 24)
    assert last["event"] == "1 of 2 controllers ready, failed: fans"


def test_boot_steps_keep_their_order_when_the_first_controller_has_no_class(rig: Any) -> None:
    rig.boot("disks", "nothing")
    rig.receive("nothing", messages.Described(rig.pop_call("nothing", messages.Describe).id, ()))
    rig.finish_discovery(name="nothing")
    assert boot_steps(rig) == [(22, "done"), (23, "done")]


def test_boot_steps_fail_if_no_controller_works(rig: Any) -> None:
    rig.boot("disks")
    rig.fail(messages.Describe)
    assert boot_steps(rig) == [(22, "failed"), (23, "failed"), (24, "failed")]


def test_boot_steps_without_any_controller_are_done(rig: Any) -> None:
    rig.boot()
    assert boot_steps(rig) == [(22, "done"), (23, "done"), (24, "done")]
    assert rig.request(1, messages.DiscoverAll(0.5)) == []


def test_loaded_is_notified_once(rig: Any) -> None:
    rig.feed(messages.RegistryOpened())
    rig.feed(messages.RegistryOpened())
    assert [what for what, _ in rig.notifications].count("loaded") == 1


def test_versions_are_broadcast_when_they_change(rig: Any) -> None:
    rig.feed(messages.BuiltinClassesLoaded({"Disk": (1, "aaaa", "disks"), "Gpu": (1, "bbbb", "gpu")}))
    assert rig.notifications[-1][0] == "broadcast_versions" and sorted(rig.notifications[-1][1]) == ["Disk", "Gpu"]
    start(rig)
    broadcasts = [body for what, body in rig.notifications if what == "broadcast_versions"]
    assert sorted(broadcasts[1]) == ["Disk", "Gpu"] and broadcasts[1]["Disk"][1] != "aaaa"
    assert sorted(broadcasts[-1]) == ["Disk"], "after the boot, only described classes count"


def test_missing_versions_are_requested_until_each_member_responds(rig: Any) -> None:
    rig.feed(messages.MembersChanged((1, 2, 3)))
    rig.feed(Received(Address("resources", 2), messages.ClassVersions(2, {"Disk": (1, "aaaa", "disks")})))
    requested_nodes = [effect.to.node for effect in rig.sent if isinstance(effect.message, messages.RequestVersions)]
    assert requested_nodes == [2, 3]
    rig.sent.clear()
    rig.advance(2)
    assert [effect.to.node for effect in rig.sent] == [3]
    rig.feed(Received(Address("resources", 3), messages.ClassVersions(3, {"Disk": (2, "cccc", "disks")})))
    rig.sent.clear()
    rig.advance(60)
    assert not rig.sent and rig.machine.deadline is None


def test_a_request_for_versions_gets_a_response_once_they_are_known(rig: Any) -> None:
    rig.feed(Received(Address("resources", 2), messages.RequestVersions()))
    assert not rig.sent, "the versions are unknown before step 19"
    rig.feed(messages.BuiltinClassesLoaded({"Disk": (1, "aaaa", "disks")}))
    rig.feed(Received(Address("resources", 2), messages.RequestVersions()))
    assert rig.sent[-1].to == Address("resources", 2)
    assert rig.sent[-1].message == messages.ClassVersions(1, {"Disk": (1, "aaaa", "disks")})


def test_a_joining_node_requests_versions_at_once_even_if_it_already_knows_its_own(rig: Any) -> None:
    rig.feed(messages.BuiltinClassesLoaded({"Disk": (1, "aaaa", "disks")}))
    rig.feed(messages.MembersChanged(tuple(range(1, 65)), missed=True))
    assert [(effect.to.node, effect.message) for effect in rig.sent] == [(2, messages.RequestVersions(everyone=True))]


def test_a_large_group_gives_a_new_member_more_time_to_broadcast_its_versions(rig: Any) -> None:
    rig.feed(messages.MembersChanged(tuple(range(1, 50))))
    for node in range(2, 50):
        rig.feed(messages.VersionsBroadcast(node, {}))
    rig.advance(20)
    rig.sent.clear()
    rig.feed(messages.MembersChanged(tuple(range(1, 51))))
    rig.advance(9)
    assert not rig.sent
    rig.advance(2)
    assert [(effect.to.node, effect.message) for effect in rig.sent] == [(50, messages.RequestVersions())]


def test_classes_lists_nodes_and_names_differences(rig: Any) -> None:
    rig.feed(messages.MembersChanged((1, 2, 3, 4)))
    for node, version in ((1, 1), (2, 1), (3, 2)):
        rig.feed(messages.VersionsBroadcast(node, {"Disk": (version, f"{version}" * 16, "disks")}))
    response = rig.request(1, messages.ListClasses())
    assert response["items"] == [
        {"class": "Disk", "version": 1, "controller": "disks", "nodes": [1, 2]},
        {"class": "Disk", "version": 2, "controller": "disks", "nodes": [3]},
    ]
    assert response["warnings"] == [
        "class Disk differs between nodes: version 1 (11111111) on nodes 1, 2; version 2 (22222222) on node 3",
        "classes not yet reported by node 4",
    ]
    rig.feed(messages.MembersChanged((1, 2)))
    assert rig.request(2, messages.ListClasses())["warnings"] == []


def test_only_a_local_class_can_be_described(rig: Any) -> None:
    start(rig)
    assert rig.request(1, messages.DescribeClass("Disk"))["name"] == "Disk"
    assert rig.request(2, messages.DescribeClass("Fan")).code == "resource.not_found"


def test_loading_the_builtin_classes_yields_only_their_broadcast(rig: Any) -> None:
    effects = rig.feed(messages.BuiltinClassesLoaded({"Disk": (1, "aaaa", "disks")}))
    assert [type(effect) for effect in effects] == [Notify]


def test_in_a_large_cluster_one_member_supplies_the_versions_of_all(rig: Any) -> None:
    old, new = {"Disk": (1, "aaaa", "disks")}, {"Disk": (2, "cccc", "disks")}
    rig.feed(messages.MembersChanged(tuple(range(1, 41))))
    assert [(effect.to.node, effect.message) for effect in rig.sent] == [(2, messages.RequestVersions(everyone=True))]
    rig.feed(messages.VersionsBroadcast(7, new))
    rig.feed(Received(Address("resources", 2), messages.ClassVersions(2, old, ((old, tuple(range(1, 50))),))))
    assert rig.machine.versions.group_by_versions() == ((old, (*range(2, 7), *range(8, 41))), (new, (7,)))
    rig.sent.clear()
    rig.advance(60)
    assert not rig.sent


def test_requests_fan_out_if_members_supply_only_their_own_versions(rig: Any) -> None:
    rig.feed(messages.MembersChanged(tuple(range(1, 41))))
    rounds = []
    while requested_nodes := [effect.to.node for effect in rig.sent]:
        rounds.append(len(requested_nodes))
        rig.sent.clear()
        for node in requested_nodes:
            rig.feed(Received(Address("resources", node), messages.ClassVersions(node, {})))
        rig.advance(8)
    assert rounds == [1, 4, 16, 18]


def test_the_versions_of_others_are_sent_only_after_the_requester_has_joined(rig: Any) -> None:
    disk = {"Disk": (1, "aaaa", "disks")}
    rig.feed(messages.BuiltinClassesLoaded(disk))
    rig.feed(messages.VersionsBroadcast(2, disk))
    for members, others in (((1, 2), ()), ((1, 2, 3), ((disk, (1, 2)),))):
        rig.feed(messages.MembersChanged(members))
        rig.feed(Received(Address("resources", 3), messages.RequestVersions(everyone=True)))
        assert messages.ClassVersions(1, disk, others) == rig.sent[-1].message


def test_a_late_response_does_not_replace_a_broadcast(rig):
    old, new = {"Disk": (1, "aaaa", "disks")}, {"Disk": (2, "cccc", "disks")}
    rig.feed(messages.MembersChanged((1, 2)))
    rig.feed(messages.VersionsBroadcast(2, new))
    rig.feed(Received(Address("resources", 2), messages.ClassVersions(2, old)))
    assert rig.machine.versions.group_by_versions() == ((new, (2,)),)


def test_a_late_response_does_not_bring_back_a_node_that_has_left(rig):
    rig.feed(messages.MembersChanged((1, 2)))
    rig.feed(messages.MembersChanged((1,)))
    rig.feed(Received(Address("resources", 2), messages.ClassVersions(2, {})))
    assert rig.machine.versions.nodes == [1]


def test_versions_are_requested_again_after_missed_events(rig):
    old, new = {"Disk": (1, "aaaa", "disks")}, {"Disk": (2, "cccc", "disks")}
    rig.feed(messages.BuiltinClassesLoaded(old))
    rig.feed(messages.VersionsBroadcast(2, old))
    rig.feed(messages.MembersChanged((2,)))
    rig.feed(messages.MembersChanged((1, 2), missed=True))
    rig.advance(2)
    assert [(effect.to.node, effect.message) for effect in rig.sent] == [(2, messages.RequestVersions())]
    assert rig.machine.versions.group_by_versions() == ((old, (1, 2)),), "the last known classes stay in use"
    rig.feed(Received(Address("resources", 2), messages.RequestVersions(everyone=True)))
    assert rig.sent[-1].message.others == ((old, (1,)),), "but they are not passed on"
    rig.feed(Received(Address("resources", 2), messages.ClassVersions(2, new)))
    assert rig.machine.versions.group_by_versions() == ((old, (1,)), (new, (2,)))
