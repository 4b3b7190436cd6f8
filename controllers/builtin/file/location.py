"""Reads and replaces a directory entry through descriptors, so that no other user can redirect the operation."""

import errno
import hashlib
import os
import stat
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec
from covey.controllers.api.base import Failed

from .selinux import set_default_label

MAX_FOUND_BYTES = 8 * 1024 * 1024
"""A larger file is not read. It cannot be saved, so it is neither replaced nor removed."""

MAX_LINKS = 40

_KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "link"}
_ACL = "system.posix_acl_access"
_ACL_ENTRY = struct.Struct("<HHI")
_ACL_MASK_AND_OTHER_TAGS = (0x10, 0x20)
_CONTENT_BOUND_XATTRS = ("security.capability", "security.evm", "security.ima")
"""These vouch for the old content, so a write in place would not keep them either."""

Signature = tuple[int, ...]


class Snapshot(msgspec.Struct, frozen=True):
    """What is, or should be, at a path. `data` is a file's content or a link's target, or None if it was not read.

    For a new entry, an id of -1 and `xattrs` of None mean what the directory passes on, and the default label.
    """

    kind: str
    mode: int
    uid: int = -1
    gid: int = -1
    xattrs: dict[str, bytes] | None = None
    data: bytes | None = None


def read_signature(path: str, follow: bool = False) -> Signature:
    """Return a value that changes with the content and the metadata, and ends with the time of that change."""
    try:
        status = os.stat(path, follow_symlinks=follow)  # noqa: PTH116  (a sweep makes thousands of these calls)
    except OSError, ValueError:
        return (0,)
    return status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns


class Location:
    """A name in an open directory. The methods raise OSError or Failed."""

    def __init__(self, path: str, directory: int) -> None:
        self._path = path
        self._directory = directory
        self._name = path.rpartition("/")[2]
        # Wildcards skip a name with a leading dot, and cron, sudo and logrotate skip one that ends with a tilde.
        self._temporary = f".covey-{hashlib.sha256(self._name.encode()).hexdigest()[:16]}~"

    def read(self, with_content: bool = True) -> Snapshot | None:
        """Return what is there, or None. A link is not followed, and a FIFO or a device is not opened."""
        with ExitStack() as stack:
            try:
                handle = stack.enter_context(_opened(self._name, self._directory))
            except FileNotFoundError:
                return None
            status = os.fstat(handle)
            kind = _KINDS.get(stat.S_IFMT(status.st_mode), "special file")
            data, xattrs = None, None
            if kind == "link":
                data = os.readlink(b"", dir_fd=handle)
            elif kind == "file" and with_content and status.st_size <= MAX_FOUND_BYTES:
                with _path_of(handle).open("rb") as file:
                    data, xattrs = file.read(status.st_size), _read_xattrs(file.fileno())
            return Snapshot(kind, stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid, xattrs, data)

    def replace(self, new: Snapshot) -> None:
        """Put a complete new entry in place, atomically and durably."""
        self.remove_temporary()
        try:
            if new.kind == "file":
                self._write_temporary(new)
            else:
                if new.kind == "link":
                    os.symlink(new.data or b"", self._temporary, dir_fd=self._directory)
                else:
                    os.mkdir(self._temporary, 0o700, dir_fd=self._directory)
                self._set_permissions(self._temporary, new)
            os.rename(self._temporary, self._name, src_dir_fd=self._directory, dst_dir_fd=self._directory)
        except BaseException:
            self.remove_temporary()
            raise
        _sync(self._directory)

    def set_permissions(self, new: Snapshot) -> None:
        """Change the owner, group and mode in place."""
        self._set_permissions(self._name, new)

    def remove(self) -> None:
        """Remove a file, a link or an empty directory."""
        self._remove(self._name)
        _sync(self._directory)

    def remove_temporary(self) -> None:
        """Remove what an interrupted replacement left."""
        with suppress(OSError):
            self._remove(self._temporary)

    def _remove(self, name: str) -> None:
        try:
            os.unlink(name, dir_fd=self._directory)
        except IsADirectoryError:
            os.rmdir(name, dir_fd=self._directory)

    def _write_temporary(self, new: Snapshot) -> None:
        descriptor = os.open(self._temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=self._directory)
        with os.fdopen(descriptor, "wb") as file:
            file.write(new.data or b"")
            file.flush()
            if new.xattrs is None:
                self._set_default_label(descriptor)
            else:
                _write_xattrs(descriptor, new.xattrs)
            os.fchown(descriptor, new.uid, new.gid)
            os.fchmod(descriptor, new.mode)
            os.fsync(descriptor)

    def _set_default_label(self, handle: int) -> None:
        set_default_label(_path_of(handle), _path_of(self._directory).readlink() / self._name)

    def _set_permissions(self, name: str, new: Snapshot) -> None:
        with _opened(name, self._directory) as handle:
            status = os.fstat(handle)
            if _KINDS.get(stat.S_IFMT(status.st_mode)) != new.kind:
                raise Failed(f"{self._path} was replaced by another program during the change")
            if new.kind != "directory" and status.st_nlink > 1:
                raise Failed(f"{self._path} has other hard links, whose permissions would change too")
            if name == self._temporary:
                self._set_default_label(handle)
            if new.kind == "link":
                os.chown(_path_of(handle), new.uid, new.gid)
                return
            _path_of(handle).chmod(stat.S_IMODE(status.st_mode) & new.mode)  # The new owners never get the old rights.
            os.chown(_path_of(handle), new.uid, new.gid)
            _path_of(handle).chmod(new.mode)
            _sync(handle)


