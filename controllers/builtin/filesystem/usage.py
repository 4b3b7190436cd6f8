"""Measure the usage of file systems without waiting for those that hang."""

import os
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass

PROBE_TIMEOUT_SECONDS = 2.0
"""The timeout for probing all mounts."""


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
        return percent_rounded_up(self.used, self.used + self.available)

    @property
    def inodes_percent(self) -> int | None:
        """Percentage of inodes in use, rounded up. None if the inode count is not fixed."""
        return percent_rounded_up(self.inodes_used, self.inodes)


def percent_rounded_up(part: int, whole: int) -> int | None:
    """Return the percentage rounded up, or None if `whole` is zero."""
    return -(-part * 100 // whole) if whole > 0 else None


ProbeResult = Usage | OSError | None
"""The usage, an error, or None on timeout."""


class _Probe:
    """A probe of one mount."""

    def __init__(self, started_at: float) -> None:
        self.started_at = started_at
        self.result: ProbeResult = None
        self.done = threading.Event()


class UsageProber:
    """Probes each mount in its own thread, because statvfs can hang on a dead server."""

    def __init__(self, timeout: float = PROBE_TIMEOUT_SECONDS) -> None:
        self._timeout = timeout
        self._running: dict[bytes, _Probe] = {}
        self._lock = threading.Lock()

    def probe(self, points: Iterable[bytes]) -> dict[bytes, ProbeResult]:
        """Probe the mount points. Concurrent calls share a probe, and a hung probe is not repeated or awaited again."""
        now = time.monotonic()
        probes = {point: self._start_probe(point, now) for point in points}
        for probe in probes.values():
            probe.done.wait(max(0.0, probe.started_at + self._timeout - time.monotonic()))
        return {point: probe.result for point, probe in probes.items()}

    def _start_probe(self, point: bytes, now: float) -> _Probe:
        with self._lock:
            if point in self._running:
                return self._running[point]
            probe = _Probe(now)
            thread = threading.Thread(target=self._run_probe, args=(point, probe), name=f"statvfs {point!r}")
            thread.daemon = True
            thread.start()  # If the kernel refuses, the probe must not count as running.
            self._running[point] = probe
        return probe

    def _run_probe(self, point: bytes, probe: _Probe) -> None:
        try:
            probe.result = usage_from_statvfs(os.statvfs(point))
        except OSError as error:
            probe.result = error
        finally:
            with self._lock:
                del self._running[point]
            probe.done.set()


def usage_from_statvfs(stats: os.statvfs_result) -> Usage:
    """Convert a statvfs result. psutil.disk_usage is not used because it omits inodes."""
    block = stats.f_frsize or stats.f_bsize
    return Usage(
        size=stats.f_blocks * block,
        used=(stats.f_blocks - stats.f_bfree) * block,
        available=max(0, stats.f_bavail) * block,
        inodes=stats.f_files,
        inodes_used=stats.f_files - stats.f_ffree,
    )
