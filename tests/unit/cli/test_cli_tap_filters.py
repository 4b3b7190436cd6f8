"""Tap filters as users type them, on recordings and on a broker that knows only header filters."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from support.bus.fake_tap import FakeTap, lines, record
from support.bus.samples import tap_state

pack = msgspec.msgpack.encode
BODIES = [
    {"level": 1, "name": "disk", "tags": ["a", "b"], "ok": True, "limit": 5},
    {"level": 3, "name": "disk-2", "tags": [], "ok": False, "limit": 2, "inner": {"a-b": [4, 9]}},
    {"level": "high"},
    {"level": True},
    7,
    None,
]


def write_recording(path: Path, records: list[dict[str, Any]], node: int = 1) -> str:
    segments = Segments(path)
    segments.open({node: tap_state(node)})
    for fields in records:
        segments.write(Record(**{**fields, "node": node, "size": len(fields["body"] or b"") or fields["size"]}))
    segments.close()
    return str(path)


@pytest.fixture
def file(tmp_path: Path) -> str:
    kinds = ["request", "error", "event"] * 2
    topics = ["app.a", "app.b", "db.a"] * 2
    records = [record(n + 1, kind=kinds[n], topic=topics[n], body=pack(body)) for n, body in enumerate(BODIES)]
    return write_recording(tmp_path / "a.pcapng", records)


@pytest.mark.parametrize(
    ("words", "ids"),
    [
        (["--kind", "error", "--kind", "request"], [1, 2, 4, 5]),
        (["--topic", "app.a", "--topic", "db.*", "--kind", "event"], [3, 6]),
        (["app.*"], [1, 2, 4, 5]),
        (["*.b", "--topic", "db.a"], [2, 3, 5, 6]),
        (["app.b"], [2, 5]),
        (["body.level > 2"], [2]),
        (["2 < body.level"], [2]),
        (["body.level == 1"], [1]),
        (['body.level == "high"'], [3]),
        (["body.level in [1, 3]"], [1, 2]),
        (["body.level * 2 > 5"], [2]),
        (["body.level > body.limit"], [2]),
        (["body.ok"], [1]),
        (["!body.ok"], [2]),
        (["body == 7"], [5]),
        (["body.level == null"], [5, 6]),
        (['body.name =~ "disk-*"'], [2]),
        (['"a" in body.tags'], [1]),
        (["len(body.tags) == 0"], [2]),
        (['body.inner["a-b"][1] == 9'], [2]),
        (['any(body.inner["a-b"]) > 8'], [2]),
        (['topic == "db.a" || body.level == 1'], [1, 3, 6]),
        (['!(topic == "db.a" && body.level == "high") && id < 5'], [1, 2, 4]),
    ],
)
def test_filters_select_and_count_exactly(words: list[str], ids: list[int], file: str, covey: Any) -> None:
    result = covey("tap", "read", file, *words)
    shown, summary = lines(result)
    assert ([line["id"] for line in shown], result.stderr) == (ids, "")
    assert (summary["passed"], summary["matched"], summary["shown"]) == (6, len(ids), len(ids))
    assert not any("body" in line for line in shown)


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (['topic == "app.*"'], 'topic =~ "app.*"'),
        (['topic in ["app.*"]'], 'topic =~ "app.*"'),
        (['topic like "app.*"'], 'topic =~ "app.*"'),
        (['topic =~ "^app"'], 'try "app*"'),
        (['topic =~ "app"'], '"*app*"'),
        (['source =~ ".*client"'], "regular expression"),
        (["failed"], 'outcome == "failed"'),
        (['outcome == "faild"'], 'did you mean "failed"?'),
        (['outcome in ["bad"]'], "use an error's code, or ok, waiting"),
        (["--topic", "app.%"], 'try "app.*"'),
    ],
)
def test_a_likely_mistake_keeps_its_meaning_and_gets_a_hint(words: list[str], hint: str, file: str, covey: Any) -> None:
    result = covey("tap", "read", file, *words)
    assert (result.exit_code, lines(result)[0]) == (0, [])
    assert result.stderr.startswith("hint: ") and hint in result.stderr


@pytest.mark.parametrize(
    ("text", "message"),
    [("error", "--kind error"), ("no subscriber", "outcome =="), ("bdy.a > 2", "body?"), ("body.a > 1kB", "no unit")],
)
def test_invalid_filters_are_explained(text: str, message: str, file: str, covey: Any) -> None:
    result = covey("tap", "read", file, text)
    assert result.exit_code == 2 and message in result.stderr


def test_the_broker_gets_the_header_part_and_losses_move_to_the_next_match(covey: Any, bus: Any) -> None:
    levels = [record(1, body=pack({"level": 1}), lost=4), record(2, body=pack({"level": 5})), record(3)]
    tap = FakeTap(levels, dropped=4).put_on(bus)
    result = covey("tap", '(topic == "get" && body.level > 2) || (id == 9 && body.ok)', "--kind", "request")
    shown, summary = lines(result)
    by_topic = 'topic == "get" || kind != "event" && topic =~ "*.get"'
    assert tap.attached == [{"filter": f'kind == "request" && ({by_topic} || id == 9)', "payload": True}]
    assert [(line["id"], line["lost"]) for line in shown] == [(2, 4)]
    assert (summary["matched"], summary["shown"], summary["dropped"]) == (5, 1, 4)
    assert "1 messages did not match because their body was not captured" in result.stderr


def test_count_and_sample_apply_to_real_matches(covey: Any, bus: Any) -> None:
    batches = [[record(n, cause="", body=pack(n % 2)) for n in range(10)] for _ in range(4)]
    tap = FakeTap(*batches).put_on(bus)
    _, summary = lines(covey("tap", "body == 1", "--sample", "1/2", "--count", "1"))
    assert "sample" not in tap.attached[0]
    assert summary == {
        "passed": 100,
        "matched": 11,
        "shown": 1,
        "dropped": 0,
        "undecodable": 0,
        "sampled_out": 10,
        "unread": 9,
    }


def test_pairs_are_selected_by_the_body_of_the_request(tmp_path: Path, covey: Any) -> None:
    reply = {"kind": "reply", "source": "registry@1", "destination": "client-1@1", "body": pack(b"\xff")}
    records = [record(1, body=pack(1)), record(2, body=pack(2)), record(1, **reply), record(2, **reply)]
    shown, summary = lines(
        covey("tap", "read", write_recording(tmp_path / "a", records), "body == 2", "--pairs", "--payload")
    )
    assert [(line["id"], line["answer"], line["binary"]) for line in shown] == [(2, "reply", {"/answer_body": "hex"})]
    assert summary["matched"] == summary["shown"] == 2


def test_bytes_are_distinguished_from_text(covey: Any, bus: Any) -> None:
    bodies = [b"\x82\xff", "82 ff", {"a/b": [b"hi", "hi"]}]
    FakeTap([record(body=pack(body)) for body in bodies]).put_on(bus)
    shown, _ = lines(covey("tap", "--payload"))
    assert [(line["body"], line.get("binary")) for line in shown] == [
        ("82 ff", {"/body": "hex"}),
        ("82 ff", None),
        ({"a/b": ["hi", "hi"]}, {"/body/a~1b/0": "utf-8"}),
    ]


@pytest.mark.parametrize("view", [[], ["--pairs"], ["--trace", "a\nb\x9b\u202e\r"]])
def test_control_characters_are_escaped_in_every_field(view: list[str], tmp_path: Path, covey: Any) -> None:
    control_characters = "a\nb\x9b\u202e\r"
    fields = dict.fromkeys(("source", "destination", "topic", "cause"), control_characters)
    file = write_recording(
        tmp_path / "a",
        [record(1, body=pack({control_characters: [control_characters, control_characters.encode()]}), **fields)],
    )
    head, body, _ = covey("tap", "read", file, "--payload", "-o", "table", *view).stdout.splitlines()
    fields_shown = 3 if "--trace" in view else 4  # A trace does not repeat its id.
    assert (head.count("a\\nb\\x9b\\u202e\\x0d"), body.count("a\\nb\\x9b\\u202e\\x0d")) == (fields_shown, 3)


@pytest.mark.parametrize("size", ["0B", "2GiB", "lots"])
def test_the_buffer_is_bounded(size: str, covey: Any) -> None:
    result = covey("tap", "--buffer", size)
    assert result.exit_code == 2 and "1kB to 1GiB" in result.stderr


@pytest.mark.skipif(not shutil.which("mergecap"), reason="needs Wireshark's mergecap")
@pytest.mark.parametrize("options", [[], ["-a"], ["-I", "none"]])
def test_merged_recordings_are_read(options: list[str], tmp_path: Path, covey: Any) -> None:
    event = {"kind": "event", "body": pack(1)}
    parts = [
        write_recording(tmp_path / str(n), [record(n, source=f"app@{node}", lost=n, **event)], node)
        for n, node in enumerate([1, 2, 1], 1)
    ]
    merged = str(tmp_path / "merged.pcapng")
    subprocess.run(["mergecap", *options, "-w", merged, *parts], check=True, capture_output=True)
    result = covey("tap", "read", merged)
    messages = sorted((line["id"], line["node"], line["direction"], line["at"]) for line in lines(result)[0])
    assert messages == [(n, node, "in", "2023-11-14T22:13:20.250000Z") for n, node in enumerate([1, 2, 1], 1)]
    assert "6 messages are missing" in result.stderr
    played = covey("tap", "play", merged, "--from", "n3")
    assert json.loads(played.stdout.splitlines()[0])["source"] == "app@2"
