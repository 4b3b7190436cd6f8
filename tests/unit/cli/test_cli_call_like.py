"""`covey call --like` chooses one call of a trace, and sends only what was really sent or typed."""

from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest
from covey.bus.capture.record import Record
from covey.cli.bus.recorded_call import RecordedCall, change_call, choose_call, list_calls
from covey.cli.tap.model.processes import Processes
from covey.errors import Denied, NotFound, Refused, UsageError
from msgspec.structs import replace
from support.bus.fake_tap import FakeTap, record
from support.bus.samples import node_row

TRACE = "client-7@1#3"
NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)


def request(topic: str, arguments: Any, source: str = "client-7@1", id: int = 3, **fields: Any) -> Record:
    body = msgspec.msgpack.encode(arguments)
    sent = Record(1.0, 1, "in", "request", source, topic.partition(".")[0], topic, id, TRACE, len(body), body)
    return replace(sent, **fields)


def calls(*records: Record) -> list[RecordedCall]:
    return list_calls(list(records), Processes())


ORDER = request("shop.order", {"item": "tea", "tag": b"\xff", "at": NOON, "count": 1})
RESERVE = request("stock.reserve", {"item": "tea"}, "shop@1", 8)


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("item", "123", "123"),
        ("item", '"a b"', "a b"),
        ("item", "null", None),
        ("tag", "12", b"12"),
        ("at", "2027-01-01T14:00+01:00", NOON.replace(hour=13)),
        ("count", "2", 2),
        ("new", "[1]", [1]),
    ],
)
def test_changed_and_unchanged_values_keep_their_types(name: str, text: str, value: Any) -> None:
    expected = {"item": "tea", "tag": b"\xff", "at": NOON, "count": 1, name: value}
    assert change_call(RecordedCall([ORDER]), {name: text}, {}).arguments == expected


def test_a_time_cannot_be_replaced_by_other_text() -> None:
    with pytest.raises(UsageError, match="at is a time"):
        change_call(RecordedCall([ORDER]), {"at": "soon"}, {})


def test_the_call_that_began_the_trace_is_the_default() -> None:
    assert choose_call(calls(ORDER, RESERVE), None).method == ("shop", "order")
    assert choose_call(calls(ORDER, RESERVE), ("stock", "reserve")).request == RESERVE


def test_no_other_call_stands_in_for_an_evicted_first_one() -> None:
    with pytest.raises(UsageError) as raised:
        choose_call(calls(RESERVE), None)
    assert "stock reserve" in raised.value.hint


def test_several_matches_are_refused_unless_they_are_the_same() -> None:
    assert choose_call(calls(RESERVE, replace(RESERVE, id=9)), ("stock", "reserve"))
    with pytest.raises(UsageError, match="2 calls"):
        choose_call(calls(RESERVE, request("stock.reserve", {"item": "jam"}, "shop@1", 9)), ("stock", "reserve"))


def test_events_and_the_steps_of_components_are_no_calls() -> None:
    with pytest.raises(NotFound, match="no call"):
        choose_call(calls(replace(ORDER, kind="event"), request("registry.txn", {}, "registry@1")), None)


@pytest.mark.parametrize(("destination", "node"), [("shop", "1"), ("shop@2", "2"), ("shop@any", "any")])
def test_the_call_goes_where_the_recorded_one_was_addressed(destination: str, node: str) -> None:
    assert change_call(RecordedCall([replace(ORDER, destination=destination)]), {}, {}).node == node


@pytest.mark.parametrize("body", [None, b"\xc1", *map(msgspec.msgpack.encode, ["<redacted>", {"a": [b"<redacted>"]}])])
def test_a_call_is_refused_if_any_broker_has_no_whole_arguments(body: bytes | None) -> None:
    (call,) = calls(ORDER, replace(ORDER, node=2, body=body))
    with pytest.raises(Refused, match="cannot repeat shop order"):
        change_call(call, {"item": "coffee"}, {})


def test_headers_are_repeated_without_the_trace_and_a_redacted_one_needs_a_value() -> None:
    call = RecordedCall([replace(ORDER, headers={"tenant": "a", "traceparent": "00", "cookie": "<redacted>"})])
    with pytest.raises(Refused, match="cookie"):
        change_call(call, {}, {})
    assert change_call(call, {}, {"cookie": "b"}).headers == {"tenant": "a", "cookie": "b"}


def test_a_user_who_may_not_see_bodies_sends_nothing(covey: Any, bus: Any) -> None:
    FakeTap([record(cause=TRACE)]).put_on(bus)
    bus.responses["dcm", "node_ls"] = [node_row(1)]
    bus.responses["bus", "tap_attach"] = Denied("bodies need the admin role")
    result = covey("call", "--like", TRACE, "--yes")
    assert result.exit_code == Denied.exit_code and result.stderr.count("admin role") == 1
