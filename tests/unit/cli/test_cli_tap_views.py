"""Views of `covey tap`: requests with their answers, stories as trees, recordings written and read again."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Any

import pytest
from covey.bus import codec
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from support.bus.fake_tap import FakeTap, lines, record

ASKER, REGISTRY, OTHER = "client-1@1", "registry@1", "registry@2"


def answer(number: int, at: float, **more: Any) -> dict[str, Any]:
    given = {"kind": "reply", "source": REGISTRY, "destination": ASKER, "direction": "in"}
    return record(number, at=1_700_000_000.25 + at, **{**given, **more})


def test_requests_with_their_answers(covey, bus) -> None:  # type: ignore[no-untyped-def]
    tap = FakeTap(
        [record(1), record(2), record(3, budget=0.5), record(4, budget=1.0)],
        [answer(1, 0.002), answer(2, 0.4, kind="error"), answer(3, 0.6), answer(9, 1.0)],
    ).put_on(bus)
    found, summary = lines(covey("tap", "--pairs"))
    assert tap.attached[0]["pairs"] is True
    told = {one["id"]: (one["answer"], one.get("latency_ms"), one.get("late")) for one in found}
    assert told == {
        1: ("reply", 2.0, False),
        2: ("error", 400.0, False),
        3: ("reply", 600.0, True),
        4: ("none", None, None),
        9: ("unseen", None, None),
    }
    assert summary["matched"] == summary["shown"] == 8


def test_only_slow_answers(covey, bus) -> None:  # type: ignore[no-untyped-def]
    FakeTap([record(1), record(2), answer(1, 0.002), answer(2, 0.4)]).put_on(bus)
    found, summary = lines(covey("tap", "--pairs", "--slower", "100ms"))
    assert [one["id"] for one in found] == [2] and summary["matched"] == summary["shown"] == 4
    for words in (["--slower", "1s"], ["--pairs", "--kind", "error"], ["--pairs", "--trace", "x"]):
        assert covey("tap", *words).exit_code == 2


@pytest.mark.parametrize("option", ["--trace", "--story"])
def test_a_trace_is_shown_as_a_tree_across_nodes(covey, bus, option) -> None:  # type: ignore[no-untyped-def]
    bus.answers["dcm", "node_ls"] = [{"number": 1, "state": "online"}]
    forwarded = {"source": REGISTRY, "destination": OTHER, "topic": "append"}
    batch = [
        record(1),
        record(7, at=1_700_000_000.3, **forwarded),
        answer(7, 0.1, source=OTHER, destination=REGISTRY, topic="append"),
        record(0, at=1_700_000_000.36, kind="event", source=REGISTRY, destination="", topic="changed"),
        answer(1, 0.2),
    ]
    tap = FakeTap(batch).put_on(bus)
    found, summary = lines(covey("tap", option, "abc"))
    assert tap.attached[0]["filter"] == 'cause == "abc"' and tap.attached[0]["last"] > 0
    assert [(one["depth"], one["topic"]) for one in found] == [(0, "get"), (1, "append"), (1, "changed")]
    assert summary["shown"] == summary["matched"] == 5


def test_a_story_of_which_nothing_is_known(covey, bus) -> None:  # type: ignore[no-untyped-def]
    bus.answers["dcm", "node_ls"] = [{"number": 1, "state": "online"}]
    FakeTap([]).put_on(bus)
    assert "mistyped or no longer" in covey("tap", "--trace", "nonsense").stderr


@pytest.fixture
def recorded(covey, bus, tmp_path: Path) -> Path:  # type: ignore[no-untyped-def]
    """A recording of a request, its answer, and a gap between them."""
    bus.answers["bus", "tap_state"] = {
        "node": {"number": 1, "name": "n1"},
        "nodes": {1: "n1"},
        "classes": [],
        "records": [],
    }
    body = codec.encode_item({"value": 42})
    FakeTap([record(1, body=body, size=len(body)), answer(1, 0.002, lost=3)], matched=5, dropped=3).put_on(bus)
    path = tmp_path / "x.pcapng"
    said = covey("tap", "--write", str(path))
    assert said.exit_code == 0, said.stderr
    assert f"wrote {path}" in said.stderr
    return path


def test_what_was_written_is_read(recorded: Path, covey) -> None:  # type: ignore[no-untyped-def]
    assert recorded.stat().st_mode & 0o777 == 0o600, "bodies are in it"
    said = covey("tap", "read", str(recorded), "--payload")
    found, summary = lines(said)
    assert [(one["id"], one["kind"]) for one in found] == [(1, "request"), (1, "reply")]
    assert found[0]["body"] == {"value": 42}
    assert summary["matched"] == 2 and "3 messages are missing" in said.stderr
    (pair,), _ = lines(covey("tap", "read", str(recorded), "--pairs", "--topic", "get"))
    assert pair["latency_ms"] == pytest.approx(2.0, abs=0.01)
    found, _ = lines(covey("tap", "read", str(recorded), "--kind", "event"))
    assert found == []


def test_a_full_disk_is_told_once_and_takes_the_tap_off(recorded: Path, covey, bus, monkeypatch) -> None:  # type: ignore[no-untyped-def]
    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Segments, "write", full)
    FakeTap([record(1)]).put_on(bus)
    said = covey("tap", "--write", str(recorded.with_name("y.pcapng")))
    assert said.exit_code == 1
    assert (said.stdout + said.stderr).count(".pcapng: No space left") == 1
    assert [verb for _, verb, _ in bus.calls][-1] == "tap_detach"


def test_nothing_is_written_over_and_no_other_file_is_read(recorded: Path, covey, tmp_path: Path) -> None:  # type: ignore[no-untyped-def]
    before = recorded.read_bytes()
    assert covey("tap", "--write", str(recorded)).exit_code == 5
    assert recorded.read_bytes() == before
    (tmp_path / "text").write_text("hello, this is no recording")
    assert covey("tap", "read", str(tmp_path / "text")).exit_code == 10
    assert covey("tap", "read", str(tmp_path / "nowhere")).exit_code == 1


def test_requests_of_several_nodes_are_told_apart(covey, tmp_path: Path) -> None:  # type: ignore[no-untyped-def]
    """The answer that passed the second node took the request of the first one with it."""
    segments = Segments(tmp_path / "x.pcapng")
    segments.open(
        {
            number: {"node": {"number": number, "name": ""}, "nodes": {}, "classes": [], "records": []}
            for number in (1, 2)
        }
    )
    for kind, way in (("request", (ASKER, "registry")), ("reply", (REGISTRY, ASKER))):
        for node in (1, 2):
            segments.write(Record(10.0 + node, node, "out", kind, *way, "get", 7, "", 1, b"\x01"))
    segments.close()
    found, _ = lines(covey("tap", "read", str(tmp_path / "x.pcapng"), "--pairs"))
    assert [(one["node"], one["answer"]) for one in found] == [(1, "reply"), (2, "reply")]
