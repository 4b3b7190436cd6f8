"""What strangers write froze a node or hid its audit log.

A regular expression with several repeats took for ever on the command line of any user's process, and with it
everything of a node in one process. A line in the audit log that was no entry was a bug met, and nothing was shown.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace
from typing import Any

import pytest
from covey.components.dcm.rpc.logs import _read_audit_log
from covey.components.dcm.storage.audit_log import AuditLog
from covey.controllers.builtin import process
from covey.controllers.builtin.exec.formats import parse_json_object
from covey.controllers.builtin.process.table import MAX_COMMAND_LENGTH, ProcessEntry
from pydantic import ValidationError

HOSTILE = [
    b"null",
    b"[1]",
    b'{"a": 1}',
    b'{"at": 5, "who": "x", "what": [], "outcome": "done", "previous": ""}',
    b'{"at": "x", "who": "x", "what": "x", "outcome": "\\ud800", "previous": ""}',
    b'{"at": "x", "who": "x", "uid": "root", "what": "x", "outcome": "done", "previous": ""}',
    b'{"at": "x", "who": "x", "what": "x", "outcome": "done", "with": [1], "previous": ""}',
    b"[" * 100_000,
    b"\xff\xfe",
]


def test_no_command_line_takes_long_to_look_at() -> None:
    stranger: Any = SimpleNamespace(command="abcdefg " * 512)
    assert not process.Watch(command="*a*b*c*d*e*f*g*a*b*c*d*e*f*gh").matcher()(stranger)


@pytest.mark.parametrize("pattern", [r"python3 .*web\.py", "^sh", "sleep 42$"])
def test_who_writes_a_regular_expression_is_told(pattern: str) -> None:
    with pytest.raises(ValidationError, match="looks like a regular expression; expected a shell pattern"):
        process.ProcessOptions.model_validate({"watch": {"a": {"command": pattern}}})


def test_only_the_beginning_of_a_command_line_is_looked_at() -> None:
    with subprocess.Popen(["sh", "-c", "echo; read line", "x" * 100_000], stdin=PIPE, stdout=PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        assert len(ProcessEntry(child.pid).command) == MAX_COMMAND_LENGTH


@pytest.mark.parametrize("line", HOSTILE, ids=range(len(HOSTILE)))
def test_a_line_that_is_no_entry_hides_no_other(line: bytes, tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    AuditLog(path).append("n1", 0, "node_define", "done")
    path.write_bytes(path.read_bytes() + line + b"\n")
    AuditLog(path).append("n1", 0, "node_undefine", "done")
    told = _read_audit_log(AuditLog(path), "", 10)
    assert [one["what"] for one in told["entries"]] == ["node_define", "audit.damaged", "node_undefine"]
    assert [one["line"] for one in told["breaks"]] == [2]


def test_a_number_without_an_end_is_told_plainly() -> None:
    with pytest.raises(ValueError, match=r"^a number has too many digits$"):
        parse_json_object('{"Count": ' + "9" * 30_000 + "}")
