"""Scheduled backups are written only where they are safe, and reported only from evidence."""

import errno
import os
from pathlib import Path

import pytest
from covey.cli.registry.backups import read_newest
from covey.components.management.backups import policy
from covey.components.management.backups.files import Series, check_directory, list_directory
from covey.components.management.backups.interface import NodeReport, Schedule
from covey.components.registry import administration
from covey.components.registry.raft.replay import encode_snapshot
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store
from covey.errors import Ambiguous, BackupDamaged, CoveyError, Refused

CLUSTER = "0123456789abcdef"


def write(directory: Path, cluster: str = CLUSTER, generation: int = 1, year: int = 2026) -> Path:
    store = Store()
    store.apply(entries.Entry(1, 1, 1, entries.Bootstrap(cluster, generation, ())))
    record = encode_snapshot(store, records.INITIAL_DIGEST)
    series = Series(directory, "nightly", "n1", cluster)
    return Path(series.write(record, f"{year}-01-01T00:00:00.000Z", directory / "state").file)


def test_unsafe_directories_are_refused(tmp_path: Path) -> None:
    for name, mode in {"state": 0o755, "open": 0o777, "sticky": 0o1777, "private": 0o700}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(mode)
        (tmp_path / f"to-{name}").symlink_to(name)
    (tmp_path / "dangling").symlink_to("unmounted")
    (tmp_path / "state" / "out").symlink_to(tmp_path / "private")
    (tmp_path / "file").touch()
    refused = {
        "state": "inside the state directory",
        "to-state/new": "inside the state directory",
        "state/out": "inside the state directory",
        "open/new": "every user can write",
        "to-sticky": "every user can write",
        "dangling/new": "leads to no directory",
        "file/new": "not a directory",
    }
    if os.geteuid() == 0:
        (tmp_path / "foreign").symlink_to("private")
        os.lchown(tmp_path / "foreign", 4242, 4242)
        refused["foreign"] = "belongs to uid 4242"
    for name, problem in refused.items():
        with pytest.raises(Refused, match=problem):
            check_directory(tmp_path / name, tmp_path / "state")
    for name in ("to-private", "sticky/new", "state-backups/new"):
        check_directory(tmp_path / name, tmp_path / "state")


def test_a_series_owns_neither_links_nor_the_files_of_a_cluster_with_a_similar_id(tmp_path: Path) -> None:
    own, _ = write(tmp_path), write(tmp_path, CLUSTER[:-1] + "0")
    own.with_name(own.name.replace(".1.", ".7.")).symlink_to(own)
    assert [file.file for file in Series(tmp_path, "nightly", "n1", CLUSTER).list_files()] == [str(own)]


def test_a_failed_or_interrupted_write_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    good = write(tmp_path)
    (tmp_path / f".{good.name}.0a1b2c.new").touch()

    def fail(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    pwrite = os.pwrite
    faults = {"No space left": fail, "read back": lambda file, data, offset: pwrite(file, data[::-1], offset)}
    for problem, fault in faults.items():
        monkeypatch.setattr(os, "pwrite", fault)
        with pytest.raises(CoveyError, match=problem):
            write(tmp_path)
        assert list(tmp_path.iterdir()) == [good]


def test_a_restore_takes_the_newest_intact_backup_of_the_only_cluster(tmp_path: Path) -> None:
    with pytest.raises(BackupDamaged, match="no intact backup"):
        read_newest(tmp_path)
    write(tmp_path, generation=1, year=2040)
    intact, corrupt = write(tmp_path, generation=2), write(tmp_path, generation=3)
    corrupt.write_bytes(corrupt.read_bytes()[:-4] + b"oops")
    assert read_newest(tmp_path)[0] == str(intact)
    write(tmp_path, "another-cluster")
    with pytest.raises(Ambiguous, match="backups of 2 clusters"):
        read_newest(tmp_path)


def test_a_restore_takes_a_newer_manual_backup_or_refuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, generation=1, year=2040).rename(tmp_path / "old.backup")
    (tmp_path / "notes.txt").write_text("no backup")
    os.mkfifo(tmp_path / "pipe")
    scheduled = write(tmp_path, generation=2)
    assert read_newest(tmp_path)[0] == str(scheduled)
    manual = write(tmp_path, generation=3, year=2020).rename(tmp_path / "before-upgrade")
    assert read_newest(tmp_path)[0] == str(manual)
    with monkeypatch.context() as patch:  # Permissions do not stop root.
        patch.setattr(os, "access", lambda *_: False)
        (tmp_path / "roots.backup").touch(mode=0)
        with pytest.raises(Refused, match=r"roots\.backup may be the newest"):
            read_newest(tmp_path)
    write(tmp_path, "another-cluster", year=2030).rename(tmp_path / "other")
    with pytest.raises(Ambiguous, match="backups of 2 clusters"):
        read_newest(tmp_path)


def test_a_directory_lists_the_cluster_with_the_latest_backup_first(tmp_path: Path) -> None:
    first, second = write(tmp_path, generation=2, year=2031), write(tmp_path, generation=3, year=2030)
    other = write(tmp_path, "another-cluster", generation=1, year=2032)
    assert [Path(file.file) for file in list_directory(tmp_path)[0]] == [other, second, first]


def test_a_stale_backup_of_an_empty_replica_is_refused() -> None:
    with pytest.raises(Refused, match="no data yet"):
        administration.make_header(encode_snapshot(Store(), records.INITIAL_DIGEST), "now", "", "stale")


def test_the_first_backup_after_a_restore_expires_nothing(tmp_path: Path) -> None:
    expired = []
    for generation in (1, 1, 2, 2):
        write(tmp_path, generation=generation)
        files = Series(tmp_path, "nightly", "n1", CLUSTER).list_files()
        expired.append([file.sequence for file in policy.expired_files(files, keep=1)])
    assert expired == [[], [1], [], [3, 2, 1]]


def test_the_servers_write_and_other_nodes_make_up_three() -> None:
    assert policy.choose_writers(range(1, 9), [7]) == [1, 2, 7]
    assert policy.choose_writers(range(1, 9), [4, 5, 6, 7, 8]) == [4, 5, 6, 7, 8]


@pytest.mark.parametrize(
    ("first", "second", "codes"),
    [
        ({"age_seconds": 5}, {"age_seconds": 199}, ""),
        ({"age_seconds": 5}, {"age_seconds": 201}, "single_copy"),
        ({"age_seconds": 5}, {"responded": False, "error": "down"}, "single_copy"),
        ({"age_seconds": 5}, {"running_seconds": 1}, ""),
        ({"age_seconds": 201}, {"responded": False, "error": "down"}, "overdue"),
        ({"running_seconds": 1}, {"running_seconds": 1}, ""),
        ({"running_seconds": 101}, {"running_seconds": 1, "error": "full"}, "overdue failing"),
    ],
)
def test_findings_follow_the_verified_ages(first: dict, second: dict, codes: str) -> None:
    nodes = [NodeReport(1, "n1", **first), NodeReport(2, "n2", **second)]
    findings = policy.check_schedule(policy.summarize("nightly", Schedule("/b", 100.0, 2), nodes))
    assert [finding.code.removeprefix("doctor.backup_") for finding in findings] == codes.split()
