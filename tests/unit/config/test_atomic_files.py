"""A file has its old content or its new one, with the requested permissions, and no temporary file stays behind."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest
from covey.config.atomic_files import write_atomic


@pytest.fixture(params=[0o000, 0o077, 0o777])
def umask(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[int]:
    previous = os.umask(request.param)
    yield request.param
    os.umask(previous)


def test_an_explicit_mode_ignores_the_umask_and_the_default_respects_it(tmp_path: Path, umask: int) -> None:
    write_atomic(tmp_path / "explicit", b"", mode=0o640)
    write_atomic(tmp_path / "default", b"")
    assert stat.S_IMODE((tmp_path / "explicit").stat().st_mode) == 0o640
    assert stat.S_IMODE((tmp_path / "default").stat().st_mode) == 0o644 & ~umask


@pytest.mark.parametrize("call", ["pwrite", "fsync", "replace"])
def test_a_failed_write_leaves_only_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    write_atomic(tmp_path / "file", b"o", b"ld")
    monkeypatch.setattr(os, call, fail)
    with pytest.raises(OSError, match="No space"):
        write_atomic(tmp_path / "file", b"new")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"old"}


def test_without_replace_a_file_that_appears_during_the_write_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: (tmp_path / "file").write_bytes(b"other"))
    with pytest.raises(FileExistsError):
        write_atomic(tmp_path / "file", b"new", replace=False)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"other"}


def test_a_sole_writer_removes_a_leftover_link_instead_of_following_it(tmp_path: Path) -> None:
    (tmp_path / ".file.new").symlink_to(tmp_path / "elsewhere")
    write_atomic(tmp_path / "file", b"new", sole_writer=True)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"new"}


def test_the_replaced_file_can_be_kept_under_another_name(tmp_path: Path) -> None:
    for content in (b"first", b"second", b"third"):
        write_atomic(tmp_path / "file", content, move_old_to=tmp_path / "spare")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"third", "spare": b"second"}
