"""A tap reconnects after an outage, marks the gap and keeps its counts exact."""

import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
from covey.cli.tap.sources import capture
from covey.errors import NotFound, Unreachable
from support.bus.fake_tap import FakeTap, lines, record
from support.bus.samples import NAMES, node_row
from support.nodes.output_schema import check

LINK_DOWN = Unreachable("no link")


@pytest.fixture
def nodes(bus: Any, monkeypatch: pytest.MonkeyPatch) -> tuple[FakeTap, dict[str, list[Any]]]:
    """Set up two nodes. Node 2 sends two messages, after playing any responses scripted for a method."""
    monkeypatch.setattr(capture, "RETRY_SECONDS", 0.0)
    later = time.time() + 3600
    taps = {1: FakeTap(), 2: FakeTap([record(1, node=2)], [record(2, node=2, at=later)])}
    taps[1].at_end = lambda: None
    script: dict[str, list[Any]] = defaultdict(list)

    def respond(method: str, **arguments: Any) -> Any:
        node = bus.options[-1]["node"]
        scripted = script[method].pop(0) if node == 2 and script[method] else None
        return scripted or getattr(taps[node], method)(**arguments)

    for method in ("attach", "next", "detach"):
        bus.responses["bus", f"tap_{method}"] = lambda method=method, **arguments: respond(method, **arguments)
    bus.responses["dcm", "node_ls"] = [node_row(number) for number in taps]
    bus.responses["bus", "tap_names"] = NAMES
    return taps[2], script


def test_a_tap_is_resumed_after_a_link_failure(nodes: Any, covey: Any) -> None:
    tap, script = nodes
    script["next"] = [None, LINK_DOWN, LINK_DOWN, LINK_DOWN]
    result = covey("tap", "--node", "all")
    (first, second), summary = lines(result)
    assert len(tap.attached) == 1 and summary["matched"] == summary["shown"] == 2
    assert "gap" not in first and second["gap"]["node_name"] == "n3"
    assert (second["gap"]["node"], second["gap"]["counted"], second["gap"]["reason"]) == (2, True, LINK_DOWN.code)
    assert result.stderr.count("reconnecting") == result.stderr.count("gap on node n3") == 1


def test_the_brief_view_has_an_object_for_a_gap(nodes: Any, covey: Any) -> None:
    nodes[1]["next"] = [None, LINK_DOWN]
    words = ["tap", "--node", "all", "--brief", "-o", "json"]
    result = covey(*words)
    check(words, result.stdout)
    assert [line["gap"]["node_name"] for line in lines(result)[0] if "type" not in line] == ["n3"]


def test_a_tap_that_expired_meanwhile_is_replaced(nodes: Any, covey: Any) -> None:
    tap, script = nodes
    script["next"] = [LINK_DOWN, NotFound("no such tap")]
    shown, summary = lines(covey("tap", "--node", "all"))
    assert len(tap.attached) == 2 and summary["matched"] == summary["shown"] == 2
    assert shown[-1]["gap"]["counted"] is False


def test_a_node_that_is_unreachable_at_first_is_added(nodes: Any, covey: Any) -> None:
    nodes[1]["attach"] = [LINK_DOWN, LINK_DOWN]
    result = covey("tap", "--node", "all")
    assert [line["id"] for line in lines(result)[0]] == [1, 2]
    assert "cannot tap node n3" in result.stderr


def test_a_response_lost_in_transit_is_counted_in_place(nodes: Any, covey: Any) -> None:
    tap, script = nodes
    tap.next(1, 0)
    script["next"] = [LINK_DOWN]
    shown, summary = lines(covey("tap", "--node", "all"))
    assert [(line["id"], line["lost"]) for line in shown] == [(2, 1)]
    assert (summary["matched"], summary["shown"], summary["dropped"]) == (2, 1, 1)


def test_a_recording_does_not_wait_for_a_silent_node(bus: Any, covey: Any, tmp_path: Path) -> None:
    file, tap, seen = tmp_path / "x.pcapng", FakeTap([record(topic="shop.order")]), []
    tap.put_on(bus)
    stop = tap.at_end
    tap.at_end = lambda: (seen.append(b"shop.order" in file.read_bytes()), stop())

    def fetch(**arguments: Any) -> Any:
        return tap.next(**arguments) if bus.options[-1]["node"] == 1 else {"records": [], "counters": {}, "at": 0.0}

    bus.responses["bus", "tap_next"] = fetch
    bus.responses["bus", "tap_state"] = {"node": {}, "nodes": {}, "classes": [], "records": []}
    bus.responses["dcm", "node_ls"] = [node_row(1), node_row(2)]
    assert covey("tap", "--node", "all", "--write", str(file)).exit_code == 0
    assert seen == [True]


def outcomes(covey: Any, *options: str) -> dict[int, str]:
    """Return the last outcome of each call in the brief view, by its id."""
    result = covey("tap", "--brief", "-o", "json", *options)
    return {line["id"]: line["outcome"] for line in lines(result)[0] if "type" in line}


def test_a_call_that_is_open_in_a_snapshot_does_not_time_out_while_that_is_read(bus: Any, covey: Any) -> None:
    snapshot_at = time.time() - 100
    FakeTap([record(1, at=snapshot_at - 50, budget=10.0), record(2, at=snapshot_at - 5, budget=10.0)]).put_on(bus)
    bus.responses["bus", "tap_attach"] = {"tap": 1, "node": 1, "at": snapshot_at}
    assert outcomes(covey, "--last", "1h") == {1: "no answer", 2: "waiting"}


def test_a_response_may_be_among_the_last_messages_that_were_dropped(bus: Any, covey: Any) -> None:
    FakeTap([record(1, at=time.time() - 50, budget=10.0)], dropped=1).put_on(bus)
    assert outcomes(covey) == {1: "answer unseen"}


def test_only_the_calls_of_a_node_whose_tap_has_failed_are_in_doubt(nodes: Any, bus: Any, covey: Any) -> None:
    at = time.time() - 50

    def batch(number: int, past: int) -> dict[str, Any]:
        records = [record(number, node=number, at=at, budget=10.0)]
        return {"records": records, "counters": {"matched": 1, "fetched": 1, "past": past}, "at": time.time()}

    batches = {1: [batch(1, past=0)], 2: [batch(2, past=5), LINK_DOWN]}
    nothing = {"records": [], "counters": {"matched": 1, "fetched": 1}, "at": time.time()}

    def fetch(**arguments: Any) -> Any:
        remaining = batches[bus.options[-1]["node"]]
        return remaining.pop(0) if remaining else nothing

    bus.responses["bus", "tap_next"] = bus.responses["bus", "tap_detach"] = fetch
    assert outcomes(covey, "--node", "all", "--last", "1h") == {1: "no answer", 2: "answer unseen"}
