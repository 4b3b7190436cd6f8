"""The brief view fits a terminal, and says what it cannot show."""

import itertools
import json
import random
import re
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.text.trace_ids import short_trace_id
from covey.cli.tap.filtering.criteria import NameTest
from covey.cli.tap.views.columns import Row, format_row
from covey.config.expressions.expression import parse, quote
from covey.errors import Denied
from rich.cells import cell_len
from support.bus.fake_tap import FakeTap, record
from support.bus.samples import broker_status, node_row, party, tap_state
from support.nodes.output_schema import check
from support.terminal import covey_on_terminal

RELEASED_RECORDINGS = sorted(Path(__file__).parents[2].glob("upgrade/fixtures/*/recording.pcapng"))
PROVIDERS = {"shop": "client-7@1", "stock": "client-8@3"}


def call(number: int, at: float, caller: str, service: str, method: str, cause: str, kind: str) -> list[dict[str, Any]]:
    provider = PROVIDERS[service]
    common = {"topic": f"{service}.{method}", "cause": cause, "body": b"\xc0", "size": 1}
    destination = service if provider.endswith("@1") else f"{service}@3"
    request = record(number, at=at, source=caller, destination=destination, **common)
    return [request, record(number, at=at + 0.005, kind=kind, source=provider, destination=caller, **common)]


def record_traffic(directory: Path, seed: int, method: str = "order") -> str:
    """Record calls to the shop, each with a nested call that may fail."""
    chance = random.Random(seed)
    segments = Segments(directory / "a.pcapng")
    segments.open({1: tap_state(1)})
    for number in range(1, 4):
        at = 1_700_000_000.0 + number
        caller = chance.choice(["client-9@1", "till@1"])
        cause = f"{caller}#{number}"
        request, response = call(number, at, caller, "shop", chance.choice([method, "browse"]), cause, "reply")
        nested = call(
            number, at + 0.001, PROVIDERS["shop"], "stock", "reserve", cause, chance.choice(["reply", "error"])
        )
        for fields in sorted([request, *nested, response | {"at": at + 0.01}], key=lambda fields: fields["at"]):
            segments.write(Record(**fields))
    segments.close()
    return str(segments.paths[0])


@pytest.mark.slow
@pytest.mark.parametrize("width", [60, 80, 160])
def test_lines_fit_a_terminal(tmp_path: Path, width: int) -> None:
    file = record_traffic(tmp_path, 1, method="order\x1b[2J\u202e" + "_注文" * 40)
    with covey_on_terminal("tap", "read", file, width=width) as terminal:
        *shown, summary = terminal.read_to_end().splitlines()
    assert summary == "Showed 6 calls."
    assert max(map(cell_len, shown)) <= width and all(line.isprintable() for line in shown)
    assert any("…" in line for line in shown)
    assert re.search(r"shop > stock@n2 +reserve ", shown[1])


@pytest.mark.parametrize("width", [50, 60, 80, 160])
@pytest.mark.parametrize("name", ["long_name" * 20, "注文" * 40, "a\nb\x1b[31m" * 20, "[bold]x[/bold]" * 9])
def test_a_cut_cell_fits_and_selects_its_line(name: str, width: int) -> None:
    line = format_row(Row("15:27:55.901", name, name, name, "core.internal", 0.012, "k3f9"), width)
    assert cell_len(line) <= width and line.isprintable()
    cell = line.split()[1]
    test = NameTest.parse(parse(f"source =~ {quote(cell)}"))
    assert test is not None and test([name], "request")


def test_an_error_code_is_cut_last() -> None:
    row = Row("15:27:55.901", "resources", "controller.service" * 2, "reports", "bus.service_died", None, "k3f9")
    assert " bus.service_died " in format_row(row, 80)


@pytest.mark.parametrize("file", RELEASED_RECORDINGS, ids=lambda file: file.parent.name)
def test_a_recording_of_each_release_has_lines(covey: Any, file: Path) -> None:
    call_line, event_line, summary = covey("tap", "read", str(file), "--brief").stdout.splitlines()
    assert re.search(r"client-\d+ > registry +delete +ok ", call_line) and " app.deployed " in event_line
    assert summary == "Showed 1 call and 1 event."


def test_an_ambiguous_short_id_lists_its_traces(covey: Any, bus: Any) -> None:
    by_short_id: dict[str, str] = {}
    for number in itertools.count():
        second = f"client-1@1#{number}"
        if (first := by_short_id.setdefault(short_trace_id(second), second)) != second:
            break
    FakeTap([record(1, cause=first), record(2, cause=second)]).put_on(bus).at_end = lambda: None
    result = covey("tap", "--brief", "--node", "1", "--trace", short_trace_id(first))
    assert result.exit_code == 2
    assert f"--trace '{first}'" in result.stderr and f"--trace '{second}'" in result.stderr


