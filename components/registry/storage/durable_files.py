"""Atomic file writes in two phases, with the log's handling of disk errors.

A failed fsync is never retried, because the kernel may have marked the pages clean. It becomes `DiskFailed`, which ends
the process. Running out of space before the sync is recoverable: the write is undone and `NoSpaceError` is raised.
"""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

from covey.config.atomic_files import create_file, sync_directory
from covey.errors import DiskFailed

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
"""Out of space or quota. EIO is excluded because some systems use it to report an earlier failed sync."""


class NoSpaceError(OSError):
    """The disk is full. Nothing was written, and the files remain usable."""

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


def raise_disk_failed(path: Path, error: OSError, position: int = 0) -> NoReturn:
    """Raise `DiskFailed` for an I/O error."""
    name = errno.errorcode.get(error.errno or 0, "?")
    raise DiskFailed(
        f"cannot write {path} at byte {position}: {error.strerror or error} (errno {error.errno}, {name})",
        "check the disk; the registry verifies its files when it restarts",
    ) from error


@contextlib.contextmanager
def undo_if_disk_full(path: Path, undo: Callable[[], None]) -> Iterator[None]:
    """Guard writes that are not yet synced: on a full disk, call `undo` and raise `NoSpaceError`."""
    try:
        yield
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise
        undo()
        raise NoSpaceError(error.errno, os.strerror(error.errno), str(path)) from error


def list_names(directory: Path) -> list[str]:
    """Return a directory's file names, sorted."""
    return sorted(path.name for path in directory.iterdir())


def temp_path_of(path: Path) -> Path:
    """Return the temporary name used while a file is written."""
    return path.with_name(path.name + ".tmp")


def write_temp_file(path: Path, data: bytes) -> int:
    """Write and sync the temporary file for `path`, and return its descriptor."""
    temp_path = temp_path_of(path)
    with undo_if_disk_full(path, lambda: temp_path.unlink(missing_ok=True)):
        descriptor = create_file(temp_path, data, mode=0o600)
    try:
        os.fsync(descriptor)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def commit_temp_file(path: Path) -> None:
    """Durably rename the file written by `write_temp_file` to `path`."""
    temp_path_of(path).replace(path)
    sync_directory(path.parent)


def write_durably(path: Path, data: bytes) -> None:
    """Create or replace a file atomically and durably."""
    os.close(write_temp_file(path, data))
    commit_temp_file(path)
