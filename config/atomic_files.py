"""Atomic file writes: write a temporary file in the same directory, sync it, and rename it into place.

A reader, or a process that starts after a crash, sees the old content or the new, and never a part of either.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path

_LINKS_UNSUPPORTED = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK)


def write_atomic(
    path: Path,
    *parts: bytes,
    mode: int | None = None,
    owner: tuple[int, int] | None = None,
    replace: bool = True,
    sync: bool = True,
    sole_writer: bool = False,
    move_old_to: Path | None = None,
    expected: bytes | None = None,
) -> None:
    """Write `parts` to a file atomically. Raises OSError, and then leaves no temporary file behind.

    `mode` is applied exactly; the default is 0644 less the umask. `owner` is a uid and a gid. Without `replace`, an
    existing file or symbolic link raises FileExistsError. Without `sync`, the write survives a crash of the process but
    not a power loss. `move_old_to` is a new name for the file that is being replaced. If the file's content
    is not `expected` just before it is replaced, FileExistsError is raised.

    Pass `sole_writer` if nothing else can write `path` at the same time. The temporary file then has a fixed name, so
    that those left by crashes do not accumulate.
    """
    if not replace and os.path.lexists(path):
        raise _exists_error(path)
    suffix = "new" if sole_writer else f"{os.urandom(6).hex()}.new"
    temporary = path.with_name(f".{path.name}.{suffix}")
    try:
        descriptor = create_file(temporary, *parts, mode=mode, owner=owner)
        try:
            if sync:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
        if expected is not None and path.read_bytes() != expected:
            raise _exists_error(path)
        if move_old_to is not None and path.exists():
            path.replace(move_old_to)
        if replace:
            temporary.replace(path)
        else:
            _rename_without_replacing(temporary, path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
    if sync:
        sync_directory(path.parent)


def create_file(path: Path, *parts: bytes, mode: int | None = None, owner: tuple[int, int] | None = None) -> int:
    """Create a temporary file with this content, without syncing it, and return its open descriptor.

    A file left by a crash is removed instead of reused, because others may be able to read it.
    """
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    initial_mode = 0o644 if mode is None else 0o600
    try:
        descriptor = os.open(path, flags, initial_mode)
    except FileExistsError:
        path.unlink()
        descriptor = os.open(path, flags, initial_mode)
    try:
        _set_permissions(descriptor, mode, owner)
        offset = 0
        for part in parts:
            write_all(descriptor, part, offset)
            offset += len(part)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def write_all(descriptor: int, data: bytes, offset: int) -> None:
    """Write all of `data` at `offset`, continuing after short writes."""
    written = os.pwrite(descriptor, data, offset)
    while written < len(data):
        written += os.pwrite(descriptor, memoryview(data)[written:], offset + written)


def sync_directory(directory: Path) -> None:
    """Make the creation, renaming and removal of a directory's entries durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _set_permissions(descriptor: int, mode: int | None, owner: tuple[int, int] | None) -> None:
    status = os.fstat(descriptor)
    if owner is not None and owner != (status.st_uid, status.st_gid):
        os.fchown(descriptor, *owner)
    # The file was created with at most 0600. A file system without permissions, such as FAT, reports more than that,
    # and would refuse the call.
    if mode is not None and not status.st_mode & 0o177:
        os.fchmod(descriptor, mode)


def _rename_without_replacing(source: Path, target: Path) -> None:
    try:
        os.link(source, target)  # Unlike a rename, this fails if the target exists.
    except OSError as error:
        if error.errno not in _LINKS_UNSUPPORTED:
            raise
        if os.path.lexists(target):
            raise _exists_error(target) from None
        source.replace(target)
    else:
        source.unlink()


def _exists_error(path: Path) -> FileExistsError:
    return FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
