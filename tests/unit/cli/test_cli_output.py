"""Output formats: the envelope, tables, streams and the escaping of control characters."""

import json
import sys
from datetime import datetime
from typing import Any

import pytest
import yaml
from covey.bus.text.display_units import format_quantity
from covey.cli.core import output
from covey.cli.core.options import Settings
from covey.cli.core.output import (
    Envelope,
    Fields,
    Stream,
    Table,
    align_table,
    format_cell,
    print_blocks,
    print_result,
    to_plain,
)
from support.status import cluster_status, node_status


def test_json_output_has_an_envelope(covey, bus) -> None:
    bus.responses["dcm", "cluster_status"] = cluster_status()
    envelope = json.loads(covey("node", "ls", "-o", "json").stdout)
    assert list(envelope) == ["schema", "generated_at", "cluster", "node", "data", "warnings"]
    assert envelope["schema"] == "covey/node.ls/1"
    assert datetime.fromisoformat(envelope["generated_at"]).tzinfo is not None
    assert envelope["cluster"] == {"name": "lab", "id": "cluster-1"}
    assert envelope["node"] == {"number": 1, "name": "n1", "id": "id-1"}
    assert envelope["warnings"] == []


def test_yaml_output_has_the_same_envelope(covey, bus) -> None:
    node = node_status(2, "offline", name="no")
    bus.responses["dcm", "cluster_status"] = cluster_status([node])
    envelope = yaml.safe_load(covey("node", "ls", "-o", "yaml").stdout)
    assert envelope["schema"] == "covey/node.ls/1"
    assert envelope["data"] == [node | {"version": None}]


def test_offline_commands_have_no_cluster(covey) -> None:
    envelope = json.loads(covey("version", "-o", "json").stdout)
    assert (envelope["schema"], envelope["cluster"], envelope["node"]) == ("covey/version/1", None, None)
    assert envelope["data"]["covey"]


def test_tables_in_a_pipe_are_aligned() -> None:
    table = Table(("name", "size"), [("a", 1), ("longer", None), ("b", 2.5)])
    assert align_table(table) == ["NAME    SIZE", "a       1", "longer  -", "b       2.5"]


def test_empty_table_prints_its_placeholder(capsys: pytest.CaptureFixture[str]) -> None:
    print_blocks([Table(("name",), [], "no nodes"), Fields([("a", True), ("long", [1, 2])]), "end"])
    assert capsys.readouterr().out == "no nodes\na     yes\nlong  1, 2\nend\n"


def test_a_terminal_gets_rich_tables(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_blocks([Table(("state", "name"), [("online", "[bold]n1[/bold]")])])
    out = capsys.readouterr().out
    assert "STATE" in out
    assert "[bold]n1[/bold]" in out  # Rich markup is printed literally.


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (None, "-"),
        ("", "-"),
        (False, "no"),
        ([], "-"),
        ({"a": 1, "b": None}, "a=1, b=-"),
        (b"text", "text"),
        (b"\xff\x00", "ff 00"),
        (1234567.891, "1.23457e+06"),
        ("bell\x07 \x1b[2Jgone", "bell\x07 \x1b[2Jgone"),
    ],
)
def test_format_cell_renders_each_type(value: Any, expected: str) -> None:
    assert format_cell(value) == expected


