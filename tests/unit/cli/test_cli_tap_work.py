"""`--trace` follows a trace through its jobs, and says what it lacks."""

import itertools
import json
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.codec import encode_error
from covey.bus.text.trace_ids import short_trace_id
from covey.cli.tap.model import work
from covey.cli.web.traffic import Recording, Search
from covey.components.interfaces.queue import job_trace_id
from covey.errors import NotFound
from msgspec.structs import replace
from support.bus.fake_tap import lines, record
from support.bus.samples import tap_state
from support.nodes.output_schema import check

ERROR = {"code": "core.not_found", "message": "no account"}
SHOP, WORKER = "shop@1", "worker@2"


class Traffic:
    """The calls of a shop on one node and of a worker on another. All jobs are in the queue `q`."""

    def __init__(self, directory: Path) -> None:
        self.records: list[Record] = []
        self._directory = directory
        self._numbers = itertools.count(1)
        self._claims: dict[str, int] = {}

    def call(self, caller: str, topic: str, cause: str, body: Any = None, result: Any = None, id: int = 0) -> None:
        service, node = topic.partition(".")[0], int(caller[-1])
        id = id or next(self._numbers)
        request = {"source": caller, "destination": service}
        reply = {"kind": "reply", "source": f"{service}@{node}", "destination": caller}
        for fields, data in ((request, body), (reply, result)):
            at, encoded = 1_700_000_000.0 + next(self._numbers), msgspec.msgpack.encode(data)
            common = {"at": at, "node": node, "topic": topic, "cause": cause, "body": encoded, "size": len(encoded)}
            self.records.append(Record(**record(id, **common, **fields)))

    def put(self, caller: str, cause: str, id: str) -> None:
        self.call(caller, "covey-queue.put", cause, {"queue": "q", "id": id}, {"id": id, "created": True})

    def exchange(self, start: str = "", done: str = "", fail: str = "", attempt: int = 1, **fields: Any) -> None:
        """Each letter is a job. `fields` are added to those that start."""
        outcomes = [{"id": id, "claim": self._claims[id]} for id in done + fail]
        outcomes = [each | {"error": ERROR} if each["id"] in fail else each for each in outcomes]
        self._claims |= dict.fromkeys(start, attempt)
        job = {"claim": attempt, "body": None, "headers": {}, "attempt": attempt, "attempts": 2, "timeout": None}
        result = {"jobs": [job | fields | {"id": id} for id in start], "lost": []}
        cause = f"{WORKER}#{next(self._numbers)}"
        self.call(WORKER, "covey-queue.exchange", cause, {"queue": "q", "outcomes": outcomes}, result)

    def save(self) -> str:
        segments = Segments(self._directory / "a.pcapng")
        segments.open({node: tap_state(node) for node in (1, 2)})
        for each in self.records:
            segments.write(each)
        segments.close()
        return str(segments.paths[0])


@pytest.fixture
def traffic(tmp_path: Path) -> Traffic:
    return Traffic(tmp_path)


@pytest.fixture
def orders(traffic: Traffic) -> Traffic:
    """The job `a` of an order adds the job `b`, which fails twice. The job `x` of another shares the exchanges."""
    traffic.call(SHOP, "stock.reserve", "order")
    traffic.put(SHOP, "order", "a")
    traffic.put(SHOP, "other", "x")
    traffic.exchange(start="ax")
    traffic.call(WORKER, "mail.send", job_trace_id("q", "x"))
    traffic.put(WORKER, job_trace_id("q", "a"), "b")
    traffic.exchange(done="a", fail="x", start="b")
    traffic.call(WORKER, "ledger.book", job_trace_id("q", "b"), id=999)
    traffic.exchange(fail="b", start="b", attempt=2)
    traffic.call(WORKER, "ledger.book", job_trace_id("q", "b"), id=999)  # The worker has restarted.
    traffic.exchange(fail="b")
    return traffic


TREE = [
    "reserve ok",
    "job a added",
    " job a started",
    "  job b added",
    "   job b started",
    "    book ok",
    "   job b failed",
    "   job b started",
    "    book ok",
    "   job b failed",
    " job a done",
]


def trace(covey: Any, traffic: Traffic, id: str) -> tuple[list[str], str]:
    """Return the indented steps, and the warnings."""
    result = covey("tap", "read", traffic.save(), "--brief", "-o", "json", "--trace", id)
    *entries, _ = map(json.loads, result.stdout.splitlines())
    return [f"{' ' * entry['depth']}{entry['what']} {entry['outcome']}" for entry in entries], result.stderr


@pytest.mark.parametrize("shorten", [str, short_trace_id])
@pytest.mark.parametrize("id", ["order", job_trace_id("q", "a"), job_trace_id("q", "b")])
def test_each_trace_of_an_order_leads_to_all_of_its_work(covey: Any, orders: Traffic, id: str, shorten: Any) -> None:
    assert trace(covey, orders, shorten(id)) == (TREE, "")


@pytest.mark.parametrize("words", [["--brief"], ["--wide"], ["-o", "json"], ["--brief", "--kind", "error"]])
def test_each_format_has_the_errors_message(covey: Any, orders: Traffic, words: list[str]) -> None:
    assert covey("tap", "read", orders.save(), "--trace", "order", *words).stdout.count("no account") == 2


async def test_the_console_follows_jobs(orders: Traffic) -> None:
    result = await Recording(Path(orders.save())).trace("order")
    assert ("no account" in str(result["data"]), "may be missing" in str(result["warnings"])) == (True, False)


