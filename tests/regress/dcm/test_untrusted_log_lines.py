"""Text from untrusted users, in command lines or in the audit log, can neither stall a node nor hide entries."""

import subprocess
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.interfaces.plugins import AuditEntries
from covey.components.management.diagnostics.support.handlers import _read_audit_log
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
    b'{"at": "x", "who": "x", "uid": 99999999999999999999, "what": "x", "outcome": "done", "previous": ""}',
    b"[" * 100_000,
    b"\xff\xfe",
]


def test_matching_a_hostile_command_line_does_not_backtrack() -> None:
    hostile: Any = SimpleNamespace(command="abcdefg " * 512)
    assert not process.Watch(command="*a*b*c*d*e*f*g*a*b*c*d*e*f*gh").matcher()(hostile)


@pytest.mark.parametrize("pattern", [r"python3 .*web\.py", "^sh", "sleep 42$"])
def test_a_regular_expression_is_refused_as_a_command_pattern(pattern: str) -> None:
    with pytest.raises(ValidationError, match="looks like a regular expression; expected a shell pattern"):
        process.ProcessOptions.model_validate({"watch": {"a": {"command": pattern}}})


def test_only_the_beginning_of_a_command_line_is_read() -> None:
    with subprocess.Popen(["sh", "-c", "echo; read line", "x" * 100_000], stdin=PIPE, stdout=PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        assert len(ProcessEntry(child.pid).command) == MAX_COMMAND_LENGTH


@pytest.mark.parametrize("line", HOSTILE, ids=range(len(HOSTILE)))
def test_an_invalid_audit_line_hides_no_entry(line: bytes, tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    AuditLog(path).append("n1", 0, "node_define", "done")
    path.write_bytes(path.read_bytes() + line + b"\n")
    AuditLog(path).append("n1", 0, "node_undefine", "done")
    result = _read_audit_log(AuditLog(path), "", 10)
    assert [item.what for item in result.entries] == ["node_define", "audit.damaged", "node_undefine"]
    assert [item.line for item in result.breaks] == [2]


def test_an_audit_line_with_a_boolean_user_hides_no_entry(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    AuditLog(path).append("n1", 1, "node_define", "done")
    path.write_bytes(path.read_bytes().replace(b'"uid": 1', b'"uid": true'))
    sent = msgspec.msgpack.encode(_read_audit_log(AuditLog(path), "", 10))
    assert [item.what for item in msgspec.msgpack.decode(sent, type=AuditEntries).entries] == ["node_define"]


def test_a_number_with_too_many_digits_gets_a_plain_error() -> None:
    with pytest.raises(ValueError, match=r"^a number has too many digits$"):
        parse_json_object('{"Count": ' + "9" * 30_000 + "}")
