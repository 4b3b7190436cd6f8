"""Finds the control group of a systemd unit, and tells whether it has processes."""

from itertools import pairwise
from pathlib import Path

from covey.controllers.host.cgroups import read_cgroups

from .units import Unit

CGROUP_ROOT = Path("/sys/fs/cgroup")

_RESERVED_PREFIXES = frozenset({"cgroup", "cpu", "cpuacct", "cpuset", "io", "blkio", "memory", "devices", "pids"})
"""systemd puts an underscore before a name that could collide with a file of the kernel, such as `cpu.service`."""


def find_v2_mount() -> Path | None:
    """Return where systemd has mounted cgroup v2, or None on a host with only v1."""
    mounts = (CGROUP_ROOT, CGROUP_ROOT / "unified")
    return next((mount for mount in mounts if (mount / "cgroup.controllers").exists()), None)


def cgroup_path(unit: Unit) -> str:
    """Return the unit's cgroup relative to the mount point, or "" if the unit does not exist.

    systemd may forget the cgroup of a unit that has stopped, even if processes are left in it, so the path is then
    derived from the unit's slice.
    """
    if path := unit["ControlGroup"].strip("/"):
        return path
    if not unit["Slice"]:
        return ""
    words = unit["Slice"].removesuffix(".slice").split("-") if unit["Slice"] != "-.slice" else []
    slices = ["-".join(words[: depth + 1]) + ".slice" for depth in range(len(words))]
    manager_root = _cgroup_of_process("1").removesuffix("/init.scope")
    return "/".join([manager_root, *map(_escape, [*slices, unit.name])]).lstrip("/")


def is_populated(unit: Unit) -> bool | None:
    """Return whether a process is in the unit's cgroup or beneath it, or None if that cannot be known."""
    v2_mount, path = find_v2_mount(), cgroup_path(unit)
    mount = v2_mount or CGROUP_ROOT / "systemd"
    if not path:
        return False
    try:
        if v2_mount is not None:
            return "populated 1" in (mount / path / "cgroup.events").read_text()
        (mount / path).stat()
        return any(file.read_text() for file in (mount / path).rglob("cgroup.procs"))
    except FileNotFoundError:
        # A missing cgroup is empty, unless this process does not see the hierarchy that systemd uses.
        return False if mount.is_dir() and unit["MainPID"] in ("", "0") else None
    except OSError:
        return None


def find_own_unit() -> str:
    """Return the system service in or beneath whose cgroup this process runs, or ""."""
    names = _cgroup_of_process("self").split("/")
    if any(name.startswith("user@") for name in names):
        return ""
    in_slices = [child for parent, child in pairwise(names) if parent.endswith(".slice")]
    return in_slices[-1].removeprefix("_") if in_slices and in_slices[-1].endswith(".service") else ""


def _cgroup_of_process(pid: str) -> str:
    """Return a process's path in the hierarchy by which systemd tracks processes, or ""."""
    # The kernel lists the v1 hierarchy even in a container whose systemd uses only v2.
    return read_cgroups(pid).get("" if find_v2_mount() else "name=systemd", "").rstrip("/")


def _escape(name: str) -> str:
    return f"_{name}" if name.startswith(("_", ".")) or name.rpartition(".")[0] in _RESERVED_PREFIXES else name
