"""Reads the kernel's counts of the forks that a cgroup's task limit has refused.

Depending on its version, Linux counts a refusal in the cgroup of the caller or in the one that has the limit. So this
process's cgroup and its ancestors are all read. A count does not say which process was refused. Nothing counts the
refusals for `RLIMIT_NPROC`, the host's own limits or a lack of memory.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from ...interfaces.service_processes import cgroup_root

MEMBERSHIPS = Path("/proc/self/cgroup")

V1_ROOT = Path("/sys/fs/cgroup/pids")


def count_refused_forks() -> int:
    """Return a number that rises when a task limit refuses a fork of this process or of its commands."""
    return sum(map(_read_count, _list_cgroups()))


def _list_cgroups() -> list[Path]:
    """Return this process's cgroup and its ancestors, in the hierarchy that limits tasks."""
    paths: dict[str, Path] = {}
    with suppress(OSError):
        for line in MEMBERSHIPS.read_text().splitlines():
            _, controller, path = line.split(":", 2)
            paths[controller] = Path(path.lstrip("/"))
    root = V1_ROOT if "pids" in paths else cgroup_root()
    own = paths.get("pids") or paths.get("")  # The line for cgroup v2 names no controller.
    if root is None or own is None:
        return []
    return [root / each for each in (own, *own.parents)]


def _read_count(cgroup: Path) -> int:
    """Return the number of refused forks that a cgroup has counted, or 0 if it cannot be read."""
    # Prefer the local count. If both files exist, `pids.events` includes descendant cgroups, such as unrelated units.
    for name in ("pids.events.local", "pids.events"):
        with suppress(OSError):
            return int((cgroup / name).read_text().split()[1])  # The text is "max COUNT".
    return 0
