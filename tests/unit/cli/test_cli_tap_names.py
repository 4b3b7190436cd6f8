"""`covey tap` names nodes in its text, live and from recordings, and its filters accept the names."""

from pathlib import Path
from typing import Any

import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.cli.tap.sources import capture
from support.bus.fake_tap import FakeTap, lines, record
from support.bus.samples import NAMES, node_row, tap_state
from support.nodes.output_schema import check

RELEASED_RECORDINGS = sorted(Path(__file__).parents[2].glob("upgrade/fixtures/*/recording.pcapng"))
REQUEST = record(1, node=3, source="client-1@3", destination="shop@2")
REPLY = REQUEST | {"kind": "reply", "source": "shop@2", "destination": "client-1@3"}


@pytest.fixture(params=["live", "recorded"])
def command(request: pytest.FixtureRequest, bus: Any, tmp_path: Path) -> list[str]:
    """Return the command that shows a call from n2 to n3, as the broker of n2 saw it."""
    if request.param == "live":
        bus.responses["dcm", "node_ls"] = [node_row(number) for number in NAMES]
        FakeTap([REQUEST, REPLY]).put_on(bus)
        return ["tap", "--node", "n2"]
    return ["tap", "read", write_recording(tmp_path, REQUEST, REPLY)]


def write_recording(directory: Path, *records: dict[str, Any]) -> str:
    segments = Segments(directory / "a.pcapng")
    segments.open({3: tap_state(3)})
    for fields in records:
        segments.write(Record(**fields))
    segments.close()
    return str(segments.paths[0])


@pytest.mark.parametrize(
    ("view", "text"),
    [
        ([], " n2 in  req  client-1@n2 > shop@n3  get "),
        (["--pairs"], " n2 in  client-1@n2 > shop@n3  get  ok "),
        (["--trace", "abc"], " n2 in  client-1@n2 > shop@n3  get  ok "),
    ],
)
def test_text_names_the_nodes(covey: Any, command: list[str], view: list[str], text: str) -> None:
    assert text in covey(*command, *view, "-o", "table").stdout.splitlines()[0]


def test_json_keeps_the_numbers_and_adds_names(covey: Any, command: list[str]) -> None:
    words = [*command, "--trace", "abc", "-o", "json"]
    result = covey(*words)
    check(words, result.stdout)
    (step,), _ = lines(result)
    assert (step["node"], step["source"], step["to"], step["nodes"]) == (3, "client-1@3", "shop@2", [3])
    assert (step["node_name"], step["node_names"]) == ("n2", ["n2"])


def test_a_node_without_a_known_name_is_shown_by_its_number(covey: Any, bus: Any) -> None:
    FakeTap([REQUEST]).put_on(bus)
    del bus.responses["bus", "tap_names"]
    result = covey("tap", "--node", "3", "-o", "table")
    assert " #3 in  req  client-1@3 > shop@2 " in result.stdout


def test_a_node_that_is_added_during_a_tap_gets_its_name(covey: Any, bus: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capture, "NAMES_INTERVAL_SECONDS", 0.0)
    tap = FakeTap([record(1, source="dcm@4")], [record(2, source="dcm@4")]).put_on(bus)
    bus.responses["bus", "tap_names"] = lambda: NAMES | {4: "db"} if tap.fetched else NAMES
    first, second, _ = covey("tap", "-o", "table").stdout.splitlines()
    assert "dcm@4 " in first and "dcm@db " in second


@pytest.mark.parametrize(
    ("words", "ids"),
    [
        (["--source", "*@n2"], [3]),
        (["--source", "*@2"], [2]),
        (["--source", "*@n[12]"], [1, 3]),
        (["--destination", "shop@n3"], [1, 2]),
        (['source == "dcm@n3"'], [2]),
        (['"dcm@n3" != source'], [1, 3]),
        (['source in ["dcm@n1", "dcm@n2"]'], [1, 3]),
        (['!(source like "%@n2") && id > 1'], [2]),
        (['source == "dcm@n2" || body.level > 1'], [3]),
        (['source == "dcm@n9"'], []),
    ],
)
def test_a_filter_takes_names_and_numbers(covey: Any, tmp_path: Path, words: list[str], ids: list[int]) -> None:
    destinations = {1: "shop@n3", 2: "shop@2", 3: "shop@3"}  # A caller may address a node by its name.
    records = [record(n, node=3, source=f"dcm@{n}", destination=to) for n, to in destinations.items()]
    shown, _ = lines(covey("tap", "read", write_recording(tmp_path, *records), *words))
    assert [line["id"] for line in shown] == ids


def test_a_broker_gets_a_filter_with_numbers(covey: Any, bus: Any) -> None:
    """Brokers of every release can therefore evaluate it."""
    tap = FakeTap().put_on(bus)
    covey("tap", "--source", "*@n2", "--kind", "event")
    assert tap.attached[0]["filter"] == 'kind == "event" && (source =~ "*@n2" || source =~ "*@3")'


def test_replay_selects_and_names_a_recorded_node(covey: Any, tmp_path: Path) -> None:
    event = record(0, node=3, kind="event", source="app@3", destination="", body=b"\x01", size=1)
    file = write_recording(tmp_path, event)
    assert " n2 in  evt  app@n2 " in covey("tap", "play", file, "--from", "n2", "-o", "table").stdout
    assert "recorded nodes: n2\n" in covey("tap", "play", file, "--from", "n3").stderr


@pytest.mark.parametrize("file", RELEASED_RECORDINGS, ids=lambda file: file.parent.name)
def test_a_recording_of_a_release_has_names(covey: Any, file: Path) -> None:
    shown, _ = lines(covey("tap", "read", str(file)))
    assert {line["node_name"] for line in shown} == {"n1"}