def test_a_job_whose_beginning_is_gone_is_named(covey: Any, orders: Traffic) -> None:
    del orders.records[:4]
    steps, warnings = trace(covey, orders, job_trace_id("q", "a"))
    assert steps[0] == "job a started" and "the call that added job a is too old" in warnings


def test_a_job_without_an_end_is_named(covey: Any, orders: Traffic) -> None:
    del orders.records[-2:]
    assert "covey queue show q b" in trace(covey, orders, "order")[1]


def test_a_failure_is_shown_although_the_next_jobs_were_too_large(covey: Any, orders: Traffic) -> None:
    orders.records[-1] = msgspec.structs.replace(orders.records[-1], body=None, size=10**5)
    assert trace(covey, orders, "order")[0] == TREE


def test_a_failure_is_not_final_if_a_large_job_hid_its_start(covey: Any, orders: Traffic) -> None:
    orders.records[-5] = replace(orders.records[-5], body=None, size=10**5)
    words = ["tap", "read", orders.save(), "--topic", "job b", "--kind", "error", "--brief"]
    result = covey(*words)
    assert re.findall(r"failed \S+", result.stdout) == ["failed 1/2", "failed ?/?"]
    assert result.stderr.count("steps of jobs are missing") == 1
    result = covey(*words, "-o", "json")
    check([*words, "-o", "json"], result.stdout)
    assert [line["retried"] for line in lines(result)[0]] == [True, None]
    assert "covey queue show q b" in covey(*words[:3], "--trace", "order").stderr


def test_a_failure_is_not_matched_with_an_earlier_attempt(covey: Any, orders: Traffic) -> None:
    orders.records[-6] = replace(orders.records[-6], body=None, size=10**5)
    shown, _ = lines(covey("tap", "read", orders.save(), "--topic", "job b", 'outcome == "failed"'))
    assert [(line.get("attempt"), line["retried"]) for line in shown] == [(None, None)]


def test_a_start_says_that_the_job_has_lost_a_worker(covey: Any, traffic: Traffic) -> None:
    traffic.exchange(start="a")
    traffic.exchange(start="a", attempt=2, has_lost_worker=True)
    traffic.exchange(done="a")
    file = traffic.save()
    assert "started 2/2, lost a worker" in covey("tap", "read", file, "--brief").stdout
    shown, _ = lines(covey("tap", "read", file, "--brief", "-o", "json"))
    assert [line.get("lost_worker") for line in shown] == [None, True, None]


def test_a_job_that_adds_itself_again_makes_a_chain_of_any_length(covey: Any, traffic: Traffic) -> None:
    traffic.put(SHOP, "order", "a")
    for _ in range(550):
        traffic.exchange(start="a")
        traffic.put(WORKER, job_trace_id("q", "a"), "a")
    steps, _ = lines(covey("tap", "read", traffic.save(), "--trace", "order"))
    assert [step["depth"] for step in steps] == list(range(1101))


def test_only_the_work_outlasts_the_backlog(orders: Traffic, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work, "BACKLOG_BYTES", 10 * work.RECORD_BYTES)
    for _ in range(20):
        orders.call(SHOP, "stock.count", "later")
    related, unrelated = work.Work("order"), work.Work("none")
    for each in orders.records:
        related.take(each)
        unrelated.take(each)
    assert [step.outcome for _, step in related.select().steps].count("failed") == 2
    assert len(unrelated._older + unrelated._recent) <= 20


def test_a_filter_on_the_outcome_gives_a_pipe_the_brief_view(covey: Any, traffic: Traffic) -> None:
    event = {"kind": "event", "destination": "", "topic": "app.x"}
    traffic.records += [Record(**record(0, **event, undelivered=reason)) for reason in ("", "no subscriber")]
    traffic.call(SHOP, "stock.count", "order")
    traffic.exchange(start="a", attempt=2)
    traffic.exchange(fail="a")
    event, call, job = lines(covey("tap", "read", traffic.save(), 'outcome in ["no subscriber", "ok", "failed"]'))[0]
    assert (event["outcome"], call["what"], job["retried"]) == ("no subscriber", "count", False)


@pytest.mark.parametrize("option", ["--wide", "--write"])
def test_single_messages_cannot_be_selected_by_outcome(covey: Any, option: str, tmp_path: Path) -> None:
    result = covey("tap", 'outcome == "failed"', option, *[str(tmp_path / "a.pcapng")] * (option == "--write"))
    assert result.exit_code == 2 and f"cannot be used with {option}" in result.stderr


async def test_the_console_shows_jobs_and_errors_messages(tmp_path: Path) -> None:
    traffic = Traffic(tmp_path)
    traffic.put(SHOP, "order", "a")
    traffic.exchange(start="a")
    traffic.call(WORKER, "bank.pay", "pay")
    traffic.records[-1] = replace(traffic.records[-1], kind="error", body=encode_error(NotFound("no account")))
    traffic.exchange(fail="a")
    page = await Recording(Path(traffic.save())).page(Search(hides_routine=True, brief=True), 0)
    outcomes = [entry["outcome"] for entry in page["entries"]]
    edges = {(edge["from"], edge["to"]): edge["errors"] for edge in page["map"]["edges"]}
    assert outcomes == ["added", "started", NotFound.code, "failed"]
    assert edges == {("shop", "q"): 0, ("q", "worker"): 1, ("worker", "bank"): 1}
    assert json.dumps([entry.get("error") for entry in page["entries"]]).count("no account") == 2
    assert not page["warnings"]
