"""Finds the processes that keep a mount busy.

A process uses a mount if its directory, its root, an open file or a mapped file has that mount's id. A comparison of
devices, as `fuser -m` makes, would also find the users of the file system that a bind mount comes from.
"""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

SYSTEM_MOUNTS = re.compile(
    r"/(bin|etc|lib\w*|run|sbin|tmp|usr(/(bin|lib\w*|local|sbin))?|var(/(lib|log|run|tmp))?"
    r"|dev(/(pts|shm))?|(boot|proc|sys)(/.*)?)?"
)
"""Mount points whose users are the whole host."""


class _Mount(NamedTuple):
    """A mount without its id. It is equal to its copies in other mount namespaces, which keep it busy too."""

    device: str
    root: str
    point: str


def is_system_mount(point: str) -> bool:
    """Return whether the host or covey cannot do without what is mounted at a normalized path."""
    needed = (sys.prefix, sys.base_prefix, __file__, os.readlink("/proc/self/cwd"))  # noqa: PTH115
    return bool(SYSTEM_MOUNTS.fullmatch(point)) or any(PurePosixPath(path).is_relative_to(point) for path in needed)


def find_mount_users(directory: str) -> set[int]:
    """Return the processes that use what is mounted on a directory or beneath it, unless that is a system mount."""
    table = set(_read_mounts(Path("/proc/self")).values())
    points = {mount.point for mount in table}
    # Resolving a path can hang on a network file system, so it is done only if necessary.
    point = os.path.normpath(directory)
    if point not in points:
        point = os.path.realpath(directory)
    if point not in points or is_system_mount(point):
        return set()
    mounts = {mount for mount in table if PurePosixPath(mount.point).is_relative_to(point)}
    users = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # It has exited, or belongs to another user.
            if _uses(process, point, mounts):
                users.add(int(process.name))
    return users


def _uses(process: Path, point: str, mounts: set[_Mount]) -> bool:
    ids = set(_mount_ids(process, point))
    if not ids:
        return False
    # A process that has changed its root does not list the mounts around it.
    table = _read_mounts(process) | _read_mounts(Path("/proc/self"))
    return any(table.get(number) in mounts for number in ids)


def _mount_ids(process: Path, point: str) -> Iterator[int]:
    """Yield the mount ids of a process's files whose paths begin with `point`. Other file systems are not touched."""
    for link in _links(process, point):
        with suppress(OSError):
            if not os.readlink(link).startswith(point):  # noqa: PTH115
                continue
            descriptor = os.open(link, os.O_PATH | os.O_CLOEXEC)
            try:
                details = Path(f"/proc/self/fdinfo/{descriptor}").read_text()
            finally:
                os.close(descriptor)
            yield from map(int, re.findall(r"^mnt_id:\s*(\d+)", details, re.MULTILINE))


def _links(process: Path, point: str) -> Iterator[str]:
    directories = ["fd"]
    if os.fsencode(point) in (process / "maps").read_bytes():
        directories.append("map_files")
    yield from (f"{process}/{name}" for name in ("cwd", "root", "exe"))
    for directory in directories:
        with os.scandir(process / directory) as entries:
            yield from (entry.path for entry in entries)


def _read_mounts(process: Path) -> dict[int, _Mount]:
    mounts = {}
    for line in (process / "mountinfo").read_bytes().splitlines():
        number, _, device, root, point = map(_unescape, line.split(b" ")[:5])
        mounts[int(number)] = _Mount(device, root, point)
    return mounts


def _unescape(field: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), field))
