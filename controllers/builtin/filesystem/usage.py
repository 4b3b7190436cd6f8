"""Measure the usage of file systems without waiting for those that hang."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass

PATIENCE = 2.0
"""Timeout in seconds for probing all mounts."""


@dataclass(frozen=True)
class Usage:
    """Usage in bytes and inodes. `available` is the space left for unprivileged users."""

    size: int
    used: int
    available: int
    inodes: int
    inodes_used: int

    @property
    def percent(self) -> int | None:
        """Percentage of usable space in use, rounded up as in `df`."""
        return share(self.used, self.used + self.available)

    @property
    def inodes_percent(self) -> int | None:
        """Percentage of inodes in use, rounded up. None if the inode count is not fixed."""
        return share(self.inodes_used, self.inodes)


def share(part: int, whole: int) -> int | None:
    """Return the percentage rounded up, or None if `whole` is zero."""
    return -(-part * 100 // whole) if whole > 0 else None


Answer = Usage | OSError | None
"""The usage, an error, or None on timeout."""


class _Probe:
    """A probe of one mount."""

    def __init__(self, since: float) -> None:
        self.since = since
        self.answer: Answer = None
        self.done = threading.Event()


class UsageProber:
    """Probes each mount in its own thread, because statvfs can hang on a dead server."""

    def __init__(self, patience: float = PATIENCE) -> None:
        self._patience = patience
        self._asking: dict[bytes, _Probe] = {}
        self._lock = threading.Lock()

    def look(self, points: Iterable[bytes]) -> dict[bytes, Answer]:
        """Probe the mount points. Concurrent calls share a probe, and a hung probe is not repeated or awaited again."""
        now = time.monotonic()
        asked = {point: self._ask(point, now) for point in points}
        for one in asked.values():
            one.done.wait(max(0.0, one.since + self._patience - time.monotonic()))
        return {point: one.answer for point, one in asked.items()}

    def _ask(self, point: bytes, now: float) -> _Probe:
        with self._lock:
            if point in self._asking:
                return self._asking[point]
            one = self._asking[point] = _Probe(now)
        threading.Thread(target=self._find_out, args=(point, one), name=f"look {point!r}", daemon=True).start()
        return one

    def _find_out(self, point: bytes, one: _Probe) -> None:
        try:
            one.answer = usage_of(os.statvfs(point))
        except OSError as error:
            one.answer = error
        finally:
            with self._lock:
                del self._asking[point]
            one.done.set()


def usage_of(found: os.statvfs_result) -> Usage:
    """Convert a statvfs result. psutil.disk_usage is not used because it omits inodes."""
    block = found.f_frsize or found.f_bsize
    return Usage(
        size=found.f_blocks * block,
        used=(found.f_blocks - found.f_bfree) * block,
        available=max(0, found.f_bavail) * block,
        inodes=found.f_files,
        inodes_used=found.f_files - found.f_ffree,
    )
