"""`covey top` samples a node or a recording and shows what changed between samples."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
from covey.bus import codec
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.cli.top.tables import request_rows
from covey.errors import NoDaemon, NoQuorum, NoService
from support.bus.samples import NAMES, congested_link, node_row, tap_state
from support.queue_samples import queue_stats, stats
from support.status import registry_keys, service_status
from support.waiting import block_until, wait_until

STATUS = {
    "name": "lab",
    "id": "cluster-1",
    "quorate": True,
    "nodes": [node_row()],
    "registry": {
        "writable": True,
        "phase": "writes",
        "incarnation": [1, 1],
        "revision": 1,
        "primary": 1,
        "servers": [],
    },
    "view": {"id": [1, 1], "members": [1]},
    "node_state": "online",
    "reason": "",
}
HOST = {"id": "1.a", "class": "Host", "key": {"Name": "n1"}, "node": 1, "age_s": 0.0}
CLASSES = [
    {"class": "Host", "version": 1, "controller": "host", "nodes": [1]},
    {"class": "Gpu", "version": 1, "controller": "gpu", "nodes": [2]},
]


@pytest.fixture
def busy_node(bus: Any) -> Any:
    """A node that handles two `app.get` requests between samples, and whose load changes."""
    counts, loads = iter(range(0, 100, 2)), iter((0.5, 0.5, 0.7))
    bus.responses |= {
        ("dcm", "cluster_status"): STATUS,
        ("bus", "latencies"): lambda: {"app.get": {"errors": 0, "unanswered": 0, "steps": [(40, next(counts))]}},
        ("registry", "ls"): registry_keys(),
        ("resources", "classes"): {"items": CLASSES, "warnings": [], "told": [1, 2]},
        ("resources", "ls"): lambda **_: {
            "items": [{**HOST, "attributes": {"Name": "n1", "Load": next(loads)}}],
            "warnings": [],
        },
    }
    return bus


def test_each_sample_has_rates_and_changed_attributes(busy_node: Any, covey: Any) -> None:
    result = covey("top", "--every", "10ms", "--count", "2")
    assert result.exit_code == 0, result.output
    first, second = map(json.loads, result.stdout.splitlines())
    assert first["nodes"] == [{"number": 1, "name": "n1", "state": "online"}]
    assert [service["topic"] for service in second["services"]] == ["app.get"] and second["services"][0]["rate"] > 0
    assert [sample["resources"][0]["changed"] for sample in (first, second)] == [[], ["Load"]]
    assert {call[2]["cls"] for call in busy_node.calls if "cls" in call[2]} == {"Host"}, "only local classes are read"
    assert first["failover"] == []
    assert "failover" not in {call[0] for call in busy_node.calls}, "an unused component is not called"


def print_sample(covey: Any) -> str:
    """Return the tables of one sample, with single spaces between all cells."""
    return " ".join(covey("top", "--every", "10ms", "--count", "1", "-o", "table").stdout.split())


def test_failover_services_are_listed_with_the_troubled_ones_first(busy_node: Any, covey: Any) -> None:
    busy_node.responses["registry", "ls"] = registry_keys("/failover/services/db")
    busy_node.responses["failover", "ls"] = [
        service_status("app", "running", node="n1"),
        service_status("db", "running", node="n2", pending_restart=["port"]),
        service_status("web", "waiting", reason="no node\ncan run it"),
    ]
    expected = "web waiting - no node\\ncan run it db running n2 restart pending for port app running n1"
    assert expected in print_sample(covey)


@pytest.mark.parametrize("seems_quorate", [True, False])
def test_without_a_quorum_the_last_known_services_are_shown(busy_node: Any, covey: Any, seems_quorate: bool) -> None:
    busy_node.responses |= {
        ("dcm", "cluster_status"): STATUS | {"quorate": seems_quorate},
        ("registry", "ls"): registry_keys("/failover/services/db"),
        ("failover", "ls"): NoQuorum("no quorum"),
        ("failover", "last_known"): [service_status("db", "running", node="n1", reason="it stops", outdated=True)],
    }
    assert "db running n1 last known: it stops" in print_sample(covey)


def test_a_failover_component_that_is_down_is_reported_beside_the_other_tables(busy_node: Any, covey: Any) -> None:
    busy_node.responses["registry", "ls"] = registry_keys("/failover/services/db")
    busy_node.responses["failover", "ls"] = NoService("it is not running")
    text = print_sample(covey)
    assert "cannot list them" in text
    assert "app.get" in text


def use_queues(node: Any, response: Any) -> None:
    node.responses["registry", "ls"] = lambda prefix, **_: registry_keys(*["/queues/x"] * (prefix == "/queues/"))
    node.responses["covey-queue", "stats"] = response


def test_queues_with_failed_jobs_are_listed_first(busy_node: Any, covey: Any) -> None:
    use_queues(busy_node, stats(queue_stats("idle", ready=0, failed=0), queue_stats("mail")))
    assert "mail 7 0 2 1 3 1m30s idle 0 0 2 0 3 -" in print_sample(covey)


def test_json_has_no_queues(busy_node: Any, covey: Any) -> None:
    use_queues(busy_node, stats(queue_stats("mail")))
    assert "queues" not in json.loads(covey("top", "--every", "10ms", "--count", "1").stdout)
    assert "covey-queue" not in {call[0] for call in busy_node.calls}


def test_unused_queues_are_neither_called_nor_shown(busy_node: Any, covey: Any) -> None:
    assert "QUEUE" not in print_sample(covey)
    assert "covey-queue" not in {call[0] for call in busy_node.calls}


def test_queues_that_cannot_be_read_are_shown_as_unknown(busy_node: Any, covey: Any) -> None:
    use_queues(busy_node, NoService("it is not running"))
    assert "(cannot be read)" in print_sample(covey)


@pytest.mark.parametrize(
    ("milliseconds", "text"),
    [
        (None, "-"),
        (0.125, "0.1 ms"),
        (4.416, "4.4 ms"),
        (9.97, "10 ms"),
        (110.592, "111 ms"),
        (999.7, "1.0 s"),
        (90_112.0, "90 s"),
    ],
)
def test_a_latency_is_rounded_and_has_its_unit(milliseconds: float | None, text: str) -> None:
    service = {"topic": "a.b", "rate": 1.0, "p50_ms": milliseconds, "p99_ms": None, "errors": 0, "unanswered": 0}
    assert request_rows([service]) == [("a.b", "1", text, "-", "0", "0")]


def test_a_sample_names_the_events_that_fill_a_link(busy_node: Any, covey: Any) -> None:
    busy_node.responses["bus", "links"] = [congested_link(1, 2)]
    [load] = json.loads(covey("top", "--every", "10ms", "--count", "1").stdout)["link_loads"]
    assert (load["from_node_name"], load["topics"][0]["topic"]) == ("n1", "camera.frame")


@pytest.mark.parametrize("shown", ["down", None, "unknown"])
def test_a_node_that_is_down_is_told_from_one_that_is_offline(busy_node: Any, covey: Any, shown: str | None) -> None:
    health = {"health": shown} if shown else {}
    busy_node.responses |= {
        ("dcm", "cluster_status"): STATUS | {"nodes": [node_row(2, "offline") | health]},
        ("resources", "classes"): {"items": [], "warnings": [], "told": []},
    }
    (node,) = json.loads(covey("top", "--every", "10ms", "--count", "1").stdout)["nodes"]
    assert (node["state"], node.get("health")) == ("offline", shown)
    table = covey("top", "--every", "10ms", "--count", "1", "-o", "table").stdout
    assert ["2", "n3", shown or "offline"] in [line.split() for line in table.splitlines()]


def test_table_output_shows_services_and_changes(busy_node: Any, covey: Any) -> None:
    result = covey("top", "--every", "10ms", "--count", "2", "-o", "table")
    assert "app.get" in result.stdout and "no resource changed" in result.stdout and "Load=0.7" in result.stdout


def test_recording_is_sampled_like_a_live_node(tmp_path: Path, covey: Any) -> None:
    """The host's load is read at 10.5, 11.5 and 12.5 s, and the last read gets no reply."""
    path = tmp_path / "x.pcapng"
    segments = Segments(path)
    view = codec.encode_item({"members": [{"number": 1, "name": "n1", "state": "online", "boot_id": "x"}]})
    view_event = Record(9.0, 1, "out", "event", "liveness@1", "", "liveness.view", 0, "", len(view), view)
    segments.open({1: tap_state(records=[view_event], nodes={})})
    request = codec.encode_item({"cls": "Host", "key": {"Name": "n1"}})
    for number, load in enumerate((0.5, 0.7, None), 1):
        route, at = ("resources@1", "controller.host", "controller.host.read"), 9.5 + number
        segments.write(Record(at, 1, "out", "request", *route, number, "", 9, request, budget=0.1))
        if load is not None:
            reply = codec.encode_item({"attributes": {"Load": load}, "findings": []})
            route = ("controller.host@1", "resources@1", route[2])
            segments.write(Record(at + 0.002, 1, "out", "reply", *route, number, "", 9, reply))
    segments.write(Record(13.0, 1, "out", "event", "client-1@1", "", "app.x", 0, "", 1, b"\x01"))
    segments.close()
    samples = [json.loads(line) for line in covey("top", "--recording", str(path)).stdout.splitlines()]
    assert [sample["cluster"] for sample in samples] == ["lab"] * 3
    assert samples[0]["nodes"] == [{"number": 1, "name": "n1", "state": "online"}]
    assert samples[0]["services"][0]["p50_ms"] == pytest.approx(2.0, rel=0.05)
    assert [sample["resources"][0]["changed"] for sample in samples] == [[], ["Load"], []]
    assert [sample["services"][0]["unanswered"] for sample in samples] == [0, 0, 1]


