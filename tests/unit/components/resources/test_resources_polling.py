"""The schedule of reads, the age of dynamic attributes, and failed reads."""

from typing import Any

from covey.components.resources import messages
from covey.components.resources.settings import Settings, settings_from_node_config


def start(rig: Any, *slots: int, **changes: Any) -> None:
    rig.boot("disks")
    rig.describe("disks", rig.disk_class(**changes))
    rig.finish_discovery(*(rig.disk(slot) for slot in slots or (0,)))


def finish_read(rig: Any, **attributes: Any) -> None:
    rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, attributes))


def read_rows(rig: Any, number: int = 1, **options: Any) -> Any:
    return rig.request(number, messages.ReadLocal("Disk", **options))


def test_a_new_resource_is_read_at_once_and_then_at_each_multiple_of_its_interval(rig: Any) -> None:
    start(rig)
    for wait in (30.0 - rig.now % 30.0, 30.0):
        finish_read(rig, Used=1.0)
        rig.advance(wait - 0.1)
        assert rig.count("disks", messages.Read) == 0
        rig.advance(0.1)
        assert rig.count("disks", messages.Read) == 1


def test_intervals_in_the_node_file_override_those_of_the_class(new_rig: Any) -> None:
    rig = new_rig(
        settings_from_node_config({"controllers": {"disks": {"poll": 5.0, "discover": 7.0}, "others": {"poll": None}}})
    )
    start(rig)
    finish_read(rig, Used=1.0)
    rig.advance(5)
    assert rig.count("disks", messages.Read) == 1
    rig.advance(2)
    assert rig.count("disks", messages.Discover) == 1


def test_a_resource_without_a_poll_interval_is_read_once_per_discovery(rig: Any) -> None:
    start(rig, poll_every=0.0)
    finish_read(rig, Used=1.0)
    rig.advance(299)
    assert not rig.calls
    rig.advance(1)
    rig.finish_discovery(rig.disk(0))
    assert rig.count("disks", messages.Read) == 1


def test_class_without_dynamic_attributes_is_never_read(rig: Any) -> None:
    persistent = tuple(attribute for attribute in rig.disk_class().attributes if attribute.kind == "persistent")
    start(rig, attributes=persistent)
    rig.advance(299)
    assert rig.count("disks", messages.Read) == 0
    assert read_rows(rig)[0]["age_s"] == 299.0
    assert read_rows(rig, 2, fresh=True)[0]["age_s"] == 299.0, "there is nothing to wait for"


def test_a_row_has_the_age_of_its_values(rig: Any) -> None:
    start(rig)
    rig.advance(1)
    finish_read(rig, Used=41.5)
    rig.advance(7)
    (row,) = read_rows(rig)
    assert row == {"id": row["id"], "attributes": {"Used": 41.5}, "age_s": 7.0, "reason": ""}


