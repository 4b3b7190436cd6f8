"""Which WAL files a new PostgreSQL primary inherits, and which history files only reserve a number."""

import os
from pathlib import Path

import pytest
from covey.controllers.builtin.postgresql.backlog import Backlog, describe_gaps
from covey.controllers.builtin.postgresql.directory import PLACEHOLDER, DataDirectory
from covey.controllers.builtin.postgresql.wal import Log, history_name

SEGMENT_BYTES = 16 << 20

HISTORY = b"1\t0/FE000100\tpromoted\n\n2\t1/2000000\tpromoted\n\n4\t1/2000F00\tpromoted\n"
"""That of timeline 5. Timeline 2 ends exactly with a segment, 3 was skipped, and 4 has not filled a segment."""

LOG = Log([], SEGMENT_BYTES, lambda *_: HISTORY)


def segment(timeline: int, number: int) -> str:
    return f"{timeline:08X}{number >> 8:08X}{number & 0xFF:08X}"


SECOND = [segment(2, number) for number in range(0xFE, 0x102)]


@pytest.mark.parametrize(
    ("current", "files", "inherited"),
    [
        (segment(1, 0xFD), [], [segment(1, 0xFD), history_name(2), *SECOND, history_name(4)]),
        (segment(1, 0x105), [], [history_name(2), *SECOND, history_name(4)]),
        (SECOND[3], [SECOND[0], SECOND[3]], [SECOND[0], SECOND[3], history_name(4)]),
        (segment(4, 0x102), [], []),
        (segment(4, 0x102), [segment(1, 7), history_name(2)], [segment(1, 7), history_name(2)]),
        (segment(4, 0x102), [segment(1, 0xFE), segment(2, 0x102), history_name(3), segment(3, 0x100)], []),
    ],
    ids=["two takeovers", "lost writes", "marked files", "all archived", "older files", "other branches"],
)
def test_only_the_backlog_that_a_recovery_reads_is_inherited(
    current: str, files: list[str], inherited: list[str]
) -> None:
    assert LOG.list_ancestors_files(5, current, files) == inherited
    assert all(name in Backlog(current, frozenset(files)) for name in inherited)


def test_only_a_segment_that_was_received_to_its_end_is_complete() -> None:
    log = Log([segment(1, 1), segment(1, 2)], SEGMENT_BYTES, lambda *_: b"")
    assert log.ends_before(segment(1, 1), 2 * SEGMENT_BYTES)
    assert not log.ends_before(segment(1, 2), 3 * SEGMENT_BYTES - 1)
    assert not log.ends_before(history_name(2), 3 * SEGMENT_BYTES)


def test_a_gap_is_an_alert_that_names_its_segments_and_its_record(tmp_path: Path) -> None:
    assert not list(describe_gaps(tmp_path / "absent"))
    record = tmp_path / f"gap-{SECOND[0]}-{SECOND[1]}"
    record.touch()
    (alert,) = describe_gaps(tmp_path)
    assert f"from {SECOND[0]} to {SECOND[1]}" in alert and alert.endswith(str(record))


def test_only_placeholders_that_no_timeline_follows_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1)  # Root would act as the user postgres.
    data = DataDirectory(tmp_path, "n1")
    data.wal.mkdir()
    for timeline, text in enumerate([PLACEHOLDER, "1\t0/1000000\tpromoted\n", PLACEHOLDER, PLACEHOLDER], 2):
        (data.wal / history_name(timeline)).write_text(text)
    data.remove_unused_placeholders()
    assert sorted(file.name for file in data.wal.iterdir()) == [history_name(2), history_name(3)]


def test_only_a_stopped_copy_of_another_major_version_counts_as_the_former_database(tmp_path: Path) -> None:
    data, former = DataDirectory(tmp_path / "18/main", "n1"), tmp_path / "15/main"
    for directory in (data.path, former, tmp_path / "15/other"):
        directory.mkdir(parents=True)
        (directory / "covey.json").touch()
    assert data.find_other_version() == former
    (former / "postmaster.pid").touch()
    assert data.find_other_version() is None