def test_flight_recording_does_not_apply_its_final_view_early(tmp_path: Path, covey: Any) -> None:
    """A flight recording starts with the final view, which must not be applied to its earlier messages."""
    segments = Segments(tmp_path / "x.pcapng")
    record = {"at": 99.0, "node": 1, "direction": "out", "kind": "event", "destination": "", "id": 0, "cause": ""}

    def view(at: float, *members: int) -> Record:
        body = codec.encode_item({"members": [{"number": n, "name": NAMES[n], "state": "online"} for n in members]})
        fields = {**record, "at": at, "source": "liveness@1", "topic": "liveness.view", "size": len(body), "body": body}
        return Record(**fields)

    segments.open({1: tap_state(records=[view(99.0, 1)], nodes={2: NAMES[2]})})
    for message in (Record(10.0, 1, "out", "event", "client-1@1", "", "app.x", 0, "", 1, b"\x01"), view(12.0, 1, 2)):
        segments.write(message)
    segments.write(view(13.5, 1))
    segments.close()
    samples = [json.loads(line) for line in covey("top", "--recording", str(tmp_path / "x.pcapng")).stdout.splitlines()]
    states = [[row["state"] for row in sample["nodes"]] for sample in samples]
    assert states == [["unknown", "unknown"]] * 2 + [["online", "online"], ["online", "offline"]]


