"""Headers in recordings and in the console: filters, OpenTelemetry traces, and who may see them."""

import json
from pathlib import Path
from typing import Any

import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.messages import FIRST_RECEIPT_ID
from covey.cli.web.status import error_body
from covey.cli.web.traffic import Recording, Search
from covey.errors import Denied, NoService
from support.bus.fake_tap import FakeTap, lines, record
from support.bus.samples import tap_state

TRACE = "0c1d07e2a9b34f6880d1c2e3f4a5b697"
TRACEPARENT = f"00-{TRACE}-1a2b3c4d5e6f7081-01"
TRACED = {"traceparent": TRACEPARENT}


def call(number: int, cause: str, headers: dict[str, str], **fields: Any) -> dict[str, Any]:
    return record(number, **{"cause": cause, "headers": headers, "destination": "shop", **fields})


def response(number: int, cause: str, kind: str = "reply") -> dict[str, Any]:
    return record(number, cause=cause, kind=kind, source="shop@1", destination="client-1@1")


def write(directory: Path, *records: dict[str, Any]) -> str:
    segments = Segments(directory / "a.pcapng")
    segments.open({1: tap_state()})
    for index, fields in enumerate(records):
        segments.write(Record(**fields | {"at": fields["at"] + index, "body": b"\x01", "size": 1}))
    segments.close()
    return str(segments.paths[0])


@pytest.fixture
def file(tmp_path: Path) -> str:
    return write(
        tmp_path,
        call(1, "a", {"tenant": "acme", **TRACED}),
        call(2, "b", {"x-id": "7", **TRACED}),
        call(3, "c", {}),
        call(0, "a", TRACED, kind="event", source="shop@1", destination=""),
        response(3, "c"),
        response(2, "b", "error"),
        response(1, "a"),
    )


@pytest.mark.parametrize(
    ("expression", "ids"),
    [
        ('headers.tenant == "acme"', [1]),
        ('headers["x-id"] =~ "7*" || id == 3', [2, 3]),
        ('"traceparent" in headers', [1, 2]),
        ("headers.tenant == null", [2, 3]),
        ('headers.tenant == "acme" && body == 1', [1]),
    ],
)
def test_filters_select_by_headers(expression: str, ids: list[int], file: str, covey: Any) -> None:
    shown, _ = lines(covey("tap", "read", file, expression, "--kind", "request"))
    assert [line["id"] for line in shown] == ids
    assert not any("headers" in line for line in shown)


def test_a_header_filter_asks_for_payloads_and_stays_out_of_the_audited_filter(covey: Any, bus: Any) -> None:
    tap = FakeTap([call(1, "a", {"tenant": "acme"}), call(2, "b", {})]).put_on(bus)
    result = covey("tap", 'headers.tenant == "acme"')
    assert [line["id"] for line in lines(result)[0]] == [1]
    assert tap.attached == [{"filter": "", "payload": True}]
    assert "not captured" not in result.stderr


@pytest.mark.parametrize("view", [[], ["--pairs"], ["--trace", "a"]])
def test_control_characters_in_headers_are_escaped(view: list[str], tmp_path: Path, covey: Any) -> None:
    file = write(tmp_path, call(1, "a", {"a\nb": "\x1b[2J\x9b[red]end"}))
    rows = covey("tap", "read", file, "--payload", "-o", "table", *view).stdout.splitlines()
    assert rows[1].startswith("    headers {")
    assert rows[1].endswith('[red]end"}')
    assert rows[1].isprintable()


@pytest.mark.parametrize("trace", [TRACE, TRACE.upper(), TRACE.lstrip("0"), TRACEPARENT])
def test_an_opentelemetry_trace_has_its_responses_and_a_tree_per_cause(trace: str, file: str, covey: Any) -> None:
    shown, _ = lines(covey("tap", "read", file, "--trace", trace))
    steps = [(line["id"], line["depth"], line.get("answer")) for line in shown]
    assert steps == [(1, 0, "reply"), (0, 1, None), (2, 0, "error")]


def test_a_trace_has_the_receipt_of_a_one_way_request(tmp_path: Path, covey: Any) -> None:
    file = write(tmp_path, call(0, "a", TRACED), response(FIRST_RECEIPT_ID, "a"))
    assert lines(covey("tap", "read", file, "--trace", TRACE))[0][0]["answer"] == "reply"


def test_a_reused_request_id_is_not_part_of_the_trace(tmp_path: Path, covey: Any) -> None:
    file = write(tmp_path, call(1, "a", TRACED), call(1, "a", {}), response(1, "a"))
    assert lines(covey("tap", "read", file, "--trace", TRACE))[0][0]["answer"] == "none"


def test_a_cause_that_looks_like_an_opentelemetry_id_is_found(tmp_path: Path, covey: Any) -> None:
    file = write(tmp_path, call(1, TRACE, {}))
    assert len(lines(covey("tap", "read", file, "--trace", TRACE))[0]) == 1


@pytest.mark.parametrize("words", [[], ["--for", "1m"]])
def test_a_trace_searches_the_past_even_with_a_duration(words: list[str], covey: Any, bus: Any) -> None:
    tap = FakeTap().put_on(bus)
    covey("tap", "--trace", TRACE, "--node", "1", *words)
    assert tap.attached[0]["trace"] == TRACE
    assert "last" in tap.attached[0]


def test_a_trace_warns_where_headers_cannot_be_searched(covey: Any, bus: Any) -> None:
    def attach(**options: Any) -> Any:
        if options.get("payload"):
            raise Denied("no")
        return tap.attach(**options)

    tap = FakeTap().put_on(bus)
    bus.responses["bus", "tap_attach"] = attach
    assert "admin role" in covey("tap", "--trace", TRACE, "--node", "1").stderr
    assert tap.attached[0]["filter"] == ""


async def test_the_console_shows_and_searches_headers(file: str) -> None:
    recording = Recording(Path(file))
    assert "acme" in json.dumps(await recording.page(Search(payload=True), 0))
    assert "acme" not in json.dumps(await recording.page(Search(), 0))
    assert "acme" in json.dumps(await recording.trace("a"))
    assert (await recording.trace(TRACE))["data"]


def test_an_error_of_the_web_api_says_whether_the_call_may_have_run() -> None:
    error = NoService("no such service")
    error.failed_call = "shop.order"
    error.may_have_run = False
    assert error_body(error)["error"].items() >= {"call": "shop.order", "may_have_run": False}.items()


def test_a_hyphen_in_a_headers_name_gets_a_hint(file: str, covey: Any) -> None:
    assert 'write headers["x-id"]' in covey("tap", "read", file, 'headers.x-id == "7"').stderr