def test_a_terminal_gets_escapes_and_valid_json(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    control_characters = "\x1b\r\x7f\x9b\u202e"
    output.print_blocks(
        [
            control_characters,
            output.Fields([(control_characters, control_characters)]),
            output.Table(("a",), [], control_characters),
            output.to_json([control_characters]),
        ]
    )
    *lines, as_json = capsys.readouterr().out.splitlines()
    expected = "\\x1b\\x0d\\x7f\\x9b\\u202e"
    assert lines == [expected, f"{expected}  {expected}", expected]
    assert as_json.isprintable() and json.loads(as_json) == [control_characters]


def test_to_plain_makes_any_value_valid_json() -> None:
    value = {"b": b"\xff", "nan": float("nan"), 3: {2, 1}, "t": (1, 2)}
    assert json.loads(json.dumps(to_plain(value), allow_nan=False)) == {
        "b": "ff",
        "nan": None,
        "3": [1, 2],
        "t": [1, 2],
    }


def test_warnings_appear_in_text_and_json(capsys: pytest.CaptureFixture[str]) -> None:
    envelope = Envelope("x.y", warnings=["old"])
    print_result(envelope, 1, ["one"], Settings())
    assert capsys.readouterr() == ("one\n", "warning: old\n")
    print_result(envelope, 1, ["one"], Settings(output="json"))
    assert json.loads(capsys.readouterr().out)["warnings"] == ["old"]


@pytest.mark.parametrize(
    ("output", "terminal", "expected"),
    [
        (None, False, '{"a": 1}\n'),
        (None, True, "text\n"),
        ("json", True, '{"a": 1}\n'),
        ("table", False, "text\n"),
        ("yaml", False, "---\na: 1\n"),
    ],
)
def test_stream_format_depends_on_option_and_terminal(
    output: str | None, terminal: bool, expected: str, capsys: pytest.CaptureFixture[str], monkeypatch: Any
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    Stream(Settings(output=output)).line({"a": 1}, "text")
    assert capsys.readouterr().out == expected


def test_very_wide_table_is_printed_row_by_row(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "40")
    columns = [f"attribute{number}" for number in range(9)]
    print_blocks([Table(columns, [tuple(range(9)), tuple(range(9, 18))])])
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "attribute0  0"
    assert lines[9:11] == ["", "attribute0  9"]


def test_narrow_terminal_hides_low_priority_columns(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "40")
    row = ("x", "a" * 12, "b" * 12, "c" * 12)
    print_blocks([Table(("key", "One", "Two", "Three"), [row], literal=True, fit=(2, 1, 3), more="--columns shows it")])
    out, error = capsys.readouterr()
    assert all(name in out for name in ("key", "One", "Two", "bbb", "aaa"))
    assert "Three" not in out
    assert error == "columns hidden to fit the terminal: Three (--columns shows it)\n"


@pytest.mark.parametrize("has_details", [False, True])
def test_a_narrow_terminal_keeps_timestamps_and_details_whole(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, has_details: bool
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "40")
    row = ("2026-01-02T03:04:05.678Z", "apply", "a=1 " * 12 + "z=2")
    print_blocks([Table(("at", "what", "with"), [row], has_details=has_details)])
    output = capsys.readouterr().out
    assert {row[0], "apply", "z=2"} <= set(output.split())
    assert ("\n    a=1" in output) == has_details


def test_a_pipe_gets_every_column() -> None:
    assert align_table(Table(("key", "One"), [("x", "a" * 200)], literal=True, fit=(1,)))[0] == "key  One"


def test_last_column_is_truncated_not_wrapped(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "40")
    print_blocks([Table(("key", "value"), [("k" * 8, "v" * 50)], cut=True)])
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 2
    assert lines[1] == "k" * 8 + "  " + "v" * 29 + "…"


@pytest.mark.parametrize(
    ("value", "unit", "kind", "expected"),
    [
        (0, "By", "uint64", "0 B"),
        (1500, "By", "uint64", "1500 B"),
        (65536, "By", "uint64", "64 KiB"),
        (1023 * 1024 + 512, "By", "uint64", "1024 KiB"),
        (270553174016, "By", "uint64", "252 GiB"),
        (2**64 - 1, "By", "uint64", "16 EiB"),
        (10_000_000_000, "bit/s", "uint64", "10 Gbit/s"),
        (0.25, None, "duration", "0.25s"),
        (7021.28, None, "duration", "1h57m"),
        (3600, None, "duration", "1h"),
        (90061, None, "duration", "1d1h"),
        (41, "Cel", "float64", 41),
        (None, "By", "uint64", None),
        (True, None, "bool", True),
    ],
)
def test_format_quantity_uses_readable_units(value: Any, unit: str | None, kind: str, expected: Any) -> None:
    assert format_quantity(value, unit, kind) == expected