def test_a_viewer_without_bodies_is_told_that_jobs_are_missing(covey: Any, bus: Any) -> None:
    request = record(topic="covey-queue.exchange", destination="covey-queue")
    tap = FakeTap([request]).put_on(bus)
    bus.responses["bus", "tap_attach"] = lambda **options: Denied("no") if options["payload"] else tap.attach()
    result = covey("tap", "--brief", "--kind", "error")
    assert result.exit_code == 0 and "jobs are not shown" in result.stderr


def test_lines_from_before_a_brokers_start_get_a_warning(covey: Any, bus: Any) -> None:
    tap = FakeTap([record(at=time.time() - 30)]).put_on(bus)
    periods = {"users": 10.0, "routine": 10.0, "routine_faults": 10.0}
    bus.responses["bus", "tap_attach"] = lambda **_: tap.attach() | {"periods": periods}
    assert "has nothing older" in covey("tap", "--brief", "--last", "1m").stderr


def test_a_node_that_is_not_recorded_gets_no_summary(covey: Any, tmp_path: Path) -> None:
    result = covey("tap", "read", record_traffic(tmp_path, 0), "--brief", "--node", "n7")
    assert (result.exit_code, result.stdout) == (4, "")


def test_a_job_with_a_result_is_done(covey: Any, bus: Any) -> None:
    bodies = [{"queue": "mail", "outcomes": [{"id": "a", "claim": 1, "result": 6}]}, {"jobs": [], "lost": []}]
    asked, answered = map(msgspec.msgpack.encode, bodies)
    request = record(topic="covey-queue.exchange", destination="covey-queue", body=asked)
    reply = request | {"kind": "reply", "source": "covey-queue@1", "destination": "client-1@1", "body": answered}
    FakeTap([request, reply]).put_on(bus)
    assert re.search(r"client-1 > mail +job a +done ", covey("tap", "--brief").stdout)


def test_a_failed_job_is_an_error_of_its_queue(covey: Any, bus: Any) -> None:
    outcome = {"id": "a", "claim": 1, "error": {"code": "core.internal", "message": "why"}}
    bodies = [{"queue": "mail", "outcomes": [outcome]}, {"jobs": [], "lost": []}]
    asked, answered = map(msgspec.msgpack.encode, bodies)
    request = record(topic="covey-queue.exchange", destination="covey-queue", body=asked)
    reply = request | {"kind": "reply", "source": "covey-queue@1", "destination": "client-1@1", "body": answered}
    tap = FakeTap([request, reply]).put_on(bus)
    line, _ = covey("tap", "--brief", "--kind", "error", "--destination", "mail").stdout.splitlines()
    assert re.search(r"client-1 > mail +job a +failed ", line)
    assert "covey-queue.exchange" in tap.attached[0]["payload_topics"]


@pytest.mark.parametrize("words", [[], ["--topic", "job a"]])
def test_a_job_starts_after_it_is_added_although_its_worker_had_asked_before(
    covey: Any, bus: Any, words: list[str]
) -> None:
    def carry(number: int, topic: str, times: tuple[float, float], *bodies: Any) -> list[dict[str, Any]]:
        service = topic.partition(".")[0]
        asked, answered = map(msgspec.msgpack.encode, bodies)
        request = record(number, at=times[0], topic=topic, destination=service, body=asked)
        reply = {"kind": "reply", "at": times[1], "source": f"{service}@1", "destination": "client-1@1"}
        return [request, request | reply | {"body": answered}]

    now = time.time()
    job = {"id": "a", "claim": 1, "attempt": 1, "attempts": 1, "body": None, "headers": {}, "timeout": None}
    exchange = carry(1, "covey-queue.exchange", (now, now + 0.3), {"queue": "mail"}, {"jobs": [job], "lost": []})
    put = carry(2, "registry.add_job", (now + 0.1, now + 0.2), {"queue": "mail", "id": "a"}, True)
    FakeTap([exchange[0], *put, exchange[1]]).put_on(bus)
    added, started, _ = read_objects(covey, *words)
    assert (added["outcome"], started["outcome"]) == ("added", "started")
    assert added["at"] < started["at"]


def read_objects(covey: Any, *words: str) -> list[dict[str, Any]]:
    """Return what `covey tap` prints with `--brief -o json`, which must have the published format."""
    arguments = ["tap", *words, "--brief", "-o", "json"]
    output = covey(*arguments).stdout
    check(arguments, output)
    return [json.loads(line) for line in output.splitlines()]


@pytest.mark.parametrize("words", [[], ["--kind", "error"], ["--trace", "till@1#1"], ["--payload"]])
def test_json_has_an_object_for_each_line(covey: Any, tmp_path: Path, words: list[str]) -> None:
    file = record_traffic(tmp_path, 0)
    *objects, summary = read_objects(covey, "read", file, *words)
    lines = covey("tap", "read", file, *words, "--brief").stdout.splitlines()
    cells = [line.split() for line in lines if line[0].isdecimal()]
    assert objects and summary["summary"]["shown"] == len(objects)
    assert [[each["what"], each["outcome"], each["trace"]] for each in objects] == [
        [*row[4:6], row[-1]] for row in cells
    ]
    assert [each["failed"] for each in objects] == [each["outcome"] != "ok" for each in objects]


