"""`covey log` reads the logs of one node or of all nodes, and names the nodes that it skipped."""

import json
import logging
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.text.trace_ids import short_trace_id
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.node_log import LogFile
from covey.components.management.diagnostics.support.handlers import read_log_lines
from covey.errors import Denied, Refused
from support.status import node_status

FIRST_ENTRY = {"at": "2026-01-01T00:00:00.000Z", "who": "client-1", "uid": 0, "what": "node_define", "outcome": "done"}
LATER_ENTRY = {
    **FIRST_ENTRY,
    "at": "2026-01-01T00:00:05.000Z",
    "what": "node_move",
    "with": {"to": "b", "forced": None},
}
NODES = [node_status(1), node_status(2, "offline", name="db"), node_status(3, name="web")]


def test_audit_passes_filters_and_prints_entries(bus: Any, covey: Any) -> None:
    bus.responses["dcm", "log_audit"] = {"entries": [FIRST_ENTRY, LATER_ENTRY], "breaks": []}
    result = covey("log", "audit", "-s", 'outcome == "done"', "--last", "7")
    assert result.exit_code == 0
    assert "node_move" in result.stdout
    assert "to=b" in result.stdout
    assert "forced" not in result.stdout
    assert bus.calls == [("dcm", "log_audit", {"select": 'outcome == "done"', "last": 7})]


def test_audit_of_all_nodes_merges_by_time_and_names_skipped_nodes(bus: Any, covey: Any) -> None:
    logs = iter(([LATER_ENTRY], [FIRST_ENTRY]))
    bus.responses["dcm", "node_ls"] = NODES
    bus.responses["dcm", "log_audit"] = lambda **_: {
        "entries": next(logs),
        "breaks": [{"file": "audit.log", "line": 2, "reason": "it was changed"}],
    }
    result = covey("log", "audit", "--node", "all", "-o", "json")
    envelope = json.loads(result.stdout)
    assert [(entry["node"], entry["node_name"], entry["what"]) for entry in envelope["data"]] == [
        (3, "web", "node_define"),
        (1, "n1", "node_move"),
    ]
    assert envelope["warnings"] == [
        "skipped because not online: db",
        "node n1: audit.log, line 2: it was changed",
        "node web: audit.log, line 2: it was changed",
    ]


def test_audit_without_operator_role_is_refused(bus: Any, covey: Any) -> None:
    bus.responses["dcm", "log_audit"] = Refused("dcm.audit needs the role operator")
    result = covey("log", "audit")
    assert result.exit_code == 5
    assert "operator" in result.stderr


LOG_LINE = {"at": "2026-01-01T00:00:00.000Z", "component": "dcm", "level": "error", "message": "no", "logger": "covey"}


def test_show_prints_lines_with_indented_tracebacks(bus: Any, covey: Any) -> None:
    bus.responses["dcm", "log_show"] = {"lines": [{**LOG_LINE, "trace": "first\nsecond\n"}], "next": "7:1"}
    result = covey("log", "show", "--level", "warning", "--last", "7")
    assert result.stdout.splitlines() == ["2026-01-01T00:00:00.000Z n1 dcm error: no", "    first", "    second"]
    assert bus.calls == [("dcm", "log_show", {"select": "", "level": "warning", "last": 7, "after": ""})]


def test_a_node_that_is_given_by_number_is_shown_by_name(bus: Any, covey: Any) -> None:
    bus.responses["dcm", "node_ls"] = NODES
    bus.responses["dcm", "log_show"] = {"lines": [LOG_LINE], "next": "7:1"}
    assert covey("log", "show", "--node", "3").stdout == "2026-01-01T00:00:00.000Z web dcm error: no\n"
    assert bus.options[-1]["node"] == 3