@contextmanager
def locate(path: str, state_directory: Path) -> Iterator[Location]:
    """Open the directory of a path. Raises Failed, also in place of an OSError in the block."""
    try:
        with ExitStack() as stack:
            directory = _walk(path, stack)
            resolved = _path_of(directory).readlink() / path.rpartition("/")[2]
            if resolved.is_relative_to(state_directory):
                raise Failed(f"{path} is in covey's state directory")
            yield Location(path, directory)
    except OSError as error:
        hint = "a file that is a mount point cannot be replaced atomically" if error.errno == errno.EBUSY else ""
        is_elsewhere = str(error.filename).startswith(str(state_directory))
        where = f" ({error.filename})" if is_elsewhere else ""
        raise Failed(f"{path}: {error.strerror}{where}", hint) from None


def _walk(path: str, stack: ExitStack) -> int:
    """Open each directory from the previous one, and follow only the links that no other user can have placed."""
    root = directory = stack.enter_context(_opened("/"))
    trusted_users = (0, os.geteuid(), os.fstat(root).st_uid)  # In a user namespace, root has another number.
    remaining, links, is_trusted = path.split("/")[1:-1], 0, True
    while remaining:
        name = remaining.pop(0)
        try:
            handle = stack.enter_context(_opened(name or ".", directory))
        except FileNotFoundError:
            hint = "declare it with `Type: directory`, and name that declaration in `after`"
            raise Failed(f"the directory {path.rpartition('/')[0]} does not exist", hint) from None
        status = os.fstat(handle)
        is_trusted &= status.st_uid in trusted_users
        if not stat.S_ISLNK(status.st_mode):
            is_shared = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not status.st_mode & stat.S_ISVTX
            is_trusted &= not is_shared
            directory = handle
            continue
        if not is_trusted:
            raise Failed(f"{path} leads through the link {name}, which another user controls", "declare the real path")
        links += 1
        if links > MAX_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        target = os.readlink("", dir_fd=handle)
        remaining[:0] = target.split("/")
        if target.startswith("/"):
            directory = root
    return directory


@contextmanager
def _opened(name: str, directory: int | None = None) -> Iterator[int]:
    handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
    try:
        yield handle
    finally:
        os.close(handle)


def _path_of(handle: int) -> Path:
    """Return a path to the very inode that was opened, for the calls that do not take an O_PATH descriptor."""
    return Path(f"/proc/self/fd/{handle}")


def _sync(handle: int) -> None:
    try:
        descriptor = os.open(_path_of(handle), os.O_RDONLY)
    except PermissionError:  # An unprivileged daemon may change what it cannot read.
        return
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _read_xattrs(descriptor: int) -> dict[str, bytes]:
    try:
        names = os.listxattr(descriptor)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}
    return {name: os.getxattr(descriptor, name) for name in names if name not in _CONTENT_BOUND_XATTRS}


def _write_xattrs(descriptor: int, xattrs: dict[str, bytes]) -> None:
    inherited = _read_xattrs(descriptor)
    if _ACL in inherited:
        os.removexattr(descriptor, _ACL)
    for name, value in xattrs.items():
        if name != _ACL and inherited.get(name) != value:
            os.setxattr(descriptor, name, value)
    if acl := xattrs.get(_ACL):
        # An ACL also sets the mode, which may be wider than the new one. The later chmod fills in these entries.
        entries = [
            _ACL_ENTRY.pack(tag, 0 if tag in _ACL_MASK_AND_OTHER_TAGS else permissions, number)
            for tag, permissions, number in _ACL_ENTRY.iter_unpack(acl[4:])
        ]
        os.setxattr(descriptor, _ACL, acl[:4] + b"".join(entries))
