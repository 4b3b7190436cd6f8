"""A reply that is a long stream looks neither slow nor unanswered in a recording."""

from pathlib import Path
from typing import Any

import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.routine import NEVER, PLAIN, POLL_PREFIX, ROUTINE, WAITING
from covey.cli.top.playback import RecordingSampler
from support.bus.fake_tap import record
from support.bus.samples import tap_state

TOPIC = "logs.tail/stream"


@pytest.fixture
def recording(tmp_path: Path) -> str:
    """A stream that lasts an hour, a quick call in the middle of it, and a stream that is still open."""
    start = 1_700_000_000.0
    request = {"source": "client-9@1", "destination": "logs", "body": b"\xc0", "size": 1}
    reply = request | {"kind": "reply", "source": "client-7@1", "destination": "client-9@1"}
    segments = Segments(tmp_path / "a.pcapng")
    segments.open({1: tap_state(1)})
    for fields in (
        record(1, at=start, topic=TOPIC, **request),
        record(2, at=start + 1800, topic="logs.size", **request),
        record(2, at=start + 1800.001, topic="logs.size", **reply),
        record(1, at=start + 3600, topic=TOPIC, **reply),
        record(3, at=start + 3601, topic=TOPIC, cause="open", **request),
    ):
        segments.write(Record(**fields))
    segments.close()
    return str(segments.paths[0])


def test_the_brief_view_has_one_line_when_a_stream_ends(covey: Any, recording: str) -> None:
    call, stream, summary = covey("tap", "read", recording, "--brief").stdout.splitlines()
    assert " size " in call
    assert "tail/stream" in stream and " ok " in stream
    assert summary == "Showed 2 calls."


@pytest.mark.parametrize("view", [["--pairs"], ["--trace", "open"]])
def test_an_open_stream_is_not_unanswered(covey: Any, recording: str, view: list[str]) -> None:
    output = covey("tap", "read", recording, "-o", "table", *view).stdout
    assert "still open" in output
    assert "no response" not in output and "late" not in output


@pytest.mark.parametrize("layout", ["--brief", "--wide"])
def test_a_long_stream_is_not_a_slow_call(covey: Any, recording: str, layout: str) -> None:
    command = "tap", "read", recording, "-o", "table", layout, "--slower", "1s"
    assert "tail" not in covey(*command).stdout
    assert "tail" in covey(*command, "--long-polls").stdout


async def test_top_finds_no_latency_and_no_failure_in_a_long_stream(recording: str) -> None:
    sampler = RecordingSampler(recording, 600)
    rows = []
    while sample := await sampler.sample():
        rows += [(row["topic"], row["p50_ms"] is None, row["errors"], row["unanswered"]) for row in sample["services"]]
    stream = ("logs.tail", True, 0, 0)
    assert rows == [stream, ("logs.size", False, 0, 0), stream]


@pytest.mark.parametrize(
    ("hides_routine", "long_polls", "hidden"),
    [
        (True, False, {"health", "polled", "wait", "ticks", "changes"}),
        (True, True, {"health", "polled", "ticks"}),
        (False, False, {"wait", "changes"}),
        (False, True, set()),
    ],
)
async def test_top_hides_the_same_calls_and_streams_as_on_a_live_node(
    tmp_path: Path, hides_routine: bool, long_polls: bool, hidden: set[str]
) -> None:
    calls = [
        ("order", PLAIN, "user", "reply"),
        ("health", ROUTINE, "user", "reply"),
        ("sick", ROUTINE, "user", "error"),
        ("polled", PLAIN, POLL_PREFIX, "reply"),
        ("audit", NEVER, POLL_PREFIX, "reply"),
        ("wait", WAITING, "user", "reply"),
        ("tail/stream", PLAIN, "user", "reply"),
        ("ticks/stream", ROUTINE, "user", "reply"),
        ("changes/stream", WAITING, "user", "reply"),
    ]
    segments = Segments(tmp_path / "a.pcapng")
    segments.open({1: tap_state(1)})
    for number, (method, traffic_class, cause, outcome) in enumerate(calls, 1):
        for kind, *route in [("request", "client-9@1", "shop"), (outcome, "client-7@1", "client-9@1")]:
            fields = (kind, *route, f"shop.{method}", number, cause, 1, b"\xc0")
            segments.write(Record(1_700_000_000.0, 1, "out", *fields, declared_class=traffic_class))
    segments.close()
    sampler = RecordingSampler(str(segments.paths[0]), 1, hides_routine=hides_routine, long_polls=long_polls)
    sample = await sampler.sample()
    assert sample is not None
    shown = {method.removesuffix("/stream") for method, *_ in calls} - hidden
    assert {row["topic"]: row["rate"] for row in sample["services"]} == {f"shop.{method}": 1.0 for method in shown}
