"""The kernel's mount table, as described in proc_pid_mountinfo(5)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from ..escaping import escaped

TABLE = Path("/proc/self/mountinfo")

_OCTAL = re.compile(rb"\\([0-3][0-7]{2})")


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
        self.mounts = [_mount(line) for line in content.split(b"\n") if line]
        self._by_id = {one.id: one for one in self.mounts}
        self._attached = {(one.parent, one.path): one for one in self.mounts if one.parent != one.id}

    def visible(self, mount: Mount) -> bool:
        """Whether no other mount covers the mount point or a directory above it."""
        if mount.path != b"/" and (mount.id, mount.path) in self._attached:
            return False
        for _ in self.mounts:  # bounded, because a table that changes while it is read can contain a cycle
            parent = self._by_id.get(mount.parent, mount)
            if parent is mount:
                break
            if mount.path == b"/" or any((parent.id, path) in self._attached for path in _above(mount.path)):
                return False  # a mount on top of the root directory is never entered
            mount = parent
        return True


def mount_table() -> MountTable:
    """Return the current table. Raises OSError."""
    return _parsed(TABLE.read_bytes())


@lru_cache(maxsize=1)
def _parsed(content: bytes) -> MountTable:
    return MountTable(content)


def _above(path: bytes) -> Iterator[bytes]:
    """Yield the directories above a path, except the root."""
    while path := path.rpartition(b"/")[0]:
        yield path


def _mount(line: bytes) -> Mount:
    fields = line.split(b" ")  # the source can be empty
    number, parent, device_number, root, path, options = fields[:6]
    kind, source, shared_options = fields[fields.index(b"-", 6) + 1 :][:3]
    flags = [*options.split(b","), *shared_options.split(b",")]
    subvolume = [flag for flag in flags if flag.startswith(b"subvolid=")]  # Btrfs: one device, several file systems
    return Mount(
        id=int(number),
        parent=int(parent),
        filesystem=(device_number, *subvolume),
        root=_plain(root),
        path=_plain(path),
        point=escaped(_plain(path)),
        type=escaped(_plain(kind)),
        device=escaped(_plain(source)) or "none",
        read_only=b"ro" in flags,
    )


def _plain(field: bytes) -> bytes:
    return _OCTAL.sub(lambda match: bytes([int(match[1], 8)]), field)
