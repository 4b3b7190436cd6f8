"""The RPC methods that read the audit log and the node log."""

import asyncio
import json
import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.node_log import LogFile
from covey.components.management.diagnostics.support.handlers import LogHandlers, read_log_lines
from covey.errors import BadArguments, BadExpression


def query_audit(log: AuditLog, **arguments: Any) -> dict[str, Any]:
    handlers = LogHandlers(SimpleNamespace(audit_log=log))  # type: ignore[arg-type]
    return asyncio.run(handlers.log_audit(**arguments))


@pytest.fixture
def log(tmp_path: Path) -> AuditLog:
    times = iter(f"2026-01-01T00:00:0{second}.000Z" for second in range(9))
    log = AuditLog(tmp_path / "audit.log", clock=lambda: next(times))
    log.append("client-1", 0, "node_define", "done", name="n2")
    log.append("client-2", 1000, "node_undefine", "core.refused", number=2)
    log.append("dcm", None, "local_refreshed", "done")
    return log


def test_the_last_entries_come_oldest_first(log: AuditLog) -> None:
    result = query_audit(log, last=2)
    assert [entry.what for entry in result.entries] == ["node_undefine", "local_refreshed"]
    first = msgspec.to_builtins(result.entries[0])
    assert first["with"] == {"number": 2}
    assert "previous" not in first
    assert result.breaks == []


@pytest.mark.parametrize(
    ("select", "expected"),
    [
        ('outcome != "done"', ["node_undefine"]),
        ('what =~ "node_*" && uid == 0', ["node_define"]),
        ("uid >= 0", ["node_define", "node_undefine"]),
        ('at > "2026-01-01T00:00:01Z"', ["local_refreshed"]),
    ],
)
def test_a_filter_selects_the_matching_entries(log: AuditLog, select: str, expected: list[str]) -> None:
    assert [entry.what for entry in query_audit(log, select=select).entries] == expected


def test_bad_arguments_are_refused(log: AuditLog) -> None:
    with pytest.raises(BadExpression, match="outcom"):
        query_audit(log, select='outcom == "done"')
    for last in (0, 1001):
        with pytest.raises(BadArguments):
            query_audit(log, last=last)


def test_a_changed_line_is_reported_and_an_invalid_one_is_skipped(log: AuditLog) -> None:
    path = log.files()[0]
    lines = path.read_text().splitlines()
    lines[1] = json.dumps({**json.loads(lines[1]), "outcome": "done"})
    path.write_text("\n".join([*lines, "7", ""]))
    result = query_audit(log)
    assert len(result.entries) == 3
    assert [(entry.file, entry.line) for entry in result.breaks] == [("audit.log", 3), ("audit.log", 4)]


def test_a_node_that_wrote_nothing_has_an_empty_log(tmp_path: Path) -> None:
    assert msgspec.to_builtins(query_audit(AuditLog(tmp_path / "audit.log"))) == {"entries": [], "breaks": []}


def test_lines_are_selected_by_level_and_expression(tmp_path: Path) -> None:
    file = tmp_path / "node.log"
    handler = LogFile(file, "registry")
    for level, message in ((logging.INFO, "up"), (logging.WARNING, "slow"), (logging.ERROR, "gone")):
        handler.handle(logging.LogRecord("covey", level, "", 0, message, (), None))
    handler.close()
    assert [entry.message for entry in read_log_lines(file, level="warning").lines] == ["slow", "gone"]
    assert [entry.message for entry in read_log_lines(file, 'message =~ "*o*" && level != "error"').lines] == ["slow"]
    for wrong in ({"level": "loud"}, {"last": 0}):
        with pytest.raises(BadArguments):
            read_log_lines(file, **wrong)  # type: ignore[arg-type]  # on purpose
