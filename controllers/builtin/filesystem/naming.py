"""Decide under which mount point each file system is listed.

`df` prefers the shortest path, so a new bind mount would rename a resource and end its alerts. Here a file system keeps
the mount point under which it is listed for as long as it is mounted there.
"""

from collections import defaultdict
from functools import lru_cache
from typing import NamedTuple

from .mountinfo import Mount, MountTable

_IGNORED_TYPES = ("autofs",)
"""Probing these would trigger a mount."""


class ListedMount(NamedTuple):
    """A mount to list, and a path that leads to its file system: None if other mounts cover every such path."""

    mount: Mount
    path: bytes | None


@lru_cache(maxsize=1)
def choose_mounts(table: MountTable, listed: frozenset[str]) -> dict[str, ListedMount]:
    """Return the mounts to list, by mount point. `listed` holds the mount points of the last discovery."""
    mounts = [mount for mount in table.mounts if mount.type not in _IGNORED_TYPES]
    visible = {mount for mount in mounts if table.visible(mount)}
    by_filesystem: dict[tuple[bytes, ...], list[Mount]] = defaultdict(list)
    for mount in sorted(mounts, key=_preference):
        by_filesystem[mount.filesystem].append(mount)
    originals = {group[0] for group in by_filesystem.values()}
    # Of several mounts on one path, the last wins, but a bind mount does not displace the original below it.
    owners = {mount.point: mount for mount in sorted(mounts, key=lambda mount: (mount in originals, mount in visible))}

    entries = {}
    for group in by_filesystem.values():
        paths = [mount.path for mount in group if mount in visible]
        named = [mount for mount in group if owners[mount.point] is mount]
        reachable = [mount for mount in named if mount.path in paths]
        chosen = [mount for mount in named if mount.point in listed] or reachable[:1]
        if all(mount.read_only for mount in chosen):  # Conditions usually skip read-only mounts.
            chosen += [mount for mount in reachable if not mount.read_only][:1]
        for mount in chosen:
            entries[mount.point] = ListedMount(mount, mount.path if mount.path in paths else next(iter(paths), None))
    return dict(sorted(entries.items()))


def _preference(mount: Mount) -> tuple[int, bool]:
    """Prefer the mount that shows most of the file system, then a writable one. A stable sort then prefers age."""
    return mount.root.rstrip(b"/").count(b"/"), mount.read_only
