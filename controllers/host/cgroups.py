"""Finds the control groups that this process may use."""

import os
from functools import cache
from pathlib import Path


@cache
def cgroup_root() -> Path | None:
    """Return where cgroup v2 is mounted, or None."""
    candidates = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))
    return next((path for path in candidates if (path / "cgroup.controllers").exists()), None)


def read_cgroups(pid: int | str = "self") -> dict[str, str]:
    """Return a process's path in each hierarchy, by the hierarchy's controllers. Those of cgroup v2 are "".

    The result is empty if the process is gone, or the kernel has no cgroups.
    """
    try:
        lines = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    except OSError:
        return {}
    return {controllers: path for _, controllers, path in (line.split(":", 2) for line in lines)}


def delegated_cgroup() -> Path | None:
    """Return this process's cgroup, if it may create others beneath it and move processes there."""
    root = cgroup_root()
    path = read_cgroups().get("")
    if root is None or path is None or ".." in Path(path).parts:
        return None
    own = root / path.lstrip("/")
    return own if os.access(own, os.W_OK) and os.access(own / "cgroup.procs", os.W_OK) else None
