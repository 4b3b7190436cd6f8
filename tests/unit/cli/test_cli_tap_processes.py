"""Traces and the call map show one process as one lane, and rankings leave out long polls."""

from typing import Any

import pytest
from covey.bus import codec
from covey.bus.capture.record import Record
from covey.bus.messages import FIRST_RECEIPT_ID
from covey.cli.web import call_map
from covey.cli.web.tap_views import MAX_BODY_BYTES, MessagesView, StepsView
from covey.errors import Denied, NoService, NotFound
from support.bus.fake_tap import FakeTap, lines, record
from support.bus.samples import broker_status, node_row, party

USER, SHOP, STOCK = "client-1@1", "client-2.7@1", "client-3@1"
ERROR = codec.encode_error(NotFound("no such\nitem", "check the list"))


def call(at: float, source: str, service: str, **fields: Any) -> dict[str, Any]:
    return record(at=at, source=source, destination=service, topic=f"{service}.get", **fields)


def answer(at: float, source: str, request: dict[str, Any], kind: str = "reply", **fields: Any) -> dict[str, Any]:
    return request | {"at": at, "kind": kind, "source": source, "destination": request["source"], **fields}


BUY, RESERVE = call(1.0, USER, "shop"), call(2.0, SHOP, "stock")
NESTED = [BUY, RESERVE, answer(3.0, STOCK, RESERVE, "error", body=ERROR), answer(4.0, SHOP, BUY)]


def steps(covey: Any, bus: Any, records: list[dict[str, Any]]) -> list[tuple[int, str, str]]:
    bus.responses["dcm", "node_ls"] = [node_row()]
    FakeTap(records).put_on(bus)
    return [(line["depth"], line["from"], line["to"]) for line in lines(covey("tap", "--trace", "abc"))[0]]


@pytest.mark.parametrize(
    "records",
    [NESTED, NESTED[:3], [*NESTED[:3], answer(4.0, "bus@1", BUY, "error")], [BUY | {"id": 0}, *NESTED[1:3]]],
    ids=["answered", "timed out", "provider died", "one-way"],
)
def test_a_provider_calls_from_the_lane_of_its_service(covey: Any, bus: Any, records: list[dict[str, Any]]) -> None:
    assert steps(covey, bus, records) == [(0, USER, "shop@1"), (1, "shop@1", "stock@1")]


@pytest.mark.parametrize("ending", ["error", "error without body", "declined by another node", "no response"])
def test_an_absent_service_is_not_placed_on_a_node(ending: str) -> None:
    request = RESERVE | {"destination": "stock@any"}
    error = answer(3.0, "bus@1", request, "error", body=codec.encode_error(NoService("absent")))
    records = {
        "error": [error],
        "error without body": [error | {"body": None}],
        "declined by another node": [request | {"at": 2.5, "node": 2}, error],
        "no response": [],
    }[ending]
    view = StepsView()
    for message in (BUY, request, *records, NESTED[3]):
        view.take(Record(**message))
    view.end()
    assert [(step["from"], step["to"]) for step in view.trace()["data"]] == [(USER, "shop@1"), ("shop@1", "stock@any")]


def test_a_later_caller_is_not_named_after_an_absent_service(covey: Any, bus: Any) -> None:
    error = answer(2.0, "bus@1", BUY, "error", body=codec.encode_error(NoService("absent")))
    assert steps(covey, bus, [BUY, error, call(3.0, STOCK, "price")])[1] == (0, STOCK, "price@1")


def test_a_second_connection_of_a_provider_shares_its_lane(covey: Any, bus: Any) -> None:
    parties = [party("client-2.7", 50, "shop"), party("client-9", 50)]
    bus.responses["bus", "tap_status"] = broker_status(parties=parties)
    records = [BUY, call(2.0, "client-9@1", "stock"), NESTED[3]]
    assert steps(covey, bus, records) == [(0, USER, "shop@1"), (1, "shop@1", "stock@1")]


def test_two_workers_of_a_service_have_two_lanes(covey: Any, bus: Any) -> None:
    second = call(1.5, USER, "shop", id=2)
    records = [BUY, second, answer(2.0, SHOP, BUY), answer(3.0, STOCK, second)]
    assert steps(covey, bus, records) == [(0, USER, "shop@1"), (0, USER, "shop/2@1")]


def test_a_one_way_request_and_its_receipt_are_one_step(covey: Any, bus: Any) -> None:
    receipt = answer(4.0, SHOP, BUY, id=FIRST_RECEIPT_ID)
    assert steps(covey, bus, [BUY | {"id": 0}, *NESTED[1:3], receipt]) == [
        (0, USER, "shop@1"),
        (1, "shop@1", "stock@1"),
    ]


