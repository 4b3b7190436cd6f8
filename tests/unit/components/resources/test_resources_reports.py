"""Pushed reports, paged discoveries and the size of transactions."""

from typing import Any

import pytest
from covey.bus.rpc.calls import large_results
from covey.components.resources import messages
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import to_wire
from covey.errors import NotFound, TooLarge

TIMESTAMP = "2026-03-01T12:00:00Z"


def start_pushing(rig: Any) -> Any:
    rig.boot("disks")
    rig.receive(
        "disks",
        messages.Described(rig.pop_call("disks", messages.Describe).id, (to_wire(rig.disk_class()),), pushes=True),
    )
    rig.finish_discovery(rig.disk(0, Model="A"))
    return rig


def push(rig: Any, what: str, item: dict[str, Any], lost: bool = False) -> None:
    rig.receive("disks", messages.Reported(rig.sent.pop().message.id, ({"what": what, **item},), TIMESTAMP, lost=lost))
    rig.advance(0.05)


def current_usage(rig: Any) -> Any:
    return rig.request(len(rig.replies) + 100, messages.ReadLocal("Disk"))[0]["attributes"].get("Used")


def test_reports_take_precedence_over_a_discovery_in_flight_and_start_no_other(rig: Any) -> None:
    start_pushing(rig).request(1, messages.DiscoverAll(1, rediscover=True))
    push(rig, "found", rig.disk(1, Model="B"))
    push(rig, "changed", rig.disk(1, Model="C"))
    push(rig, "gone", rig.disk(0))
    push(rig, "changed", rig.disk(5, Model="unknown"))
    assert rig.stored() == {0: "gone", 1: {"Model": "C"}}
    rig.finish_discovery(rig.disk(0, Model="A"))
    assert rig.stored() == {0: "gone", 1: {"Model": "C"}} and rig.count("disks", messages.Discover) == 0


def test_a_pushed_value_holds_until_a_later_read_reports_it(rig: Any) -> None:
    push(start_pushing(rig), "changed", rig.disk(0, Used=5.0))
    for attributes, expected in (({"Used": 1.0}, 5.0), ({}, 5.0), ({"Used": 2.0}, 2.0)):
        rig.receive("disks", messages.ReadResult(rig.pop_call("disks", messages.Read).id, attributes))
        assert current_usage(rig) == expected
        push(rig, "changed", rig.disk(0))  # A report without attributes triggers a read.


def test_lost_reports_trigger_a_discovery(rig: Any) -> None:
    push(start_pushing(rig), "gone", rig.disk(9), lost=True)
    rig.finish_discovery(rig.disk(0))
    rig.receive("disks", messages.CallFailed(rig.sent.pop().message.id, "bus.too_large", "too large"))
    rig.advance(1)
    assert rig.count("disks", messages.Discover) == 1 and len(rig.sent) == 1


def test_reports_cannot_exceed_the_limit_of_resources(new_rig: Any) -> None:
    rig = start_pushing(new_rig(Settings(max_resources=1)))
    push(rig, "found", rig.disk(1))
    assert list(rig.stored()) == [0] and "more than 1 resources" in rig.states()["disks"][1]


def test_a_large_discovery_takes_small_transactions_and_a_change_goes_ahead(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    rig.registry_responds = False
    rig.request(1, messages.DiscoverAll(1.0, extend_on_progress=True))
    call = rig.pop_call("disks", messages.Discover)
    for page in range(3):
        resources = tuple(rig.disk(slot) for slot in range(300 * page, 300 * page + 300))
        rig.receive("disks", messages.Discovered(call.id, resources, TIMESTAMP, more=page < 2))
    rig.finish_change(rig.change(2, "undefine", slot=rig.pending_registry_calls[0].puts[0][1]["key"]["Slot"]))
    rig.flush_registry()
    rig.flush_registry()
    assert 2 in rig.replies and 1 not in rig.replies
    while rig.pending_registry_calls:
        rig.advance(1)
        rig.flush_registry()
    assert len(rig.stored()) == 900 and rig.replies[1][0]["state"] == "done"
    assert max(len(write.puts) + len(write.compare) for write in rig.registry.writes) == 128


def test_a_discovery_that_fails_between_pages_marks_nothing_as_gone(rig: Any) -> None:
    start_pushing(rig).request(1, messages.DiscoverAll(1, rediscover=True))
    call = rig.pop_call("disks", messages.Discover)
    rig.receive("disks", messages.Discovered(call.id, (rig.disk(1),), TIMESTAMP, more=True))
    rig.receive("disks", messages.CallFailed(call.id, "core.timeout", "no response"))
    assert rig.stored() == {0: {"Model": "A"}}


def test_a_resource_too_large_to_store_does_not_block_the_others(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    rig.finish_discovery(rig.disk(0, Model="A"), rig.disk(1, Model="x" * 2**20))
    assert rig.stored()[0] == {"Model": "A"} and rig.states()["disks"][1]
    assert all(len(str(write.puts)) < 2**20 for write in rig.registry.writes)


async def test_a_listing_above_the_message_size_is_fetched_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_results, "MAX_DIRECT_BYTES", 100)
    monkeypatch.setattr(large_results, "PART_BYTES", 64)
    results, listing = large_results.LargeResults(), {"items": list(range(300))}

    async def call(verb: str, **arguments: Any) -> Any:
        return results.return_or_store(listing) if verb == "ls" else results.part(**arguments)

    assert await large_results.fetch_complete(call("ls"), call) == listing
    with pytest.raises(TooLarge):
        await call("ls")
    with pytest.raises(NotFound):
        await call("part", token="expired", index=0)