def test_values_from_a_discovery_apply_until_the_first_read(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    rig.finish_discovery(rig.disk(0, Used=1.0))
    assert read_rows(rig)[0]["attributes"] == {"Used": 1.0}
    finish_read(rig, Used=2.0)
    assert read_rows(rig, 2)[0]["attributes"] == {"Used": 2.0}


def test_concurrent_reads_are_limited(new_rig: Any) -> None:
    rig = new_rig(Settings(max_concurrent_reads=2))
    start(rig, *range(7))
    assert rig.count("disks", messages.Read) == 2
    for _ in range(7):
        finish_read(rig, Used=1.0)
    assert not rig.calls and len(read_rows(rig)) == 7


def test_a_fresh_listing_waits_for_new_reads(rig: Any) -> None:
    start(rig, 0, 1)
    finish_read(rig, Used=1.0)
    finish_read(rig, Used=1.0)
    rig.advance(10)
    assert read_rows(rig, fresh=True, wait=2.0) is None
    finish_read(rig, Used=2.0)
    assert 1 not in rig.replies
    finish_read(rig, Used=2.0)
    assert [(row["attributes"]["Used"], row["age_s"]) for row in rig.replies[1]] == [(2.0, 0.0), (2.0, 0.0)]


def test_a_fresh_read_takes_priority_over_polls(new_rig: Any) -> None:
    rig = new_rig(Settings(max_concurrent_reads=1))
    start(rig, *range(5))
    everything = read_rows(rig)
    last = everything[-1]["id"]
    read_rows(rig, 2, fresh=True, ids=(last,))
    finish_read(rig, Used=1.0)
    finish_read(rig, Used=9.0)
    (row,) = rig.replies[2]
    assert row["id"] == last and row["attributes"]["Used"] in (1.0, 9.0)


def test_a_fresh_listing_returns_cached_values_after_its_timeout(rig: Any) -> None:
    start(rig)
    finish_read(rig, Used=1.0)
    rig.advance(10)
    read_rows(rig, fresh=True, wait=2.0)
    rig.advance(2)
    (row,) = rig.replies[1]
    assert (row["attributes"], row["age_s"]) == ({"Used": 1.0}, 12.0)


def test_a_failed_read_affects_only_its_resource(rig: Any) -> None:
    start(rig, 0, 1)
    rig.fail(messages.Read, reason="mount is dead")
    finish_read(rig, Used=1.0)
    assert rig.states()["disks"] == ("running", "")
    assert sorted(row["reason"] for row in read_rows(rig)) == ["", "mount is dead"]
    reports = [body for what, body in rig.notifications if what == "plugin_state"]
    assert reports[-1]["state"] == "running" and "mount is dead" in reports[-1]["reason"]


def test_controller_fails_when_nothing_can_be_read_and_recovers_with_one_read(rig: Any) -> None:
    start(rig, 0, 1)
    rig.fail(messages.Read, reason="no bus")
    rig.fail(messages.Read, reason="no bus")
    state, reason = rig.states()["disks"]
    assert state == "failed" and reason.startswith("Disk '") and reason.endswith("no bus")
    rig.advance(1)
    finish_read(rig, Used=1.0)
    assert rig.states()["disks"] == ("running", "")


def test_failed_reads_are_retried_with_backoff(rig: Any) -> None:
    start(rig)
    for pause in (1, 2, 4, 8):
        rig.fail(messages.Read)
        rig.advance(pause - 0.01)
        assert rig.count("disks", messages.Read) == 0
        rig.advance(0.01)
    assert rig.count("disks", messages.Read) == 1


def test_a_hung_read_times_out_and_its_late_response_is_ignored(rig: Any) -> None:
    start(rig)
    read = rig.pop_call("disks", messages.Read)
    rig.advance(5)
    assert rig.states()["disks"] == ("failed", "Disk '0': read: timed out after 5 s")
    rig.receive("disks", messages.ReadResult(read.id, {"Used": 1.0}))
    assert read_rows(rig)[0]["attributes"] == {"Used": None, "Token": None}


def test_invalid_values_are_dropped_with_a_reason(rig: Any) -> None:
    start(rig)
    finish_read(rig, Used="much", Colour="red")
    (row,) = read_rows(rig)
    assert row["attributes"] == {"Used": None} and "Disk.Used" in row["reason"] and "Colour" in row["reason"]


def test_resource_that_is_gone_is_not_read_any_more(rig: Any) -> None:
    start(rig, 0, 1)
    read = rig.pop_call("disks", messages.Read)
    finish_read(rig, Used=1.0)
    rig.request(9, messages.DiscoverAll(10, rediscover=True))
    rig.calls = [call for call in rig.calls if not isinstance(call[1], messages.Read)]
    rig.finish_discovery()
    rig.receive("disks", messages.ReadResult(read.id, {"Used": 1.0}))
    assert read_rows(rig) == []
    rig.advance(100)
    assert rig.count("disks", messages.Read) == 0


def test_gone_controller_is_not_read_and_its_values_age(rig: Any) -> None:
    start(rig)
    finish_read(rig, Used=1.0)
    rig.feed(messages.ControllerGone("disks", "killed"))
    rig.advance(500)
    assert rig.count("disks", messages.Read) == 0
    (row,) = read_rows(rig)
    assert row["attributes"]["Used"] is None and row["age_s"] == 500.0 and row["reason"]
    assert row["last_known"] == {"Used": {"value": 1.0, "age_s": 500.0}}


def test_a_class_without_a_local_controller_has_no_rows(rig: Any) -> None:
    start(rig)
    assert rig.request(1, messages.ReadLocal("Fan")) == []
    assert rig.request(2, messages.ReadLocal("Fan", fresh=True)) == []
