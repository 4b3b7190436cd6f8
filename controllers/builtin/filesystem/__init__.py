"""The `FileSystem` controller, whose figures match `df`.

A file system that hangs or returns errors is listed with an unknown size, and reading it fails.
"""

import logging
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

from covey import Controller, Failed, Found, Gone, Resource, Retry

from .listed_names import ListedNames
from .mountinfo import Mount, read_mount_table
from .naming import ListedMount, choose_mounts
from .usage import ProbeResult, Usage, UsageProber


class FileSystem(Controller):
    """Mounted file systems."""

    description = "filesystem.yaml"

    def __init__(self) -> None:
        self._prober = UsageProber()
        self._without_capacity: set[Mount] = set()

    @cached_property
    def _listed(self) -> ListedNames:
        state = self.node.state if hasattr(self, "node") else ""
        name = __name__.removeprefix("covey.controllers.builtin.")  # A copy of this package gets a file of its own.
        file = Path(state, "controllers", f"{name}.json") if state else None
        return ListedNames(file, logging.getLogger(__name__))

    def discover(self) -> Iterator[Found]:
        """Yield each file system that has a capacity, or may have one."""
        previous_points = self._listed.names
        candidates = choose_mounts(read_mount_table(), previous_points)
        results = self._prober.probe(path for _, path in candidates.values() if path is not None)
        resources = {}
        without_capacity = set()
        for point, (mount, path) in candidates.items():
            result = None if path is None else results[path]
            if _has_no_capacity(result, had_none=mount in self._without_capacity):
                without_capacity.add(mount)
            elif _should_list(result, point in previous_points):
                resources[point] = Found(
                    "FileSystem",
                    key={"MountPoint": point},
                    Device=mount.device,
                    Type=mount.type,
                    ReadOnly=mount.read_only,
                    Size=result.size if isinstance(result, Usage) else None,
                )
        self._without_capacity = without_capacity
        self._listed.update(resources.keys())
        yield from resources.values()

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the current space and inode usage."""
        point = resource.key["MountPoint"]
        entry = self._find_entry(point)
        if entry.path is None:
            raise Failed(f"the file system on {point} is covered by another mount", "see `findmnt`")
        usage = self._prober.probe([entry.path])[entry.path]
        if self._find_entry(point) != entry:  # The figures may be those of the parent directory.
            raise Retry(f"the mount on {point} changed while it was read")
        if usage is None:
            raise Retry(f"the file system on {point} is not responding", "check its server")
        if isinstance(usage, OSError):
            raise Failed(f"the file system on {point} cannot be read: {usage.strerror}")
        if not usage.size:
            raise Failed(f"the file system on {point} reports no capacity")
        return {
            "Used": usage.used,
            "Available": usage.available,
            "PercentUsed": usage.percent,
            "InodesTotal": usage.inodes,
            "InodesUsed": usage.inodes_used,
            "InodesPercentUsed": usage.inodes_percent,
        }

    def _find_entry(self, point: str) -> ListedMount:
        listed = self._listed.names
        entry = choose_mounts(read_mount_table(), listed if point in listed else listed | {point}).get(point)
        if entry is None:
            raise Gone(f"nothing is mounted on {point}")
        return entry


def _has_no_capacity(result: ProbeResult, had_none: bool) -> bool:
    """Recognize a pseudo file system, also when its probe times out on an overloaded host."""
    if result is None:
        return had_none
    return isinstance(result, Usage) and result.size == 0


def _should_list(result: ProbeResult, listed: bool) -> bool:
    """Leave out the file systems that this user could never read."""
    return listed or not isinstance(result, PermissionError | FileNotFoundError)