def test_a_trace_shows_errors_without_being_asked_for_payloads(covey: Any, bus: Any) -> None:
    bus.responses["dcm", "node_ls"] = [node_row()]
    tap = FakeTap(NESTED).put_on(bus)
    shown, _ = lines(covey("tap", "--trace", "abc"))
    assert tap.attached[0]["payload"] and "answer_body" not in shown[1]
    assert shown[1]["error"] == {"code": NotFound.code, "message": "no such\nitem", "hint": "check the list"}
    FakeTap(NESTED).put_on(bus)
    table = covey("tap", "--trace", "abc", "-o", "table").stdout
    assert f"{NotFound.code}: no such\\nitem" in table
    assert "cause abc" not in table
    assert {line["cause"] for line in shown} == {"abc"}


def test_a_trace_needs_no_admin_role_unless_payloads_are_asked_for(covey: Any, bus: Any) -> None:
    bus.responses["dcm", "node_ls"] = [node_row()]
    tap = FakeTap([message | {"body": None} for message in NESTED]).put_on(bus)
    bus.responses["bus", "tap_attach"] = lambda **options: Denied("no") if options["payload"] else tap.attach(**options)
    assert [line["answer"] for line in lines(covey("tap", "--trace", "abc"))[0]] == ["reply", "error"]
    assert covey("tap", "--trace", "abc", "--payload").exit_code == Denied.exit_code


def test_the_console_shows_a_traces_errors_and_small_bodies() -> None:
    view = StepsView()
    large = codec.encode_item("x" * MAX_BODY_BYTES)
    for message in (BUY | {"body": large}, RESERVE | {"body": b"\x07"}, *NESTED[2:]):
        view.take(Record(**message))
    view.end()
    first, second = view.trace()["data"]
    assert "body" not in first
    assert ("error" in second, "answer_body" in second, second.get("body") == 7) == (True,) * 3


def edges(records: list[dict[str, Any]]) -> dict[tuple[str, str], int]:
    view = MessagesView(payload=False)
    for message in records:
        view.take(Record(**message))
    view.end()
    return {(edge["from"], edge["to"]): edge["calls"] for edge in view.batch()["map"]["edges"]}


def test_the_call_map_connects_services_from_the_first_call_on() -> None:
    assert edges(NESTED) == {("client", "shop"): 1, ("shop", "stock"): 1}


def test_a_process_with_two_services_is_one_box() -> None:
    other = call(5.0, USER, "admin", id=2)
    assert edges([*NESTED, other, answer(6.0, SHOP, other)]) == {
        ("client", "admin+shop"): 2,
        ("admin+shop", "stock"): 1,
    }


def test_short_lived_callers_do_not_fill_the_call_map() -> None:
    count = 3 * call_map.MAX_EDGES
    assert edges([call(1.0, f"client-{number}@1", "shop") for number in range(count)]) == {("client", "shop"): count}


def test_a_response_in_the_message_list_has_its_latency(covey: Any, bus: Any) -> None:
    FakeTap(NESTED).put_on(bus)
    assert [line.get("latency_ms") for line in lines(covey("tap"))[0]] == [None, None, 1000.0, 3000.0]


@pytest.mark.parametrize(
    ("words", "shown"), [([], 1), (["--long-polls"], 3), (["--topic", "registry.watch", "--topic", "shop.*"], 3)]
)
def test_slower_leaves_out_long_polls_unless_asked(covey: Any, bus: Any, words: list[str], shown: int) -> None:
    watch = call(1.0, USER, "registry", id=2) | {"topic": "registry.watch"}
    FakeTap([BUY, watch, NESTED[3], answer(9.0, "registry@1", watch), watch | {"at": 9.0, "id": 3}]).put_on(bus)
    found, summary = lines(covey("tap", "--pairs", "--slower", "1s", *words))
    assert (found[0]["topic"], len(found), summary["shown"]) == ("shop.get", shown, 5)


def test_pairs_beyond_the_count_are_unread_and_not_dropped(covey: Any, bus: Any) -> None:
    FakeTap(NESTED).put_on(bus)
    assert covey("tap", "--last", "1m", "--pairs", "--count", "1", "-o", "table").stdout.endswith(
        "Showed 2 of 100 messages and left 2 messages unread after --count.\n"
    )


@pytest.mark.parametrize(("hides_routine", "calls"), [(False, 2), (True, 1)])
def test_the_map_hides_routine_calls_unless_they_fail(hides_routine: bool, calls: int) -> None:
    view = MessagesView(payload=False)
    view.hides_routine = hides_routine
    for service, outcome in (("controller.host", "reply"), ("controller.file", "error")):
        request = call(1.0, "resources@1", service, cause="resources@1#1") | {"topic": f"{service}.read"}
        view.take(Record(**request))
        view.take(Record(**answer(2.0, "controllers@1", request, outcome)))
    [edge] = view.batch()["map"]["edges"]
    assert (edge["to"], edge["calls"], edge["errors"]) == ("controllers", calls, 1)