@pytest.mark.slow
async def test_screen_highlights_changes_filters_and_pauses() -> None:
    from covey.cli.top.screen import Top  # Imported late, since every test worker would otherwise load textual.
    from textual.widgets import DataTable, Static

    sample_count = 0

    async def take_sample() -> Any:
        nonlocal sample_count
        sample_count += 1
        if sample_count == 3:
            raise NoDaemon("nobody answers")
        return {
            "at": "2026-12-20T10:00:00.000Z",
            "cluster": "lab",
            "state": "online",
            "registry": "writes",
            "nodes": [{"number": 1, "name": "n1", "state": "online"}],
            "services": [],
            "resources": [
                {"class": "Host", "key": {"Name": "n1"}, "attributes": {"Load": sample_count}, "changed": ["Load"]},
                {"class": "Disk", "key": {"Name": "sda"}, "attributes": {"Used": 1}, "changed": []},
            ],
        }

    app = Top(take_sample, 0.1)  # With a shorter interval, drawing would starve the test.
    async with app.run_test(size=(120, 40)) as pilot:

        def rows(name: str) -> list[Any]:
            table: DataTable[Any] = app.query_one(f"#{name}", DataTable)
            return [table.get_row_at(number) for number in range(table.row_count)]

        await wait_until(lambda: len(rows("resources")) == 1, "the changed resource")
        assert "bold yellow" in str(rows("resources")[0][2].spans or rows("resources")[0][2].style)
        await wait_until(lambda: sample_count > 3, "a sample after the failed one")
        await pilot.press("slash", *"disk", "enter")
        await wait_until(lambda: [row[0].plain for row in rows("resources")] == ["Disk"], "the filter")
        assert len(rows("nodes")) == 1, "the filter does not apply to nodes"
        await pilot.press("p")
        await pilot.pause(0.05)
        count_at_pause = sample_count
        await pilot.pause(0.3)
        assert sample_count <= count_at_pause + 1
        assert "paused" in str(app.query_one("#head", Static).render())
        await pilot.press("escape")
        await wait_until(lambda: [row[0].plain for row in rows("resources")] == ["Host"], "the filter to be cleared")
        await pilot.press("q")


@pytest.mark.slow
def test_ctrl_c_ends_the_wait_for_a_recording(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    with subprocess.Popen([sys.executable, "-m", "covey.cli", "top", "--recording", pipe]) as top, pipe.open("wb"):
        # Python would not notice a signal that arrives just before the system call.
        block_until(lambda: psutil.Process(top.pid).status() == psutil.STATUS_SLEEPING, "the read to block")
        top.send_signal(signal.SIGINT)
        assert top.wait(60) == 130