@pytest.mark.slow
def test_follow_continues_from_the_cursor_until_an_error(bus: Any, covey: Any) -> None:
    pages = iter(({"lines": [LOG_LINE], "next": "7:1"}, {"lines": [{**LOG_LINE, "message": "more"}], "next": "7:2"}))

    def next_page(**_: Any) -> dict[str, Any]:
        page = next(pages, None)
        if page is None:
            raise Refused("it ends")
        return page

    bus.responses["dcm", "log_show"] = next_page
    result = covey("log", "show", "-f", "-o", "json")
    assert [json.loads(line).get("message") for line in result.stdout.splitlines()] == ["no", "more", None]
    assert [call[2]["after"] for call in bus.calls] == ["", "7:1", "7:2"]


def test_show_reads_the_file_of_a_stopped_node(covey: Any, tmp_path: Path) -> None:
    refused = covey("--state", str(tmp_path), "log", "show")
    assert refused.exit_code == 9
    handler = LogFile(Layout(tmp_path).node_log, "dcm")
    handler.handle(logging.LogRecord("covey", logging.ERROR, "", 0, "the end", (), None))
    handler.close()
    result = covey("--state", str(tmp_path), "log", "show")
    assert result.exit_code == 0
    assert "dcm error: the end" in result.stdout and "is not running" in result.stderr
    assert covey("--state", str(tmp_path), "log", "show", "--node", "2").exit_code == 9


def test_logged_text_cannot_begin_a_line_or_control_the_terminal(bus: Any, covey: Any) -> None:
    forged = "a\n2026-01-01 forged\r2026-01-01 forged\x1b[2J"
    bus.responses["dcm", "log_show"] = {"lines": [{**LOG_LINE, "message": forged, "trace": forged}], "next": "7:1"}
    first, *others = covey("log", "show", color=True).stdout.splitlines()
    assert first.endswith(r"error: a\n2026-01-01 forged\x0d2026-01-01 forged\x1b[2J")
    assert others == ["    a", "    2026-01-01 forged", r"    2026-01-01 forged\x1b[2J"]


def test_plugin_why_adds_recent_errors_if_the_log_may_be_read(bus: Any, covey: Any, tmp_path: Path) -> None:
    with closing(LogFile(tmp_path / "log", "controllers")) as file:
        for message in ("controller gpu: no driver", "controller gpu2: no fan"):
            file.handle(logging.LogRecord("covey", logging.WARNING, "", 0, message, (), None))
    row = {"name": "gpu", "group": "covey.controllers", "package": "gpu", "version": "1", "state": "running"}
    bus.responses["dcm", "plugin_why"] = row | {"classes": [], "reason": "", "story": []}
    bus.responses["dcm", "log_show"] = lambda **query: msgspec.to_builtins(read_log_lines(tmp_path / "log", **query))
    assert covey("plugin", "why", "gpu").stdout.endswith("warning: controller gpu: no driver\n")
    assert len(json.loads(covey("plugin", "why", "gpu", "-o", "json").stdout)["data"]["recent_errors"]) == 1

    bus.responses["dcm", "log_show"] = Denied("dcm.log_show needs the role operator")
    result = covey("plugin", "why", "gpu")
    assert result.exit_code == 0 and "running" in result.stdout and "needs the role operator" in result.stderr


@pytest.mark.parametrize("shorten", [str, short_trace_id])
def test_both_forms_of_a_trace_id_select_its_entries(bus: Any, covey: Any, tmp_path: Path, shorten: Any) -> None:
    fields = {"at": "2027-01-01T00:00:00Z", "component": "dcm", "level": "info", "logger": "covey"}
    entries = [fields | {"message": cause, "cause": cause} for cause in ("a@1#1", "b@1#1")]
    (tmp_path / "log").write_text("".join(json.dumps(each) + "\n" for each in [*entries, fields | {"message": "none"}]))
    bus.responses["dcm", "log_show"] = lambda **query: msgspec.to_builtins(read_log_lines(tmp_path / "log", **query))
    wanted = shorten("a@1#1")
    for select, cause in (f'cause == "{wanted}"', "a@1#1"), (f"cause != '{wanted}'", "b@1#1"):
        (line,) = covey("log", "show", "-s", select).stdout.splitlines()
        assert line.endswith(f"{cause} (trace {short_trace_id(cause)})")
