"""Tells whether a task limit may have refused a fork. A *task* is a process or a thread.

Linux counts the forks that a cgroup's limit refuses. Depending on its version, it counts them in the cgroup of the
caller or in the one that has the limit. So this process's cgroup and its ancestors are all read. A count does not say
which process was refused.

Nothing counts the refusals for the user's limit (`ulimit -u`) or the host's. For those, the only sign is that few more
tasks would fit.
"""

import os
import resource
from contextlib import suppress
from pathlib import Path

import psutil
from covey.controllers.host.cgroups import cgroup_root, read_cgroups

V1_ROOT = Path("/sys/fs/cgroup/pids")

PROC = Path("/proc")

SCRIPT_TASKS = 16
"""The number of tasks that a script is assumed to need at once."""

RESERVED_PIDS = 300
"""Linux does not reuse the process ids below this one."""


def is_near_task_limit() -> bool:
    """Return whether the host's limit or this user's leaves too few tasks for a script. Unreadable counts as no."""
    try:
        running_and_total = (PROC / "loadavg").read_text().split()[3]  # As in "2/345".
        max_threads = int((PROC / "sys/kernel/threads-max").read_text())
        max_pid = int((PROC / "sys/kernel/pid_max").read_text())
    except OSError:
        return False
    host_tasks = int(running_and_total.partition("/")[2])
    if host_tasks + SCRIPT_TASKS > min(max_threads, max_pid - RESERVED_PIDS):
        return True

    user_limit, _ = resource.getrlimit(resource.RLIMIT_NPROC)
    if os.getuid() == 0 or user_limit == resource.RLIM_INFINITY:  # The limit does not apply to root.
        return False
    if host_tasks + SCRIPT_TASKS <= user_limit:
        return False  # This is the usual case, and saves reading every process.
    return _count_user_tasks() + SCRIPT_TASKS > user_limit


def _count_user_tasks() -> int:
    """Return the number of tasks that have the same real user id as this process."""
    total = 0
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.uids().real == os.getuid():
                total += process.num_threads()
    return total


def count_refused_forks() -> int:
    """Return a number that rises when a cgroup's limit refuses a fork of this process or of its commands."""
    return sum(map(_read_count, _list_cgroups()))


def _list_cgroups() -> list[Path]:
    """Return this process's cgroup and its ancestors, in the hierarchy that limits tasks."""
    paths = {controllers: Path(path.lstrip("/")) for controllers, path in read_cgroups().items()}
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
