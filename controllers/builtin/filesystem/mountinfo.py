"""The kernel's mount table, as described in proc_pid_mountinfo(5)."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from covey import escape_name

MOUNTINFO_PATH = Path("/proc/self/mountinfo")

_OCTAL_ESCAPE = re.compile(rb"\\([0-3][0-7]{2})")


@dataclass(frozen=True)
class Mount:
    """One line of the table. `path` is the mount point, and `point` its text.

    `filesystem` is the same for a mount and its bind mounts, and `root` is the directory of it that the mount shows.
    """

    id: int
    parent: int
    filesystem: tuple[bytes, ...]
    root: bytes
    path: bytes
    point: str
    type: str
    device: str
    read_only: bool


class MountTable:
    """The mounts, oldest first, and which of them a path leads to."""

    def __init__(self, content: bytes) -> None:
        self.mounts = [_parse_mount(line) for line in content.split(b"\n") if line]
        self._by_id = {mount.id: mount for mount in self.mounts}
        self._attached = {(mount.parent, mount.path): mount for mount in self.mounts if mount.parent != mount.id}

    def visible(self, mount: Mount) -> bool:
        """Whether no other mount covers the mount point or a directory above it."""
        if mount.path != b"/" and (mount.id, mount.path) in self._attached:
            return False
        for _ in self.mounts:  # A table that changes while it is read can contain a cycle, so bound the walk.
            parent = self._by_id.get(mount.parent, mount)
            if parent is mount:
                break
            if mount.path == b"/" or any((parent.id, path) in self._attached for path in _ancestors(mount.path)):
                return False  # A mount on top of the root directory is never entered.
            mount = parent
        return True


def read_mount_table() -> MountTable:
    """Return the current table. Raises OSError."""
    return _parse_table(MOUNTINFO_PATH.read_bytes())


@lru_cache(maxsize=1)
def _parse_table(content: bytes) -> MountTable:
    return MountTable(content)


def _ancestors(path: bytes) -> Iterator[bytes]:
    """Yield the directories above a path, except the root."""
    while path := path.rpartition(b"/")[0]:
        yield path


def _parse_mount(line: bytes) -> Mount:
    fields = line.split(b" ")  # The source can be empty.
    mount_id, parent, device_number, root, path, options = fields[:6]
    fs_type, source, shared_options = fields[fields.index(b"-", 6) + 1 :][:3]
    flags = [*options.split(b","), *shared_options.split(b",")]
    subvolume = [flag for flag in flags if flag.startswith(b"subvolid=")]  # Btrfs subvolumes share a device.
    return Mount(
        id=int(mount_id),
        parent=int(parent),
        filesystem=(device_number, *subvolume),
        root=_decode_octal(root),
        path=_decode_octal(path),
        point=escape_name(_decode_octal(path)),
        type=escape_name(_decode_octal(fs_type)),
        device=escape_name(_decode_octal(source)) or "none",
        read_only=b"ro" in flags,
    )


def _decode_octal(field: bytes) -> bytes:
    return _OCTAL_ESCAPE.sub(lambda match: bytes([int(match[1], 8)]), field)
