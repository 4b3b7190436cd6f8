"""The audit log is complete, hash-chained and bounded."""

import itertools
from pathlib import Path

import pytest
from covey.components.dcm.storage.audit_log import AuditLog


def log_at(path: Path, **settings: int) -> AuditLog:
    counter = itertools.count()
    return AuditLog(path / "audit.log", clock=lambda: f"2026-01-01T00:00:{next(counter):02}Z", **settings)


def test_an_entry_records_the_actor_action_time_and_outcome(tmp_path: Path) -> None:
    log = log_at(tmp_path)
    log.append("client-5@1", 1000, "node_define", "done", address="127.1.0.2:7400")
    (entry,) = log.entries()
    assert entry["at"] == "2026-01-01T00:00:00Z"
    assert (entry["who"], entry["uid"], entry["what"], entry["outcome"]) == ("client-5@1", 1000, "node_define", "done")
    assert entry["with"] == {"address": "127.1.0.2:7400"}


def test_the_chain_continues_after_a_restart(tmp_path: Path) -> None:
    log_at(tmp_path).append("a", None, "one", "done")
    log_at(tmp_path).append("a", None, "two", "done")
    assert log_at(tmp_path).verify() == []
    assert [entry["what"] for entry in log_at(tmp_path).entries()] == ["one", "two"]


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (lambda lines: [lines[0], lines[1].replace(b"two", b"TWO"), *lines[2:]], 3),
        (lambda lines: [lines[0], *lines[2:]], 2),
        (lambda lines: [lines[0], lines[2], lines[1], lines[3]], 2),
        (lambda lines: [lines[0], lines[1][:20] + b"\n", *lines[2:]], 2),
    ],
    ids=["changed", "removed", "moved", "cut"],
)
def test_verify_detects_a_tampered_line(tmp_path: Path, change: object, line: int) -> None:
    log = log_at(tmp_path)
    for what in ("one", "two", "three", "four"):
        log.append("a", None, what, "done")
    path = tmp_path / "audit.log"
    path.write_bytes(b"".join(change(path.read_bytes().splitlines(keepends=True))))  # type: ignore[operator]
    assert log.verify()[0][:2] == (path, line)


def test_a_line_truncated_by_a_crash_stays_and_is_reported(tmp_path: Path) -> None:
    log = log_at(tmp_path)
    log.append("a", None, "one", "done")
    log.append("a", None, "two", "done")
    path = tmp_path / "audit.log"
    path.write_bytes(path.read_bytes()[:-30])
    reopened = log_at(tmp_path)
    reopened.append("a", None, "three", "done")
    assert [entry["what"] for entry in reopened.entries()] == ["one", "audit.damaged", "three"]
    assert [chain_break.line for chain_break in reopened.verify()] == [2]
    assert next(entry for entry in reopened.entries() if entry["what"] == "audit.damaged")["with"]["line"] == 2


def test_rotation_bounds_the_size_and_keeps_the_chain(tmp_path: Path) -> None:
    log = log_at(tmp_path, max_bytes=2000, rotated_files=3)
    for number in range(100):
        log.append("a", None, f"entry {number}", "done")
    assert len(list(tmp_path.iterdir())) == 4
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 4 * 2300
    assert log.verify() == []
    retained = [entry["what"] for entry in log.entries()]
    assert retained == [f"entry {number}" for number in range(100 - len(retained), 100)]


def test_a_write_error_is_raised_and_leaves_the_chain_intact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = log_at(tmp_path)
    log.append("a", None, "one", "done")
    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", lambda _: (_ for _ in ()).throw(OSError("no space left")))
        with pytest.raises(OSError, match="no space"):
            log.append("a", None, "two", "done")
    log.append("a", None, "three", "done")
    assert log.verify() == []
