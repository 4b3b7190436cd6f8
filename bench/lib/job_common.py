"""The handler and the caller's loops that the workers of jobs.py share.

A handler appends the time of its start to a file. All processes read the same monotonic clock.
"""

import os
import statistics
import struct
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lib.bus_common import PAYLOAD, clock, read_commands_sync, respond

QUEUE = "jobs"
CONCURRENCY = 4
"""How many jobs a worker runs at once."""

PAUSE_SECONDS = 0.03
"""How long a queue is left alone before it counts as idle."""

STALL_SECONDS = 50.0
TIME = struct.Struct("d")


class StartLog:
    """The times at which handlers have started."""

    def __init__(self, path: str | Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)

    def record(self) -> None:
        os.write(self._file, TIME.pack(clock()))

    def count(self) -> int:
        return os.fstat(self._file).st_size // TIME.size

    def wait_for(self, count: int) -> float:
        """Wait until `count` handlers have started, and return the time of the last start."""
        deadline = clock() + STALL_SECONDS
        while self.count() < count:
            assert clock() < deadline, f"only {self.count()} of {count} jobs have started"
            time.sleep(PAUSE_SECONDS)
        assert self.count() == count, f"{count} jobs have started {self.count()} times"
        started_at: float = TIME.unpack(os.pread(self._file, TIME.size, (count - 1) * TIME.size))[0]
        return started_at

    def close(self) -> None:
        os.close(self._file)


def measure_idle(put: Callable[[str], object], starts: StartLog, seconds: float) -> dict[str, float]:
    """Return the median µs from the beginning of a put on an idle queue to its return, and to the handler's start."""
    put_times: list[float] = []
    start_times: list[float] = []
    end_time = clock() + seconds
    while clock() < end_time or not put_times:
        before = starts.count()
        began_at = clock()
        put(PAYLOAD)
        put_times.append(clock() - began_at)
        time.sleep(PAUSE_SECONDS)
        started_at = starts.wait_for(before + 1)
        start_times.append(started_at - began_at)
        time.sleep(max(0.0, started_at + PAUSE_SECONDS - clock()))
    return {
        "put": statistics.median(put_times) * 1e6,
        "start": statistics.median(start_times) * 1e6,
        "total": len(put_times),
    }


def put_repeatedly(put: Callable[[str], object], seconds: float) -> dict[str, float]:
    """Put one job after the other, and return their number and the time of the first."""
    began_at = clock()
    total = 0
    while clock() < began_at + seconds or not total:
        put(PAYLOAD)
        total += 1
    return {"began_at": began_at, "total": total}


def run_caller(put: Callable[[str], object], options: dict[str, Any]) -> None:
    """Run the measurements that the benchmark requests."""
    starts = StartLog(options["starts"])
    for command in read_commands_sync():
        if command["do"] == "idle":
            respond(**measure_idle(put, starts, command["seconds"]))
        else:
            respond(**put_repeatedly(put, command["seconds"]))


def wait_for_exit_sync() -> None:
    """Report that this worker is ready, and wait for end of input."""
    for _ in read_commands_sync():
        pass
