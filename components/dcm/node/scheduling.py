"""Distinguishes a process that waits for a CPU from one that hangs, by the kernel's scheduler statistics."""

import time
from pathlib import Path
from typing import NamedTuple

MAX_SILENT_CPU_SECONDS = 3.0
"""CPU seconds after which a silent process counts as hung, however busy the host is."""


class Usage(NamedTuple):
    """Seconds that the threads of a process have run and waited for a CPU, and whether one wants a CPU now."""

    ran: float = 0.0
    waited: float = 0.0
    runnable: bool = False


def read_usage(pid: int, proc: Path = Path("/proc")) -> Usage:
    """Read a process's statistics. They are zero if it is gone or the kernel keeps none."""
    ran, waited, runnable = 0, 0, False
    try:
        threads = list((proc / str(pid) / "task").iterdir())
    except OSError:
        return Usage()
    for thread in threads:
        try:
            running, waiting, *_ = (thread / "schedstat").read_bytes().split()
            state = (thread / "stat").read_bytes().rpartition(b")")[2].split()[0]
        except OSError, ValueError, IndexError:
            # The thread has ended.
            continue
        ran, waited, runnable = ran + int(running), waited + int(waiting), runnable or state == b"R"
    return Usage(ran / 1e9, waited / 1e9, runnable)


def was_starved(first: Usage, before: Usage, now: Usage, seconds: float) -> bool:
    """Return whether lack of CPU explains the silence in the `seconds` since `before`. It began at `first`.

    The kernel adds a wait to the statistics only when it ends, so a thread that is still waiting counts too. A busy
    loop is always runnable, but soon has had `MAX_SILENT_CPU_SECONDS`.
    """
    return now.ran - first.ran < MAX_SILENT_CPU_SECONDS and (now.runnable or now.waited - before.waited > seconds / 2)


class StarvationMonitor:
    """Tracks the CPU usage of a silent process, starting now."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._first = self._last = read_usage(pid)
        self._checked_at = time.monotonic()

    def check(self) -> bool:
        """Return whether the process was starved of CPU since the previous check."""
        before, began = self._last, self._checked_at
        self._last, self._checked_at = read_usage(self._pid), time.monotonic()
        return was_starved(self._first, before, self._last, self._checked_at - began)
