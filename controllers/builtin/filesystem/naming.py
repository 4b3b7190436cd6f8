"""Decide under which mount point each file system is listed.

`df` prefers the shortest path, so a new bind mount would rename a resource and end its alerts. Here a file system keeps
the mount point under which it is listed for as long as it is mounted there.
"""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from collections.abc import Set
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from ....config.atomic_files import write_atomic
from .mountinfo import Mount, MountTable

log = logging.getLogger(__name__)

_NEVER = ("autofs",)
"""Probing these would trigger a mount."""


class Entry(NamedTuple):
    """A mount to list, and a path that leads to its file system: None if other mounts cover every such path."""

    mount: Mount
    path: bytes | None


@lru_cache(maxsize=1)
def entries(table: MountTable, listed: frozenset[str]) -> dict[str, Entry]:
    """Return the mounts to list, by mount point. `listed` holds the mount points of the last discovery."""
    mounts = [one for one in table.mounts if one.type not in _NEVER]
    visible = {one for one in mounts if table.visible(one)}
    by_filesystem: dict[tuple[bytes, ...], list[Mount]] = defaultdict(list)
    for one in sorted(mounts, key=_preference):
        by_filesystem[one.filesystem].append(one)
    originals = {group[0] for group in by_filesystem.values()}
    # Of several mounts on one path, the last counts, but a bind mount does not displace the original below it.
    owners = {one.point: one for one in sorted(mounts, key=lambda one: (one in originals, one in visible))}

    found = {}
    for group in by_filesystem.values():
        paths = [one.path for one in group if one in visible]
        named = [one for one in group if owners[one.point] is one]
        reachable = [one for one in named if one.path in paths]
        chosen = [one for one in named if one.point in listed] or reachable[:1]
        if all(one.read_only for one in chosen):  # conditions usually skip those, so add a writable mount
            chosen += [one for one in reachable if not one.read_only][:1]
        for one in chosen:
            found[one.point] = Entry(one, one.path if one.path in paths else next(iter(paths), None))
    return dict(sorted(found.items()))


def _preference(mount: Mount) -> tuple[int, bool]:
    """The mount that shows most of the file system first, then a writable one. Stable sorting adds: the oldest."""
    return mount.root.rstrip(b"/").count(b"/"), mount.read_only


class ListedPoints:
    """The mount points of the last discovery, kept across restarts if there is a file."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self.points = self._saved = self._load()

    def update(self, points: Set[str]) -> None:
        """Replace the mount points. If they cannot be saved, perhaps on a full disk, the next update tries again."""
        self.points = frozenset(points)
        if self._file is None or self.points == self._saved:
            return
        data = json.dumps({"version": 1, "points": sorted(self.points)}).encode()
        try:
            self._file.parent.mkdir(exist_ok=True)
            write_atomic(self._file, data, sync=False, sole_writer=True)
        except OSError as error:
            log.warning("cannot save the listed mount points in %s: %s", self._file, error.strerror)
        else:
            self._saved = self.points

    def _load(self) -> frozenset[str]:
        try:
            return frozenset(json.loads(self._file.read_bytes())["points"]) if self._file else frozenset()
        except FileNotFoundError:
            return frozenset()
        except (OSError, ValueError, LookupError, TypeError) as error:
            log.warning("ignoring %s: %s", self._file, error)
            return frozenset()
