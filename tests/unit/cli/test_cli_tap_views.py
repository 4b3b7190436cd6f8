"""The `--pairs` and `--trace` views of `covey tap`, and writing and reading recordings."""

import errno
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus import codec
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from support.bus.fake_tap import FakeTap, lines, record
from support.bus.samples import node_row, tap_state

CLIENT, REGISTRY, OTHER = "client-1@1", "registry@1", "registry@2"


def reply(number: int, at: float, **fields: Any) -> dict[str, Any]:
    defaults = {"kind": "reply", "source": REGISTRY, "destination": CLIENT, "direction": "in"}
    return record(number, at=1_700_000_000.25 + at, **{**defaults, **fields})


def test_pairs_show_outcome_and_latency(covey, bus) -> None:
    tap = FakeTap(
        [record(1), record(2), record(3, budget=0.5), record(4, budget=1.0)],
        [reply(1, 0.002), reply(2, 0.4, kind="error"), reply(3, 0.6), reply(9, 1.0)],
    ).put_on(bus)
    shown, summary = lines(covey("tap", "--pairs"))
    assert tap.attached[0]["pairs"] is True
    outcomes = {line["id"]: (line["answer"], line.get("latency_ms"), line.get("late")) for line in shown}
    assert outcomes == {
        1: ("reply", 2.0, False),
        2: ("error", 400.0, False),
        3: ("reply", 600.0, True),
        4: ("none", None, None),
        9: ("unseen", None, None),
    }
    assert summary["matched"] == summary["shown"] == 8


def test_slower_shows_only_slow_pairs(covey, bus) -> None:
    FakeTap([record(1), record(2), reply(1, 0.002), reply(2, 0.4)]).put_on(bus)
    shown, summary = lines(covey("tap", "--pairs", "--slower", "100ms"))
    assert [line["id"] for line in shown] == [2] and summary["matched"] == summary["shown"] == 4
    for words in (["--slower", "1s", "--kind", "event"], ["--pairs", "--kind", "error"], ["--pairs", "--trace", "x"]):
        assert covey("tap", *words).exit_code == 2


def test_a_trace_is_shown_as_a_tree_across_nodes(covey, bus) -> None:
    bus.responses["dcm", "node_ls"] = [node_row()]
    forwarded = {"source": REGISTRY, "destination": OTHER, "topic": "append"}
    batch = [
        record(1),
        record(7, at=1_700_000_000.3, **forwarded),
        reply(7, 0.1, source=OTHER, destination=REGISTRY, topic="append"),
        record(0, at=1_700_000_000.36, kind="event", source=REGISTRY, destination="", topic="changed"),
        reply(1, 0.2),
    ]
    tap = FakeTap(batch).put_on(bus)
    shown, summary = lines(covey("tap", "--trace", "abc"))
    assert 'cause == "abc"' in tap.attached[0]["filter"] and tap.attached[0]["last"] > 0
    assert [(line["depth"], line["topic"]) for line in shown] == [(0, "get"), (1, "append"), (1, "changed")]
    assert summary["shown"] == summary["matched"] == 5


def test_unknown_trace_prints_a_hint(covey, bus) -> None:
    bus.responses["dcm", "node_ls"] = [node_row()]
    FakeTap([]).put_on(bus)
    assert "mistyped or no longer" in covey("tap", "--trace", "nonsense").stderr


@pytest.fixture
def recorded(covey, bus, tmp_path: Path) -> Path:
    """Return a recording of a request and its reply, with a gap between them."""
    bus.responses["bus", "tap_state"] = msgspec.to_builtins(tap_state())
    body = codec.encode_item({"value": 42})
    FakeTap([record(1, body=body, size=len(body)), reply(1, 0.002, lost=3)], matched=5, dropped=3).put_on(bus)
    path = tmp_path / "x.pcapng"
    result = covey("tap", "--write", str(path))
    assert result.exit_code == 0, result.stderr
    assert f"wrote {path}" in result.stderr
    return path


def test_recording_can_be_read_back(recorded: Path, covey) -> None:
    assert recorded.stat().st_mode & 0o777 == 0o600, "a recording contains message bodies"
    result = covey("tap", "read", str(recorded), "--payload")
    shown, summary = lines(result)
    assert [(line["id"], line["kind"]) for line in shown] == [(1, "request"), (1, "reply")]
    assert shown[0]["body"] == {"value": 42}
    assert summary["matched"] == 2 and "3 messages are missing" in result.stderr
    (pair,), _ = lines(covey("tap", "read", str(recorded), "--pairs", "--topic", "get"))
    assert pair["latency_ms"] == pytest.approx(2.0, abs=0.01)
    shown, _ = lines(covey("tap", "read", str(recorded), "--kind", "event"))
    assert shown == []


def test_full_disk_is_reported_once_and_detaches_the_tap(recorded: Path, covey, bus, monkeypatch) -> None:
    def fail_with_enospc(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Segments, "write", fail_with_enospc)
    FakeTap([record(1)]).put_on(bus)
    result = covey("tap", "--write", str(recorded.with_name("y.pcapng")))
    assert result.exit_code == 1
    assert (result.stdout + result.stderr).count(".pcapng: No space left") == 1
    assert [verb for _, verb, _ in bus.calls][-1] == "tap_detach"


def test_write_does_not_overwrite_and_read_rejects_other_files(recorded: Path, covey, tmp_path: Path) -> None:
    before = recorded.read_bytes()
    assert covey("tap", "--write", str(recorded)).exit_code == 5
    assert recorded.read_bytes() == before
    (tmp_path / "text").write_text("hello, this is no recording")
    assert covey("tap", "read", str(tmp_path / "text")).exit_code == 10
    assert covey("tap", "read", str(tmp_path / "nowhere")).exit_code == 1


def test_pairs_are_matched_per_node(covey, tmp_path: Path) -> None:
    """A reply seen on one node is paired only with the request seen on that node."""
    segments = Segments(tmp_path / "x.pcapng")
    segments.open({number: tap_state(number) for number in (1, 2)})
    for kind, route in (("request", (CLIENT, "registry")), ("reply", (REGISTRY, CLIENT))):
        for node in (1, 2):
            segments.write(Record(10.0 + node, node, "out", kind, *route, "get", 7, "", 1, b"\x01"))
    segments.close()
    shown, _ = lines(covey("tap", "read", str(tmp_path / "x.pcapng"), "--pairs"))
    assert [(line["node"], line["answer"]) for line in shown] == [(1, "reply"), (2, "reply")]