@pytest.mark.parametrize("body", [[{"n": number} for number in range(2000)], "x" * 5000], ids=["rows", "one row"])
def test_a_long_payload_is_cut_in_lines_and_whole_in_json(covey: Any, bus: Any, body: Any) -> None:
    event = record(kind="event", id=0, destination="", topic="app.big", body=msgspec.msgpack.encode(body))
    FakeTap([event]).put_on(bus)
    text = covey("tap", "--brief", "--payload").stdout
    assert len(text) < 1300 and text.count("\n") <= 13 and "more characters; --brief -o json shows all" in text
    FakeTap([event]).put_on(bus)
    assert read_objects(covey, "--payload")[0]["body"] == body


def test_a_durable_event_is_a_job_in_each_of_its_queues(covey: Any, bus: Any) -> None:
    result = {"id": f"{'ab' * 12}@{'0' * 16}", "created": True, "queues": ["audit", "mail"]}
    asked, answered = map(msgspec.msgpack.encode, [{"events": [{"topic": "t"}] * 2}, [None, result]])
    request = record(topic="covey-queue.publish_all", destination="covey-queue", body=asked)
    reply = request | {"kind": "reply", "source": "covey-queue@1", "destination": "client-1@1", "body": answered}
    FakeTap([request, reply]).put_on(bus)
    assert re.findall(r"client-1 > (\w+) +job abab +added", covey("tap", "--brief").stdout) == ["audit", "mail"]


def test_a_job_of_celery_shows_the_name_of_its_task(covey: Any, bus: Any) -> None:
    job_id = f"shop.bill:d9771f0c-52be-4c1e-9a37-0e6f1b2c8d44:{'ab' * 12}"
    asked, answered = map(msgspec.msgpack.encode, [{"queue": "celery", "id": job_id}, {"id": job_id, "created": True}])
    request = record(topic="covey-queue.put", destination="covey-queue", body=asked)
    reply = request | {"kind": "reply", "source": "covey-queue@1", "destination": "client-1@1", "body": answered}
    FakeTap([request, reply]).put_on(bus)
    assert re.search(r"> celery +job shop.bill:d977 +added", covey("tap", "--brief").stdout)


def test_losses_reach_standard_error_with_json(covey: Any, bus: Any) -> None:
    FakeTap([record(lost=7)], dropped=7).put_on(bus)
    assert "dropped 7 messages" in covey("tap").stderr


def test_json_has_objects_for_losses_and_marks_uncaptured_bodies(covey: Any, bus: Any) -> None:
    request, reply = call(1, time.time(), "till@1", "shop", "order", "abc", "reply")
    FakeTap([request | {"lost": 7, "body": None, "size": 70_000}, reply], dropped=7).put_on(bus)
    loss, entry, _ = read_objects(covey, "--payload")
    assert loss == {"lost": 7} and entry["uncaptured"] == ["body"] and "answer_body" in entry


def test_a_recording_is_cut_by_time(covey: Any, tmp_path: Path) -> None:
    period = ["--since", "2023-11-14T22:13:22Z", "--until", "2023-11-14T22:13:22.5Z"]
    assert covey("tap", "read", record_traffic(tmp_path, 0), "--brief", *period).stdout.endswith("Showed 2 calls.\n")


def test_a_filter_without_matches_names_the_closest_message(covey: Any, tmp_path: Path) -> None:
    result = covey("tap", "read", record_traffic(tmp_path, 0), "--topic", "stock.reserv")
    assert "the closest message is the request stock.reserve" in result.stderr


def test_a_controllers_action_is_shown_and_its_read_is_hidden(covey: Any, bus: Any) -> None:
    bus.responses["bus", "status"] = broker_status(parties=[party("resources", 1, "resources", role="component")])
    bus.responses["dcm", "node_ls"] = [node_row()]
    route = {"source": "resources@1", "destination": "controller.inbox"}
    FakeTap([record(0, topic=f"controller.inbox.{method}", **route) for method in ("action", "read")]).put_on(bus)
    result = covey("tap", "--brief", "--node", "1", "--last", "1m")
    assert re.search(r"resources > controller.inbox +action ", result.stdout)
    assert "Showed 1 call and hid 1 " in result.stdout + result.stderr


def test_only_coveys_own_components_are_hidden(covey: Any, bus: Any) -> None:
    names = ("dcm", "covey-queue", "greeter")
    parties = [party(name, 1, name, role="component") for name in names]
    bus.responses["bus", "status"] = broker_status(parties=parties)
    bus.responses["dcm", "node_ls"] = [node_row()]
    FakeTap([record(0, kind="event", source=f"{name}@1", destination="", topic="tick") for name in names]).put_on(bus)
    result = covey("tap", "--brief", "--node", "1", "--last", "1m", "-o", "json")
    *entries, summary = map(json.loads, result.stdout.splitlines())
    assert [entry["from"] for entry in entries] == ["greeter@1"]
    assert summary["summary"]["hidden"] == 2
